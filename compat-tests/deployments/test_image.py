"""The image under Docker and Compose v2, with the commands of docker/README.md."""

import pytest

from client import PASSWORD, USER, Client

# These leave out the building and the pulling of images.
UP = "docker compose up --detach --wait --wait-timeout 120 --no-build --pull never"


@pytest.fixture(scope="module")
def docker(engine_host):
    engine_host.spawn("dockerd", "dockerd --data-root /disk/docker --exec-opt native.cgroupdriver=cgroupfs")
    engine_host.until("docker info")
    engine_host.run("docker load -i /mnt/leveret-old.tar && docker load -i /mnt/leveret-new.tar")
    engine_host.run("docker tag localhost/leveret:new leveret")
    return engine_host


@pytest.fixture
def host(docker):
    docker.run("rm -rf /disk/app && mkdir /disk/app")
    yield docker
    print(docker.attempt("for name in $(docker ps -aq); do docker logs --tail 30 $name; done")[1])
    docker.run("docker ps -aq | xargs -r docker rm --force --volumes; docker volume prune --all --force")


def start(host, options="", command=""):
    host.run(f"docker run --detach --name broker {options} leveret {command}")
    host.until("docker exec broker leveret check --ready")


def broker_user(host):
    return host.run("docker exec broker sh -c 'stat -c %u /proc/$(pidof rabbitmq-server leveret)/'")


def test_a_cluster_is_upgraded_rolled_back_and_given_a_new_volume(host):
    host.run("cp -r /mnt/new/docker /disk/app")
    variables = f"RABBITMQ_DEFAULT_USER={USER}\nRABBITMQ_DEFAULT_PASS={PASSWORD}\nRABBITMQ_ERLANG_COOKIE=a-long-random-string\n"
    host.write("/disk/app/docker/cluster.env", variables)

    def compose(release, command):
        return host.run(f"cd /disk/app/docker && export LEVERET_IMAGE=localhost/leveret:{release} && {command}")

    def await_ready(node):
        host.until(f"cd /disk/app/docker && docker compose exec {node} leveret check --ready")

    nodes = ["node1", "node2", "node3"]
    compose("old", f"{UP} {' '.join(nodes)}")
    client = Client([(host.address, port) for port in (5672, 5673, 5674)])
    for release in "new", "old", "new":
        for node in nodes:
            await_ready(node)
            compose(release, f"docker compose exec {node} leveret upgrade await_online_quorum_plus_one && {UP} {node}")
            await_ready(node)
            client.await_confirms()
    compose("new", "docker compose exec node1 leveret ctl enable_feature_flag all")
    compose("new", "docker compose exec node2 leveret upgrade await_online_quorum_plus_one")
    compose("new", f"docker compose rm --stop --force node2 && docker volume rm docker_node2 && {UP} node2")
    host.until("cd /disk/app/docker && docker compose exec node1 leveret doctor")
    client.check()


@pytest.mark.parametrize("user", ["", "1234:5678"])
def test_a_compose_file_for_rabbitmq_works_with_only_the_name_changed(host, user):
    dockerfile = """
FROM leveret
COPY rabbitmq.conf /etc/rabbitmq/
RUN chmod 644 /etc/rabbitmq/rabbitmq.conf && chown rabbitmq:rabbitmq /etc/rabbitmq/rabbitmq.conf
RUN rabbitmq-plugins enable --offline rabbitmq_mqtt
"""
    compose = f"""
services:
  broker:
    image: derived
    container_name: broker
    user: "{user}"
    volumes: [./data:/var/lib/rabbitmq, ./log:/var/log/rabbitmq]
  application:
    image: leveret
    command: [bash, -c, "echo >/dev/tcp/broker/5672 && echo >/dev/tcp/broker/1883"]
    depends_on: {{ broker: {{ condition: service_healthy }} }}
"""
    for name, text in ("Dockerfile", dockerfile), ("compose.yaml", compose), ("rabbitmq.conf", "log.file = rabbit.log\n"):
        host.write(f"/disk/app/{name}", text)
    if user:
        host.run(f"cd /disk/app && mkdir data log && chown {user} data log")
    host.run("cd /disk/app && DOCKER_BUILDKIT=0 docker build --tag derived . && docker compose run --rm --no-TTY application")
    assert broker_user(host) == (user.split(":")[0] or "999")
    host.run("docker exec broker leveret publish orders kept && grep 'Server startup complete' /disk/app/log/rabbit.log")
    host.run(f"cd /disk/app && docker compose down && {UP} broker")
    assert host.run("docker exec broker leveret get orders") == "kept"


def test_the_broker_does_not_run_as_root_under_another_entry_point_or_without_capabilities(host):
    start(host, "--entrypoint sh", "-c 'leveret & wait'")
    assert broker_user(host) == "999"
    status, output = host.attempt("docker run --rm --cap-drop ALL leveret")
    assert status == 1 and 'Start it with the user "rabbitmq"' in output


def test_a_volume_with_the_data_of_rabbitmq_stops_the_first_start(host):
    host.run("mkdir -p /disk/app/data/mnesia/rabbit@old/msg_stores")
    status, output = host.attempt("docker run --rm --volume /disk/app/data:/var/lib/rabbitmq leveret")
    assert status == 78 and "mnesia/rabbit@old has the data of RabbitMQ" in output
    host.write("/disk/app/rabbitmq.conf", "leveret.ignore_rabbitmq_data = true\n")
    start(host, "--volume /disk/app/data:/var/lib/rabbitmq --volume /disk/app/rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro")


def test_the_data_is_private_and_is_found_where_an_earlier_image_kept_it(host):
    hardened = "--user rabbitmq --read-only --cap-drop ALL --security-opt no-new-privileges --volume data:/var/lib/rabbitmq"
    start(host, hardened)
    host.run("docker exec broker leveret publish orders kept && docker stop broker")
    assert host.run("docker wait broker && docker rm broker").split()[0] == "0"
    shell = f"docker run --rm {hardened} leveret sh -c"
    assert host.run(f"{shell} 'find mnesia/leveret -perm /o=rwx; mv mnesia/leveret .'") == ""
    start(host, hardened)
    assert host.run("docker exec broker leveret get orders") == "kept"
    host.run(f"docker rm --force broker && {shell} 'cp -r leveret mnesia'")
    assert "both /var/lib/rabbitmq/leveret and" in host.attempt(f"docker run --rm {hardened} leveret")[1]


def test_the_alarm_follows_a_resized_container(host):
    start(host, "--memory 1g --memory-swap 2g")
    host.run("docker update --memory 500m broker")
    host.until(f"docker exec broker rabbitmqctl status --formatter json | grep 'vm_memory_high_watermark_limit\":{300 << 20}'")


def test_variables_configure_the_broker_and_errors_name_their_source(host):
    start(host, "--publish 5672:5672 --env RABBITMQ_DEFAULT_USER=admin --env RABBITMQ_DEFAULT_PASS=change-me")
    Client([(host.address, 5672)]).check()
    assert "guest" not in host.run("docker exec broker rabbitmqctl list_users")
    status, output = host.attempt("docker run --rm --env RABBITMQ_DEFAULT_PASS_FILE=/password leveret")
    assert status == 1 and "RABBITMQ_DEFAULT_PASS_FILE" in output


def test_the_commands_of_rabbitmq_and_other_programs_run(host):
    assert host.run("docker run --rm leveret --version").startswith("leveret ")
    assert host.attempt("docker run --rm leveret rabbitmqctl status")[0] == 69
    assert host.attempt("docker run --rm leveret bash -c 'exit 7'") == (7, "")
    files = "/etc/ssl/certs/ca-certificates.crt /usr/local/share/{man/man1/leveret.1,bash-completion/completions/leveret}"
    host.run(f"docker run --rm leveret ls {files}")
    start(host)
    assert "rabbitmq_management" in host.run("docker exec broker rabbitmq-plugins list --enabled")
    for tool in "diagnostics", "queues", "streams", "upgrade":
        assert f"rabbitmq-{tool}" in host.run(f"docker exec broker rabbitmq-{tool} help")
    host.until("docker exec broker leveret doctor")
