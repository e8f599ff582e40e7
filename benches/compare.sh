#!/usr/bin/env bash
# Runs the same workloads against several brokers in turn, and prints the medians and their ratios to the first broker.
#
#   benches/compare.sh [NAME=BROKER]...       default: rabbitmq=rabbitmq leveret=target/release/leveret
#
# BROKER is the path of a Leveret binary, or `rabbitmq` for the installed RabbitMQ. The script starts these on separate ports.
# BROKER can be `floor`, a server that makes only the unavoidable system calls (leveret-bench/src/floor.rs). It has one queue.
# BROKER can also be HOST:PORT,PID of a broker that already runs on this host, such as LavinMQ.
#
# Environment variables: ROUNDS, SECONDS_EACH, WARMUP, BENCH, PORT, CASES (a pattern that selects workloads by title), KEEP=1.
# NODES=3 starts each Leveret binary as a cluster, and sums the CPU and memory of its nodes.
# BROKER_CORES and BENCH_CORES pin the started brokers and the load generator to cores, in the format of `taskset -c`.
# SQS=1 measures the Amazon SQS API instead of AMQP. BROKER can then be `elasticmq`, which is fetched with Maven and warmed up for
# JVM_WARMUP seconds.
# PROTOCOL=amqp10, stream, mqtt or stomp measures that protocol. With MQTT, BROKER can be `mosquitto` (the program in MOSQUITTO).
set -euo pipefail
cd "$(dirname "$0")/.."

. benches/three-nodes.sh
ulimit -n "$(ulimit -Hn)"

rounds=${ROUNDS:-5}
each=${SECONDS_EACH:-5}
warmup=${WARMUP:-1}
bench=${BENCH:-target/release/leveret-bench}
first_port=${PORT:-26672}
cases=${CASES:-}
sqs=${SQS:-}
protocol=${PROTOCOL:-}
# AMQP 1.0 needs no plugin.
plugin=${protocol#amqp10}
key=(AKIDbench secret-of-the-benchmark)
on_broker_cores=(${BROKER_CORES:+taskset -c "$BROKER_CORES"})
on_bench_cores=(${BENCH_CORES:+taskset -c "$BENCH_CORES"})
peer=rabbitmq
[ -z "$sqs" ] || peer=elasticmq
[ $# -gt 0 ] || set -- $peer=$peer leveret="${LEVERET:-target/release/leveret}"

dir=$(mktemp -d)
names=()
declare -A address pid
started=()

finish() {
  local one
  for one in "${started[@]}"; do kill "$one" 2>/dev/null || true; done
  for one in "${started[@]}"; do
    for _ in $(seq 50); do kill -0 "$one" 2>/dev/null || break; sleep 0.2; done
    kill -9 "$one" 2>/dev/null || true
  done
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

for argument; do
  name=${argument%%=*} broker=${argument#*=}
  [ "$name" != "$argument" ] || fail "NAME=BROKER is wanted, not $argument"
  port=$((first_port + 50 * ${#names[@]}))
  names+=("$name")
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
done

field() { # json path; the path is `consumed_per_s` or `confirm_us.p99`, for example
  local json=$1 path=$2
  while [ "$path" != "${path#*.}" ]; do
    json=${json#*\"${path%%.*}\":}
    path=${path#*.}
  done
  json=${json#*\"$path\":}
  echo "${json%%[,\}]*}"
}

median() { sort -g | awk '{ all[NR] = $1 } END { print NR % 2 ? all[(NR + 1) / 2] : (all[NR / 2] + all[NR / 2 + 1]) / 2 }'; }

row() { # title file
  local name first='' value
  printf '%-46s' "$1"
  for name in "${names[@]}"; do
    value=$(median < "$2.$name")
    first=${first:-$value}
    awk -v v="$value" -v f="$first" 'BEGIN { printf " %12.2f %6s", v, (f > 0 ? sprintf("%.2f", v / f) : "-") }'
  done
  echo
}

# Brokers take turns within each round, so that background load on the host affects them equally.
measure() { # title "FIELD=its title;..." bench options...
  local title=$1 fields=$2 round name json wanted fresh=(--purge)
  shift 2
  [[ $title =~ $cases ]] || return 0
  for round in $(seq "$rounds"); do
    for name in "${names[@]}"; do
      if [ -n "${backlog:-}" ]; then
        bench "$name" --purge --publish-only --count "$backlog" "${fill[@]}" --queue-prefix "c$round-" > /dev/null
        fresh=(--consume-only --count "$backlog")
      fi
      json=$(bench "$name" "${fresh[@]}" --delete --warmup "$warmup" --seconds "$each" --queue-prefix "c$round-" "$@") \
        || fail "$title: $name failed: $(tail -1 "$dir/progress")"
      while IFS='=' read -r -d ';' wanted _; do field "$json" "$wanted" >> "$dir/$title.$wanted.$name"; done <<< "$fields;"
    done
  done
  while IFS='=' read -r -d ';' wanted what; do row "$title: $what" "$dir/$title.$wanted"; done <<< "$fields;"
}

memory() { # title, line of /proc/PID/status
  local name one
  for name in "${names[@]}"; do
    for one in ${pid[$name]}; do grep "^$2" "/proc/$one/status"; done | awk '{ kib += $2 } END { print kib / 1024 }' > "$dir/memory.$name"
  done
  row "$1" "$dir/memory"
}

printf '%-46s' "medians of $rounds"
for name in "${names[@]}"; do printf ' %12s %6s' "$name" ratio; done
echo
cost='consumed_per_s=consumed/s;broker_cpu_us_per_message=CPU us'
stolen='stolen_ms_per_s=stolen ms/s'
# The options that publish a backlog.
fill=(--queue-type quorum)
if [ -n "$sqs" ]; then
  for size in 1024 100; do
    for senders in 8 32 128; do
      measure "$size B, $((3 * senders)) connections" "$cost;$stolen" --size $size --publishers $senders --consumers $((2 * senders))
    done
  done
  exit
fi
if [ "$protocol" = mqtt ]; then
  idle=${IDLE:-10000}
  rounds=1 measure "$idle clean sessions" 'broker_grew_mb=MB more;idle_opened_s=seconds' --mqtt 0 --transient --idle "$idle" --rate 1
  measure 'QoS 1, 100 to 100' "published_per_s=published/s;$cost" \
    --mqtt 1 --publishers 100 --consumers 100 --queues 100 --confirm 10 --size 100
  measure 'QoS 0, 1 to 1,000' "$cost;consume_us.p99=delivery p99 us" --mqtt 0 --transient --consumers 1000 --rate 20 --size 100
  exit
elif [ "$protocol" = stomp ]; then
  for window in 1 1000; do
    measure "STOMP, $window receipts pending" "published_per_s=published/s;$cost" --stomp --queue-type quorum --confirm $window
  done
  exit
elif [ "$protocol" = amqp10 ]; then
  measure 'AMQP 1.0, 1 KiB' "published_per_s=published/s;$cost" --amqp10 --queue-type quorum
  measure 'AMQP 0-9-1, 1 KiB' "published_per_s=published/s;$cost" --queue-type quorum
  exit
elif [ "$protocol" = stream ]; then
  fill=(--stream --size 100 --confirm 10000)
  measure 'stream, 100 B' "published_per_s=published/s;$cost" "${fill[@]}"
  backlog=${COUNT:-10000000} measure 'stream, replay' "$cost;broker_grew_mb=MB more" "${fill[@]}"
  exit
fi
memory 'idle: MB' VmRSS
# Measure memory growth once and first, because later runs would reuse freed memory.
rounds=1 measure '1,000 durable queues' 'broker_grew_mb=MB more' --queues 1000 --rate 1
rounds=1 measure '1,000 idle connections' 'broker_grew_mb=MB more' --idle 1000 --rate 1
both="published_per_s=published/s;$cost"
durable=(--queue-type quorum --confirm 1000 --ack-every 100 --prefetch 1000)
measure '1 KiB' "$both" --size 1024 "${durable[@]}"
measure '1 KiB, a write each' "$both" --size 1024 --write-each "${durable[@]}"
measure '16 B' "$both" --size 16 "${durable[@]}"
measure '1 KiB, 10 queues' "$both" --size 1024 --queues 10 --publishers 10 --consumers 10 "${durable[@]}"
measure '1 KiB, publish only' 'published_per_s=published/s;broker_cpu_us_per_message=CPU us' --size 1024 --publish-only "${durable[@]}"
backlog=20000 measure '1 KiB, prefetch 1' "$cost" --queue-type quorum --ack-every 1 --prefetch 1
everyday=(--queue-type quorum --write-each --ack-every 1)
switches="$cost;broker_kernel_us_per_message=kernel us;broker_context_switches_per_message=switches"
measure 'everyday, 1 waiting publisher' "$switches" "${everyday[@]}" --confirm 1 --prefetch 10
measure 'everyday, 100 waiting publishers' "$switches" "${everyday[@]}" --confirm 1 --publishers 100 --consumers 10 --prefetch 10
measure 'everyday, 50 workers' "published_per_s=published/s;$switches" "${everyday[@]}" --confirm 100 --consumers 50 --prefetch 1
measure 'everyday, transactions of 10' "$switches" "${everyday[@]}" --tx 10 --prefetch 100
backlog=10000 measure 'everyday, basic.get' "$switches" "${everyday[@]}" --get
measure 'everyday, 256 KiB' "$switches" "${everyday[@]}" --size 262144 --confirm 16 --prefetch 16
measure 'everyday, pipelined' "$switches" --queue-type quorum --write-each
for rate in 1000 10000; do
  measure "everyday, $rate a second" "confirm_us.p50=confirm p50 us;consume_us.p50=delivery p50 us;consume_us.p99=delivery p99 us;$stolen;$switches" \
    --size 1024 --write-each --rate "$rate" --queue-type quorum --confirm 1000 --ack-every 1 --prefetch 1000
done
# A publisher without confirms outruns any consumer, so the only fair measure is a fixed number of messages, all consumed.
measure '16 B, automatic acks' "$cost" --size 16 --count "${COUNT:-1000000}" --queue-type classic --confirm 0 --ack-every 0
memory 'most memory, MB' VmHWM
