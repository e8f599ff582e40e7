# Starts and stops the brokers of a comparison, and runs the load generator against them. `compare.sh` and `store.sh` source this file.

. benches/three-nodes.sh
ulimit -n "$(ulimit -Hn)"

bench=${BENCH:-target/release/leveret-bench}
first_port=${PORT:-26672}
sqs=${SQS:-}
protocol=${PROTOCOL:-}
# AMQP 1.0 needs no plugin.
plugin=${protocol#amqp10}
key=(AKIDbench secret-of-the-benchmark)
on_broker_cores=(${BROKER_CORES:+taskset -c "$BROKER_CORES"})
on_bench_cores=(${BENCH_CORES:+taskset -c "$BENCH_CORES"})

dir=$(mktemp -d)
declare -A address pid
started=()

stop_brokers() {
  local one
  for one in "${started[@]}"; do kill "$one" 2>/dev/null || true; done
  for one in "${started[@]}"; do
    for _ in $(seq 100); do kill -0 "$one" 2>/dev/null || break; sleep 0.2; done
    kill -9 "$one" 2>/dev/null || true
  done
  started=()
}

finish() {
  stop_brokers
  if [ "${KEEP:-}" = 1 ]; then echo "kept $dir" >&2; else rm -rf "$dir"; fi
}
trap finish EXIT

fail() {
  echo "$1; see $dir" >&2
  KEEP=1
  exit 1
}

bench() { # name options...
  local to=${address[$1]} one pids=()
  for one in ${pid[$1]:-}; do pids+=(--pid "$one"); done
  shift
  [ -z "$sqs" ] || set -- --sqs --user "${key[0]}" --pass "${key[1]}" "$@"
  timeout 900 "${on_bench_cores[@]}" "$bench" --host "${to%:*}" --port "${to##*:}" --json "${pids[@]}" "$@" 2>>"$dir/progress"
}

plugin_settings() { # port
  [ -z "$plugin" ] || printf '%s\n' "$plugin.listeners.tcp.default = 127.0.0.1:$1" "$plugin.tcp_listen_options.backlog = 4096"
}

start_mosquitto() { # name port
  printf '%s\n' "listener $(($2 + 4)) 127.0.0.1" 'allow_anonymous true' "user $(id -un)" 'set_tcp_nodelay true' 'max_inflight_messages 10' \
    'max_queued_messages 0' 'persistence true' "persistence_location $dir/$1/" > "$dir/$1/conf"
  "${on_broker_cores[@]}" "${MOSQUITTO:-mosquitto}" -c "$dir/$1/conf" > "$dir/$1/out" 2>&1 &
  pid[$1]=$!
  started+=($!)
  ready "$1"
}

start_rabbitmq() { # name port
  local home=$dir/$1 node="bench$$-$2@localhost" server=${RABBITMQ_SERVER:-rabbitmq-server} known plugins=NONE
  [ -z "$plugin" ] || plugins=rabbitmq_$plugin
  # The packaged wrapper switches to another user, so run the underlying script.
  known=/usr/lib/rabbitmq/bin/rabbitmq-server
  if [ -x $known ] && [ "$server" = rabbitmq-server ]; then server=$known; fi
  plugin_settings $(($2 + 4)) > "$home/rabbitmq.conf"
  HOME="$home" RABBITMQ_NODENAME="$node" RABBITMQ_NODE_PORT="$2" RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 \
    RABBITMQ_DIST_PORT=$(($2 + 5)) RABBITMQ_MNESIA_BASE="$home/mnesia" \
    RABBITMQ_LOG_BASE="$home/log" RABBITMQ_CONFIG_FILE="$home/rabbitmq" RABBITMQ_ENABLED_PLUGINS_FILE="$home/plugins" \
    RABBITMQ_ENABLED_PLUGINS="$plugins" "${on_broker_cores[@]}" "$server" > "$home/out" 2>&1 &
  started+=($!)
  ready "$1"
  # The node's name is in the process's environment, not among its arguments.
  pid[$1]=$(ps eww -eo pid=,args= | awk -v n="RABBITMQ_NODENAME=$node" '$2 ~ /beam/ && index($0, n) { print $1; exit }')
  [ -n "${pid[$1]}" ] || fail "the process of $1 was not found"
  started+=("${pid[$1]}")
}

start_leveret() { # name port binary
  local home=$dir/$1
  printf '%s\n' "listeners.tcp.default = 127.0.0.1:$2" "prometheus.tcp.ip = 127.0.0.1" "prometheus.tcp.port = $(($2 + 1))" \
    "management.tcp.ip = 127.0.0.1" "management.tcp.port = $(($2 + 2))" > "$home/conf"
  plugin_settings $(($2 + 4)) >> "$home/conf"
  # Releases without the HTTP queue APIs reject this key.
  if grep -aq 'leveret\.http\.tcp' "$3"; then echo "leveret.http.tcp.port = $(($2 + 3))" >> "$home/conf"; fi
  "${on_broker_cores[@]}" "$3" --data-dir "$home/data" --config "$home/conf" > "$home/out" 2>&1 &
  pid[$1]=$!
  started+=($!)
  sqs='' ready "$1"
  if [ -n "$sqs" ]; then
    "$3" --data-dir "$home/data" keys import guest "${key[@]}" > /dev/null || fail "$1 takes no access key"
    address[$1]=127.0.0.1:$(($2 + 3))
  fi
}

start_floor() { # name port
  "${on_broker_cores[@]}" "$bench" --port "$2" --serve-floor "$dir/$1/log" > "$dir/$1/out" 2>&1 &
  pid[$1]=$!
  started+=($!)
  ready "$1"
}

start_elasticmq() { # name port
  local home=$dir/$1
  echo '<project><modelVersion>4.0.0</modelVersion><groupId>leveret</groupId><artifactId>peer</artifactId><version>1</version>
    <dependencies><dependency><groupId>org.elasticmq</groupId><artifactId>elasticmq-server_2.13</artifactId><version>1.6.12</version>
    </dependency></dependencies></project>' > "$home/pom.xml"
  mvn -q -f "$home/pom.xml" dependency:copy-dependencies -DoutputDirectory=lib > "$home/out" 2>&1 || fail 'Maven did not fetch ElasticMQ'
  printf '%s\n' 'include classpath("application.conf")' "node-address { host = \"127.0.0.1\", port = $2 }" \
    "rest-sqs { bind-hostname = \"127.0.0.1\", bind-port = $2 }" 'rest-stats.enabled = false' > "$home/conf"
  java -XX:ActiveProcessorCount="$("${on_broker_cores[@]}" nproc)" -Dconfig.file="$home/conf" -cp "$home/lib/*" \
    org.elasticmq.server.Main > "$home/out" 2>&1 &
  pid[$1]=$!
  started+=($!)
  ready "$1"
  bench "$1" --publishers 32 --consumers 64 --seconds "${JVM_WARMUP:-240}" --delete > /dev/null || fail "$1 failed while it warmed up"
  # Pin the JVM only after the warm-up, because its JIT compiler gets little CPU time on few cores.
  [ -z "${BROKER_CORES:-}" ] || taskset -apc "$BROKER_CORES" "${pid[$1]}" > /dev/null
}

start_cluster() { # name port binary
  local leveret=$3 one
  [ -z "$sqs${BROKER_CORES:-}" ] || fail 'NODES=3 goes with neither SQS nor BROKER_CORES'
  leveret_start "$dir/$1" $(($2 - 1))
  pid[$1]=$(cat "$dir/$1"/*/pid)
  for one in ${pid[$1]}; do started+=("$one"); done
  ready "$1"
}

ready() { # name
  local probe=(--count 1 --purge --delete)
  [ "$protocol" != mqtt ] || probe=(--mqtt 0 --transient --rate 10 --warmup 0 --seconds 0)
  [ "$protocol" != stomp ] || probe=(--stomp --rate 10 --warmup 0 --seconds 0)
  [ "$protocol" != stream ] || probe+=(--stream)
  for _ in $(seq 120); do
    if bench "$1" --queue-prefix ready "${probe[@]}" > /dev/null; then return; fi
    sleep 0.5
  done
  fail "$1 did not become ready"
}

start_broker() { # NAME=BROKER port
  local name=${1%%=*} broker=${1#*=} port=$2
  [ "$name" != "$1" ] || fail "NAME=BROKER is wanted, not $1"
  mkdir -p "$dir/$name"
  address[$name]=127.0.0.1:$((port ${plugin:++ 4}))
  case $broker in
    rabbitmq) start_rabbitmq "$name" "$port" ;;
    mosquitto) start_mosquitto "$name" "$port" ;;
    floor) start_floor "$name" "$port" ;;
    elasticmq) start_elasticmq "$name" "$port" ;;
    *:*,*) address[$name]=${broker%,*} pid[$name]=${broker##*,} ;;
    *) if [ "${NODES:-1}" = 3 ]; then start_cluster "$name" "$port" "$broker"; else start_leveret "$name" "$port" "$broker"; fi ;;
  esac
}

field() { # json path; the path is `consumed_per_s` or `confirm_us.p99`, for example
  local json=$1 path=$2
  while [ "$path" != "${path#*.}" ]; do
    json=${json#*\"${path%%.*}\":}
    path=${path#*.}
  done
  json=${json#*\"$path\":}
  echo "${json%%[,\}]*}"
}
