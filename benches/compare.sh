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

. benches/brokers.sh

rounds=${ROUNDS:-5}
each=${SECONDS_EACH:-5}
warmup=${WARMUP:-1}
cases=${CASES:-}
peer=rabbitmq
[ -z "$sqs" ] || peer=elasticmq
[ $# -gt 0 ] || set -- $peer=$peer leveret="${LEVERET:-target/release/leveret}"

names=()
for argument; do
  start_broker "$argument" $((first_port + 50 * ${#names[@]}))
  names+=("${argument%%=*}")
done

median() { sort -g | awk '{ all[NR] = $1 } END { print NR % 2 ? all[(NR + 1) / 2] : (all[NR / 2] + all[NR / 2 + 1]) / 2 }'; }

row() { # title file
  local name first='' value
  printf '%-46s' "$1"
  for name in "${names[@]}"; do
    value=$(median < "$2.$name")
    first=${first:-$value}
    awk -v v="$value" -v f="$first" 'BEGIN { printf " | %12.2f %6s", v, (f > 0 ? sprintf("%.2f", v / f) : "-") }'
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
for name in "${names[@]}"; do printf ' | %12s %6s' "$name" ratio; done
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
for window in 1 1000; do
  measure "classic, transient, $window confirms pending" "$cost" --queue-type classic --transient --write-each --confirm $window
done
# A publisher without confirms outruns any consumer, so the only fair measure is a fixed number of messages, all consumed.
measure '16 B, automatic acks' "$cost" --size 16 --count "${COUNT:-1000000}" --queue-type classic --confirm 0 --ack-every 0
memory 'most memory, MB' VmHWM
