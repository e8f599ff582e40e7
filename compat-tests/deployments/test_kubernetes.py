"""The Helm chart, the manifests and the pods of RabbitMQ's cluster operator on Kubernetes, with the commands of the manual."""

import itertools
import json
import socket
import time

import pytest

import kubernetes
from client import PASSWORD, USER, Client

VALUES = "--set image.repository=localhost/leveret,auth.existingSecret=leveret-auth,resources.requests.cpu=100m"
CHART = "/mnt/new/docker/helm/leveret"
NAMESPACES = (f"test{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def node(engine_host):
    kubernetes.start(engine_host)
    return engine_host


@pytest.fixture
def host(node):
    """Gives the test a namespace of its own, in which a pod that is not restricted causes a warning."""
    node.namespace = next(NAMESPACES)
    node.run(f"kubectl create namespace {node.namespace} && kubectl config set-context --current --namespace {node.namespace}")
    node.run(f"kubectl label namespace {node.namespace} pod-security.kubernetes.io/warn=restricted")
    literals = f"--from-literal=username={USER} --from-literal=password={PASSWORD} --from-literal=cookie=a-long-random-string"
    node.run(f"kubectl create secret generic leveret-auth {literals}")
    yield node
    print(node.attempt("kubectl get pods; for pod in $(kubectl get pods -o name); do kubectl logs --tail 25 $pod; done")[1])
    node.run("kubectl delete services,statefulsets --all && kubectl wait --for delete pods --all --timeout 120s")


def service_address(host, name="leveret"):
    return host.run(f"kubectl get service {name} --output jsonpath={{.spec.clusterIP}}")


def await_cluster(host, name="leveret", size=3):
    host.run(f"kubectl rollout status statefulset/{name} --timeout 280s")
    host.until(f"kubectl exec {name}-0 -- rabbitmqctl await_online_nodes {size} --timeout 5")


def volume_of(host, claim):
    return "/disk/" + host.run(f"kubectl get pvc {claim} --output jsonpath={{.spec.volumeName}}")


def test_a_release_is_upgraded_rolled_back_given_a_new_volume_and_deleted(host):
    host.run(f"helm install leveret /mnt/old/docker/helm/leveret {VALUES},image.tag=old")
    await_cluster(host)
    client = Client([(service_address(host), 5672)])
    upgrade = f"helm upgrade leveret {CHART} {VALUES},image.tag=new"
    for command in upgrade, "helm rollback leveret", upgrade:
        host.run(command)
        await_cluster(host)
        client.await_confirms()
    host.run("kubectl exec leveret-0 -- leveret ctl enable_feature_flag all")
    host.run("kubectl delete pvc data-leveret-1 --wait=false && kubectl delete pod leveret-1")
    host.until("kubectl exec leveret-1 -- leveret check --ready && kubectl exec leveret-0 -- leveret doctor", 240)
    client.check()
    host.run("helm uninstall leveret && kubectl wait --for delete pods --all --timeout 120s")


def test_an_upgrade_waits_for_a_pod_that_is_down(host):
    host.run(f"helm install leveret {CHART} {VALUES},image.tag=new")
    await_cluster(host)
    client, volume = Client([(service_address(host), 5672)]), volume_of(host, "data-leveret-0")
    host.run(f"mv {volume} {volume}.away && kubectl delete pod leveret-0")
    host.run(f"helm upgrade leveret {CHART} {VALUES},image.tag=new --set 'config=heartbeat = 30'")
    deadline = time.monotonic() + 45
    while time.monotonic() < deadline:
        host.run("kubectl exec leveret-1 -- leveret check --ready && kubectl exec leveret-2 -- leveret check --ready")
        client.await_confirms()
    host.run(f"mv {volume}.away {volume}")
    await_cluster(host)
    client.check()


def test_a_backup_is_restored_into_a_new_release(host):
    host.run(f"helm install leveret {CHART} {VALUES},image.tag=new,replicas=1")
    await_cluster(host, size=1)
    host.run("kubectl exec leveret-0 -- leveret publish orders kept && kubectl exec leveret-0 -- leveret backup - >/disk/leveret.backup")
    host.run("helm uninstall leveret && kubectl delete pvc --all")
    host.run(f"helm install leveret {CHART} {VALUES},image.tag=new,replicas=1,maintenance=true --wait")
    host.run("kubectl exec -i leveret-0 -- leveret restore - </disk/leveret.backup")
    for options in "maintenance=false", "replicas=3":
        host.run(f"helm upgrade leveret {CHART} --reuse-values --set {options} --wait")
    await_cluster(host)
    assert host.run("kubectl exec leveret-2 -- leveret get orders") == "kept"


def test_every_optional_value_takes_effect(host):
    name = f"*.leveret-nodes.{host.namespace}"
    host.run(f"""cd /disk && openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=CA -keyout ca.key -out ca.crt &&
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
            -addext 'subjectAltName=DNS:{name}' -addext basicConstraints=CA:FALSE &&
        kubectl create secret generic certificate --from-file ca.crt --from-file tls.crt --from-file tls.key""")
    linux = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]}]}
    values = {
        "tls": {"secretName": "certificate", "betweenNodes": True},
        "protocols": dict.fromkeys(["mqtt", "webMqtt", "stomp", "webStomp", "stream", "webAmqp"], True),
        "user": 1234,
        "extraVolumes": [{"name": "log", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "log", "mountPath": "/log"}],
        "config": "log.file = /log/leveret.log\nlog.console = true",
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [linux]}}},
        "tolerations": [{"key": "brokers", "operator": "Exists"}],
        "env": [{"name": "RABBITMQ_DEFAULT_VHOST", "value": "apps"}],
    }
    host.write("/disk/values.json", json.dumps(values))
    release = f"leveret {CHART} {VALUES},image.tag=new --values /disk/values.json"
    host.run(f"helm template {release} | kubectl create -f - --dry-run=server --validate=strict --warnings-as-errors")
    for plain_listeners, count in ("true", 18), ("false", 9):
        host.run(f"helm upgrade --install {release} --set tls.plainListeners={plain_listeners}")
        await_cluster(host)
        ports = host.run("kubectl get service leveret --output 'jsonpath={.spec.ports[*].port}'").split()
        assert len(ports) == count
        for port in ports:
            socket.create_connection((service_address(host), int(port)), timeout=10).close()
    assert host.run("kubectl exec leveret-0 -- stat -c %u /log/leveret.log") == "1234"
    assert "apps" in host.run("kubectl exec leveret-0 -- rabbitmqctl list_vhosts")
    assert "kind: ServiceMonitor" in host.run(f"helm template {release} --set serviceMonitor.enabled=true")
    assert "runAsUser" not in host.run(f"helm template {release} --set user=null")


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("auth.password=p", "set auth.cookie"),
        ("auth.existingSecret=s,tls.betweenNodes=true", "need tls.secretName"),
        ("auth.existingSecret=s,replica=5", "replica"),
    ],
)
def test_the_chart_refuses_invalid_values(node, values, error):
    status, output = node.attempt(f"helm template leveret {CHART} --set {values}")
    assert status != 0 and error in output


def test_the_manifests_form_a_cluster_that_survives_a_rolling_restart(host):
    host.run("kubectl delete secret leveret-auth && cp -r /mnt/new/docker/kubernetes /disk/manifests")
    host.run(f"""cd /disk/manifests && sed '/username/s/""/{USER}/; s/""/{PASSWORD}/' secret.example.yaml >secret.yaml &&
        sed -i 's,leveret:latest,localhost/leveret:new,; s/cpu: 500m/cpu: 100m/' statefulset.yaml &&
        kubectl apply -k . --validate=strict --warnings-as-errors""")
    await_cluster(host)
    client = Client([(service_address(host), 5672)])
    host.run("kubectl rollout restart statefulset/leveret")
    await_cluster(host)
    client.check()


def test_the_first_pod_of_the_operator_rejoins_without_its_volume_after_all_have_stopped(host):
    host.run("kubectl apply -f /mnt/new/compat-tests/deployments/operator.yaml")
    await_cluster(host, "mq-server")
    # The operator runs these commands after it has created or restarted the pods.
    host.run("kubectl exec mq-server-0 -- bash -c 'rabbitmqctl enable_feature_flag all && rabbitmq-queues rebalance all'")
    client = Client([(service_address(host, "mq"), 5672)])
    host.run("kubectl delete pod mq-server-2")
    await_cluster(host, "mq-server")
    host.run("kubectl exec mq-server-0 -- rabbitmq-upgrade await_online_quorum_plus_one")
    host.run("kubectl scale statefulset/mq-server --replicas 0 && kubectl wait --for delete pods --all --timeout 120s")
    host.run("kubectl delete pvc persistence-mq-server-0 && kubectl scale statefulset/mq-server --replicas 1")
    host.until("kubectl logs mq-server-0 | grep 'waiting for peers'")
    assert host.attempt("kubectl exec mq-server-0 -- leveret check --ready")[0] != 0
    host.run("kubectl scale statefulset/mq-server --replicas 3")
    await_cluster(host, "mq-server")
    client.check()
