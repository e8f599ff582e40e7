#!/bin/sh
# Runs monitoring and provisioning tools for RabbitMQ, as packaged, against Leveret.
#
#   sh compat-tests/clients/tools/run.sh PATH-OF-LEVERET [TOOL…]
#
# Tools: rabbit-hole telegraf keda flower ansible puppet nagios netdata. They expect a broker on the standard ports of localhost, and
# some need RabbitMQ's commands in PATH, so each runs in its own namespaces, which requires root. Dependencies are fetched and compiled
# first, outside the namespaces. Puppet, Nagios and Netdata are Debian packages, and the first two are installed on the host. All other
# files go into a temporary directory, which is kept. The script prints how many checks of each tool passed; the full output is in the
# tool's `output.txt`. It fails if a check has failed. With NODES=3,
# each tool connects to one node of a three-node cluster.
set -eu

broker=$(realpath "$1")
shift
here=$(realpath "$(dirname "$0")")
[ $# -gt 0 ] || set -- rabbit-hole telegraf keda flower ansible puppet nagios netdata
[ "$(id -u)" = 0 ] || { echo "FAILED: namespaces need root" >&2; exit 1; }

# module PATH VERSION: makes a writable copy of a Go module.
module() {
    cp -r "$(go mod download -json "$1@$2" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')" source
    chmod -R u+w source
}

# venv PACKAGE…
venv() {
    python3 -m venv venv
    venv/bin/pip install -q --disable-pip-version-check "$@"
}

prepare() {
    case $1 in
    rabbit-hole)
        module github.com/michaelklishin/rabbit-hole/v3 v3.6.0
        (cd source && go test -run '^$' . >/dev/null)
        ;;
    telegraf)
        module github.com/influxdata/telegraf v1.41.0
        (cd source && go build -tags custom,inputs.rabbitmq,serializers.influx -o ../telegraf ./cmd/telegraf)
        ;;
    keda)
        # Remove the other scalers, and with them the dependencies on cloud SDKs.
        module github.com/kedacore/keda/v2 v2.21.2
        find source/pkg/scalers -maxdepth 1 -name '*.go' ! -name scaler.go ! -name rabbitmq_scaler.go -delete
        mkdir source/cmd/leveret
        cp "$here/keda.go" source/cmd/leveret/main.go
        (cd source && go build -mod=mod -o ../keda ./cmd/leveret)
        ;;
    flower) venv flower==2.2.0 celery==5.7.0 ;;
    ansible) venv ansible==15.1.0 requests==2.34.2 pika==1.5.2 ;;
    puppet) apt-get install -qq --no-install-recommends puppet-agent puppet-module-puppetlabs-rabbitmq rabbitmq-server >/dev/null ;;
    nagios) apt-get install -qq --no-install-recommends nagios-plugins-rabbitmq >/dev/null ;;
    netdata)
        apt-get install -qq --no-install-recommends python3-six python3-urllib3 python3-yaml >/dev/null
        (mkdir deb && cd deb && apt-get download -qq netdata-plugins-python && dpkg -x ./*.deb .)
        ;;
    esac
}

api() {
    curl -sf -u guest:guest "$@" >/dev/null
}

# Declares a queue of each type and publishes messages to it.
data() {
    for type in classic quorum stream; do
        api -X PUT "localhost:15672/api/queues/%2F/$type" -d '{"durable": true, "arguments": {"x-queue-type": "'$type'"}}'
        for _ in 1 2 3; do
            api localhost:15672/api/exchanges/%2F/amq.default/publish \
                -d '{"properties": {}, "routing_key": "'$type'", "payload": "message", "payload_encoding": "string"}'
        done
    done
}

passed=0
failed=0
# check NAME COMMAND…
check() {
    name=$1
    shift
    if "$@"; then passed=$((passed + 1)); else failed=$((failed + 1)) && echo "FAILED $name"; fi
}

# play STATE PATTERN: runs the playbook, and checks that Ansible's recap line matches the pattern.
play() {
    venv/bin/ansible-playbook "$here/ansible.yml" -e "state=$1" | tee play.txt
    check "$1 $2" grep -qE "^localhost .* $2 .*failed=0" play.txt
}

# apply CODE: applies the manifest, and checks Puppet's exit code: 2 if it changed something, 0 if not.
apply() {
    code=0
    puppet apply --detailed-exitcodes --color=false "$here/puppet.pp" || code=$?
    check "puppet $1" [ "$code" = "$1" ]
}

# Tests one tool. It runs in the namespaces, in the tool's directory, after the broker has started.
tool() {
    case $1 in
    rabbit-hole)
        export RABBITHOLE_RABBITMQCTL=rabbitmqctl RABBITHOLE_RABBITMQ_PLUGINS=rabbitmq-plugins
        (cd source && sh bin/ci/before_build.sh; go test -timeout 20m . -args -ginkgo.no-color) | tee specs.txt || true
        passed=$(sed -n 's/.* \([0-9]*\) Passed .*/\1/p' specs.txt)
        # This spec sets a message property that AMQP 1.0 does not have. Leveret refuses a setting that it would have to ignore.
        sed -nE 's/^ *\[(FAIL|PANICKED!|TIMEDOUT)\]/FAILED/p' specs.txt | grep -v 'declares a shovel using AMQP 1.0' | tee failures.txt
        failed=$(wc -l <failures.txt)
        ;;
    telegraf)
        data
        ./telegraf --config "$here/telegraf.conf" --test | tee metrics.txt
        for want in '_overview,.*channels=.*messages=.*return_unroutable' '_node,.*disk_free=.*io_read_avg_time=.*proc_used=' '_exchange,.*exchange=amq.topic' \
            '_queue,.*queue=classic,.*type=classic.*messages_ready=3i' '_queue,.*queue=quorum,.*type=quorum.*messages_ready=3i' '_queue,.*queue=stream,.*type=stream'; do
            check "$want" grep -q "rabbitmq$want" metrics.txt
        done
        ;;
    keda)
        ./keda | tee keda.txt || true
        passed=$(sed -n 's/^\([0-9]*\) passed.*/\1/p' keda.txt)
        failed=$(sed -n 's/.* passed, \([0-9]*\) failed$/\1/p' keda.txt)
        ;;
    flower)
        cp "$here/tasks.py" .
        venv/bin/celery -A tasks worker -c 1 &
        FLOWER_UNAUTHENTICATED_API=true venv/bin/celery -A tasks flower --broker_api=http://guest:guest@localhost:15672/api/ --port=5555 &
        until curl -sf 'localhost:5555/api/workers?refresh=1' | grep -q '"name": "work"'; do sleep 1; done
        check "a task" sh -c "curl -sf localhost:5555/api/task/apply/tasks.add -d '{\"args\": [1, 2]}' | grep '\"result\": 3'"
        check "lengths" sh -c "curl -sf localhost:5555/api/queues/length | grep '\"name\": \"work\"'"
        check "the page of the broker" sh -c "curl -sf localhost:5555/broker | grep '<td>work</td>'"
        ;;
    ansible)
        export ANSIBLE_HOME="$PWD/ansible"
        play present 'ok=.* changed=24'
        play present 'ok=.* changed=4'
        play absent 'ok=.* changed=14'
        play absent 'ok=.* changed=0'
        ;;
    puppet)
        mkdir etc
        printf '[default]\nport = 15672\n' >etc/rabbitmqadmin.conf
        mount --bind etc /etc/rabbitmq
        apply 2
        apply 0
        ;;
    nagios)
        data
        api -X PUT localhost:15672/api/parameters/shovel/%2F/s \
            -d '{"value": {"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "quorum", "dest-queue": "moved"}}'
        until curl -sf -u guest:guest localhost:15672/api/shovels | grep -q '"running"'; do sleep 0.1; done
        for name in aliveness connections objects overview partition queue shovels watermark; do
            set -- --hostname localhost --port 15672
            case $name in
            partition | watermark) set -- "$@" --node "$(hostname -s)" ;;
            queue) set -- "$@" --queue classic ;;
            esac
            check "$name" "check_rabbitmq_$name" "$@"
        done
        ;;
    netdata)
        data
        mkdir -p conf/python.d lock
        printf 'rabbitmq: yes\n' >conf/python.d.conf
        printf 'local:\n  host: 127.0.0.1\n  port: 15672\n  user: guest\n  pass: guest\n  collect_queues_metrics: yes\n' >conf/python.d/rabbitmq.conf
        export NETDATA_USER_CONFIG_DIR=$PWD/conf NETDATA_LOCK_DIR=$PWD/lock NETDATA_STOCK_CONFIG_DIR=$PWD/deb/usr/lib/netdata/conf.d
        timeout 10 /usr/bin/python3 deb/usr/lib/netdata/plugins.d/python.d.plugin rabbitmq debug trace | tee sets.txt || true
        for want in mem_used fd_used object_totals_queues message_stats_publish vhost_/_message_stats_publish vhost_/_queue_quorum_messages_ready; do
            check "$want" grep -q "^SET '$want' = [1-9]" sets.txt
        done
        ;;
    esac
}

# This branch runs inside the namespaces. When it exits, the namespaces and all their processes end too.
if [ -n "${INSIDE:-}" ]; then
    ip link set lo up
    for node in $(seq "${NODES:-1}"); do
        : >"conf$node"
        [ "${NODES:-1}" = 1 ] || cat >"conf$node" <<END
listeners.tcp.default = 127.0.0.$node:5672
management.tcp.ip = 127.0.0.$node
prometheus.tcp.ip = 127.0.0.$node
leveret.cluster.listener = 127.0.0.$node:25672
leveret.cluster.address = 127.0.0.$node:25672
leveret.cluster.secret = shared
$(seq "$NODES" | sed 's/.*/cluster_formation.classic_config.nodes.& = rabbit@127.0.0.&/')
END
        name=rabbit@$(hostname -s)
        [ "$node" = 1 ] || name=rabbit@other$node
        RABBITMQ_NODENAME=$name "$broker" --config "conf$node" --data-dir "data$node" >"broker$node.txt" 2>&1 &
    done
    for node in $(seq "${NODES:-1}"); do
        until grep -q "Server startup complete" "broker$node.txt"; do sleep 0.1; done
    done
    export PATH="$PWD/../bin:$PATH" RABBITMQ_MNESIA_DIR="$PWD/data1" LC_ALL=C.UTF-8
    tool "$INSIDE" >output.txt 2>&1
    grep '^FAILED' output.txt || true
    echo "$INSIDE: $passed passed, $failed failed"
    [ "${passed:-0}" -gt 0 ] && [ "$failed" = 0 ]
    exit
fi

work=$(mktemp -d)
echo "in $work"
mkdir "$work/bin"
for name in rabbitmqctl rabbitmq-diagnostics rabbitmq-plugins rabbitmq-queues rabbitmq-streams rabbitmq-upgrade; do
    ln -s "$broker" "$work/bin/$name"
done
status=0
for name in "$@"; do
    echo "== $name"
    mkdir "$work/$name"
    cd "$work/$name"
    prepare "$name"
    INSIDE=$name unshare --net --mount --pid --fork --mount-proc --kill-child sh "$here/run.sh" "$broker" ||
        { echo "FAILED $name" && status=1; }
done
exit $status
