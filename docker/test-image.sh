#!/bin/bash
# Builds the Docker image with buildah and tests it without a container engine. See "The Docker image" in docs/testing.md.
#
#   --binary FILE     Uses an existing binary in place of the first stage. The binary must run on Debian 12.
#   --unoptimised     Builds the first stage without optimisation. CARGO_BUILD_JOBS limits its parallel jobs.
#   --base DIRECTORY  Keeps the output of debootstrap in this directory, or reuses the directory if it exists.
set -euo pipefail

usage="usage: $0 [--binary FILE | --unoptimised] [--base DIRECTORY]"
repo=$(realpath "$(dirname "$0")/..")
declare -A users jobs pids # By container name.

fail() { echo "FAILED: $*" >&2; exit 1; }
step() { echo "[$SECONDS s] $1"; "$1"; }

# gives STATUS PATTERN COMMAND...: whether the command exits with STATUS and its output matches PATTERN.
gives() {
    status=0
    output=$("${@:3}" 2>&1) || status=$?
    [[ $status == "$1" && $output =~ $2 ]]
}
expect() { gives "$@" || fail "${*:3}: expected status $1 and /$2/, got status $status and: $output"; }
eventually() {
    local deadline=$((SECONDS + 60))
    while ((SECONDS < deadline)); do
        if gives "$@"; then return; fi
        sleep 0.2
    done
    expect "$@"
}

# Images

export BUILDAH_ISOLATION=chroot STORAGE_DRIVER=vfs
buildah() { TMPDIR=$work command buildah --root "$work/storage" --runroot "$work/run" --storage-driver "$STORAGE_DRIVER" "$@"; }

add_toolchain() {
    local sysroot path cargo_home=${CARGO_HOME:-$HOME/.cargo}
    sysroot=$(rustc --print sysroot)
    buildah run base sh -c 'apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev'
    for path in bin lib; do buildah copy base "$sysroot/$path" "/usr/local/$path"; done
    for path in config.toml registry/index registry/cache; do
        if [[ -e $cargo_home/$path ]]; then buildah copy base "$cargo_home/$path" "/cargo/$path"; fi
    done
    buildah copy base /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
    buildah config --env CARGO_HOME=/cargo --env "CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-default}" base
    if [[ $unoptimised ]]; then
        printf '%s\n' '[profile.dist]' 'opt-level = 0' 'lto = "off"' 'codegen-units = 256' '[profile.dist.package]' >profile.toml
        sed -n 's/\.opt-level = .*/.opt-level = 0/p' "$repo/Cargo.toml" | sort -u >>profile.toml
        buildah copy base profile.toml /.cargo/config.toml
    fi
}

build_base_images() {
    [[ -d $base ]] || debootstrap --variant=minbase bookworm "$base"
    buildah from --name base scratch
    buildah copy base "$base" /
    buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin base
    buildah commit base run-base
    if [[ $binary ]]; then buildah copy base "$binary" /usr/local/bin/leveret; else add_toolchain; fi
    buildah commit --rm base build-base
} &>>build.log

build_image() {
    # With --binary, the first stage keeps only its FROM line.
    sed "${binary:+/ AS build$/,/^FROM/{/^FROM/!d\}}" "$repo/docker/Dockerfile" >Dockerfile
    # The default format, OCI, has no health check.
    buildah build --format docker --pull-never --file "$work/Dockerfile" --tag leveret \
        --build-arg BUILD_IMAGE=localhost/build-base --build-arg RUN_IMAGE=localhost/run-base "$repo"
    buildah inspect --type image leveret | jq .Docker.config >image.json
    rootfs=$(buildah mount "$(buildah from --pull-never localhost/leveret)")
    mapfile -t image_env < <(jq -r '.Env[]' image.json)
    mapfile -t entrypoint < <(jq -r '.Entrypoint[]' image.json)
    mapfile -t default_command < <(jq -r '.Cmd[]' image.json)
    mapfile -t health_check < <(jq -r '.Healthcheck.Test[1:][]' image.json)
} &>>build.log

# Containers. With chroot isolation, `buildah run` has neither a read-only root nor a PID namespace, so these functions use unshare.

create_network() {
    mount --mkdir -t tmpfs none /run/netns
    ip netns add client
    ip -n client link add name switch up type bridge
    ip -n client address add 192.0.2.100/24 dev switch
    echo '127.0.0.1 localhost' >"$rootfs/etc/hosts"
    for n in 1 2 3; do
        ip netns add "node$n"
        ip -n client link add "port$n" up master switch type veth peer name eth0 netns "node$n"
        printf '%s\n' "address add 192.0.2.$n/24 dev eth0" 'link set eth0 up' 'link set lo up' | ip -n "node$n" -batch -
        echo "192.0.2.$n node$n" >>"$rootfs/etc/hosts"
    done
}

# create NODE [VARIABLE=VALUE...]: sets a container's environment, and copies its volume and configuration from the image.
create() {
    rm -rf "$1" && mkdir "$1"
    cp -a "$rootfs/var/lib/rabbitmq" "$1/data"
    cp -a "$rootfs/etc/rabbitmq" "$1/etc"
    printf '%s\n' "${image_env[@]}" "HOSTNAME=$1" "${@:2}" >"$1/env"
    users[$1]=$(chroot "$rootfs" getent passwd "$(jq -r .User image.json)" | cut -d: -f3,4)
}

# Sets `launcher` to the command that applies a container's environment and user. Only root keeps its capabilities.
set_launcher() {
    mapfile -t launcher <"$1/env"
    launcher=(env -i -C "$(jq -r .WorkingDir image.json)" "${launcher[@]}")
    launcher+=(setpriv --no-new-privs --clear-groups --reuid "${users[$1]%:*}" --regid "${users[$1]#*:}")
    [[ ${users[$1]} == 0:* ]] || launcher+=(--bounding-set -all --inh-caps -all)
}

# run NODE [COMMAND...]: like `docker run --read-only --cap-drop ALL --security-opt no-new-privileges`.
run() {
    (($# > 1)) || set -- "$1" "${default_command[@]}"
    set_launcher "$1"
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    timeout --foreground -s KILL 300 ip netns exec "$1" unshare --pid --kill-child --mount --uts bash -ec '
        read -r pid _ </proc/self/stat && echo "$pid" >"$1/pid"
        hostname "$1"
        mount -o bind,ro "$0" "$0"
        mount -t proc proc "$0/proc"
        mount -o bind,ro /dev "$0/dev"
        mount -o bind,ro "$1/etc" "$0/etc/rabbitmq"
        mount -o bind "$1/data" "$0/var/lib/rabbitmq"
        exec chroot "$0" "${@:2}"' "$rootfs" "$1" "${launcher[@]}" "${entrypoint[@]}" "${@:2}"
}

# inside NODE COMMAND...: like `docker exec`.
inside() {
    set_launcher "$1"
    timeout 60 nsenter --target "${pids[$1]}" --net --pid --mount --uts --root "${launcher[@]}" "${@:2}" </dev/null
}

# start NODE...: runs the default command, and waits until each node is healthy.
start() {
    local node
    for node; do
        : >"$node.log"
        run "$node" &>>"$node.log" &
        jobs[$node]=$!
    done
    for node; do
        eventually 0 '' grep 'Server startup complete' "$node.log"
        pids[$node]=$(<"$node/pid")
        expect 0 '' inside "$node" "${health_check[@]}"
    done
}

# stop NODE [SIGNAL]
stop() {
    kill "-${2:-TERM}" "${pids[$1]}"
    eventually 1 '' kill -0 "${pids[$1]}"
    wait "${jobs[$1]}" || { status=$? && [[ ${2:-} == KILL ]]; } || fail "$1 exited with status $status"
}

# http PORT/PATH [OPTION...]: sends a request to node1 from outside its container.
http() { ip netns exec client curl --noproxy '*' -fsS --max-time 10 "http://192.0.2.1:$1" "${@:2}"; }
expect_broker_user() { expect 0 "^$1\$" stat -c %u:%g "/proc/${pids[node1]}"; }

# Tests

test_defaults() {
    expect 0 '' jq -e '.Volumes["/var/lib/rabbitmq"] and .ExposedPorts["5672/tcp"]' image.json
    create node1
    start node1
    expect_broker_user 999:999
    expect 0 '^/usr/local/bin/leveret$' inside node1 readlink /proc/1/exe
    expect 0 'CapBnd:.0{16}.*NoNewPrivs:.1' inside node1 cat /proc/1/status
    expect 1 'Read-only' inside node1 touch /tmp/file
    expect 0 administrator http 15672/api/whoami -u guest:guest
    expect 0 rabbitmq_build_info http 15692/metrics
    expect 0 '^AMQP$' ip netns exec client timeout 10 bash -c 'exec <>/dev/tcp/192.0.2.1/5672; printf AMQP0000 >&0; head -c4'
    expect 0 '' inside node1 leveret publish orders kept
    kill -STOP "${pids[node1]}"
    eventually 1 '' inside node1 "${health_check[@]}"
    kill -CONT "${pids[node1]}"
    eventually 0 '' inside node1 "${health_check[@]}"
    stop node1
    expect 0 '^$' find node1/data/mnesia/leveret -perm /o=rwx
    start node1
    expect 0 kept inside node1 leveret get orders
    stop node1
}

test_configuration() {
    create node1 RABBITMQ_DEFAULT_{USER=admin,PASS=secret,VHOST=shop} RABBITMQ_CONFIG_FILE=/etc/rabbitmq/other.conf
    echo 'management.tcp.port = 8080' >node1/etc/other.conf
    echo 'cluster_name = from-conf-d' >node1/etc/conf.d/20-test.conf
    start node1
    expect 0 from-conf-d http 8080/api/cluster-name -u admin:secret
    expect 0 shop http 8080/api/permissions/shop/admin -u admin:secret
    expect 22 401 http 8080/api/whoami -u guest:guest
    stop node1
    local text=$'[^\n]*'
    echo 'heartbeat = often' >node1/etc/conf.d/20-test.conf
    expect 1 "^${text}20-test.conf${text}heartbeat$text\$" run node1
    create node1 RABBITMQ_DEFAULT_PASS_FILE=/password
    expect 1 "^${text}RABBITMQ_DEFAULT_PASS_FILE$text\$" run node1
}

test_users() {
    create node1
    users[node1]=1234:0
    start node1
    expect_broker_user 1234:0
    expect 0 '' inside node1 leveret publish orders kept
    stop node1
    users[node1]=0:0
    start node1
    expect_broker_user 999:999
    expect 0 kept inside node1 leveret get orders
    stop node1
    expect 0 '^$' find node1/data ! -uid 999
}

test_commands() {
    create node1
    expect 0 '^leveret [0-9]' run node1 --version
    expect 69 '' run node1 rabbitmqctl status
    expect 7 '^$' run node1 bash -c 'exit 7'
    expect 127 'not found' run node1 unknown
    expect 0 '' run node1 leveret config check /etc/rabbitmq/conf.d/10-defaults.conf
    expect 0 '' run node1 ls /etc/ssl/certs/ca-certificates.crt /usr/local/share/{man/man1/leveret.1,bash-completion/completions/leveret}
    start node1
    expect 0 '' inside node1 leveret publish orders kept
    expect 0 kept inside node1 leveret peek orders
    expect 0 rabbit@node1 inside node1 leveret cluster status
    expect 0 administrator inside node1 leveret test-login guest guest
    expect 0 orders inside node1 rabbitmqctl list_queues
    expect 0 rabbitmq_management inside node1 rabbitmq-plugins list --enabled
    expect 0 '' inside node1 rabbitmq-diagnostics ping
    for tool in queues streams upgrade; do expect 0 "rabbitmq-$tool" inside node1 "rabbitmq-$tool" help; done
    eventually 0 'No problems' inside node1 leveret doctor
    stop node1
}

# Publishes through a node until the file `finished` exists, and records the confirmed messages.
publish() {
    local n=0
    until [[ -e finished ]]; do
        pids[$1]=$(<"$1/pid")
        if inside "$1" leveret publish orders "$1-$((++n))" &>/dev/null; then echo "$1-$n" >>confirmed; else sleep 0.2; fi
    done
}

# Waits until each of the given nodes has confirmed ten more messages.
await_confirms() {
    local node
    for node; do
        eventually 0 '' awk "NR > $(wc -l <confirmed) && /^$node-/ { n++ } END { exit n < 10 }" confirmed
    done
}

test_cluster() {
    local node publishers=()
    for node in node{1..3}; do
        create "$node" "RABBITMQ_NODENAME=rabbit@$node" RABBITMQ_DEFAULT_{USER=admin,PASS=secret} RABBITMQ_ERLANG_COOKIE=secret-of-the-image-test
        install -m 644 "$repo/docker/cluster.conf" "$node/etc/conf.d/20-cluster.conf"
    done
    start node{1..3}
    touch confirmed
    for node in node{1..3}; do publish "$node" & publishers+=($!); done
    await_confirms node{1..3}
    stop node1 KILL
    await_confirms node2 node3
    start node1
    stop node2
    await_confirms node1 node3
    stop node1
    stop node3
    start node{1..3}
    await_confirms node{1..3}
    touch finished
    wait "${publishers[@]}"
    inside node1 leveret get orders --count 100000 >received
    expect 0 '^$' comm -23 <(sort confirmed) <(sort received)
    echo "$(wc -l <confirmed) messages confirmed, none lost, $(sort received | uniq -d | wc -l) duplicated"
    for node in node{1..3}; do stop "$node"; done
}

arguments=("$@") binary='' unoptimised='' base=base
while (($#)); do
    case $1 in
        --binary) binary=$(realpath -e "${2:?$usage}"); shift ;;
        --base) base=$(realpath -m "${2:?$usage}"); shift ;;
        --unoptimised) unoptimised=yes ;;
        *) echo "$usage" >&2; exit 2 ;;
    esac
    shift
done
((EUID == 0)) || fail 'the test must run as root'
hash curl debootstrap ip jq nsenter unshare
umask 022

# The script runs itself again in new namespaces, so that no process, mount or network outlives it.
if [[ ! ${IMAGE_TEST_DIRECTORY:-} ]]; then
    work=$(mktemp -d)
    trap '(($? == 0)) || tail -v -n 20 "$work"/*.log >&2 || true; kill -KILL $! 2>/dev/null || true; wait; rm -rf "$work"' EXIT
    echo "Logs: $work"
    IMAGE_TEST_DIRECTORY=$work unshare --pid --kill-child --mount-proc bash "$0" "${arguments[@]}" &
    wait $!
    exit
fi
work=$IMAGE_TEST_DIRECTORY
cd "$work"
for name in build_base_images build_image create_network test_{defaults,configuration,users,commands,cluster}; do step "$name"; done
echo "[$SECONDS s] All tests passed"
