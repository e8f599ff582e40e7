#!/usr/bin/env bash
# Measures the disk space, reads and memory that backlogs cost. Each case starts each broker with default settings and no data.
#
#   benches/store.sh [NAME=BROKER]...       default: rabbitmq=rabbitmq leveret=target/release/leveret
#
# BROKER is the path of a Leveret binary, or `rabbitmq`. Environment variables: BENCH, PORT, CASES (a pattern that selects cases by title),
# and SCALE (a factor for the number of messages in the cases that measure memory).
set -euo pipefail
cd "$(dirname "$0")/.."

. benches/brokers.sh

[ $# -gt 0 ] || set -- rabbitmq=rabbitmq leveret="${LEVERET:-target/release/leveret}"
brokers=("$@")
scale=${SCALE:-1}
varied=(--size 20 --size-max 120)

load() { bench "$name" --queue-type quorum "$@" > "$dir/report" || fail "$name failed: $(tail -1 "$dir/progress")"; }
fill() { load --publish-only --confirm 10000 "$@"; }
process_figure() { awk -v key="$2:" '$1 == key { print $2 }' "/proc/${pid[$name]}/$1"; }
memory() { echo "$(($(process_figure status VmRSS) / 1024)) MiB, at most $(($(process_figure status VmHWM) / 1024))"; }
disk_after_30_s() { sleep 30 && echo "$(du -sBM --apparent-size --exclude reserve "$dir/$name" | cut -dM -f1) MiB"; }

unread_messages() {
  local written
  for _ in $(seq 48); do
    fill --queue-prefix unread --count 1
    load --count 30000
  done
  written=$(process_figure io write_bytes)
  echo "$(disk_after_30_s); $((written * 100 / (48 * 30000 * 1024))) bytes written per 100 published"
}

mixed_backlogs() {
  for _ in $(seq 30); do
    fill --queue-prefix large --random --size 1000000 --count 10
    fill --queue-prefix small --random --size 100 --count 5000
    load --count 60000
  done
  disk_after_30_s
}

long_backlog() {
  fill --random --count 1000000
  sleep 100
  echo "$(($(process_figure io write_bytes) * 100 / (1000000 * 1024))) bytes per 100 published"
}

purged_backlog() {
  for _ in $(seq 13); do
    fill --queue-prefix kept --random --count 1000
    fill --count 80000
  done
  load --purge --count 1
  disk_after_30_s
}

interleaved_queues() {
  local before
  fill --queues 200 --interleave --count 300000
  before=$(process_figure io rchar)
  load --consume-only --queues 50 --consumers 50 --count 75000
  echo "$((($(process_figure io rchar) - before) / 1000000)) MB"
}

many_queues() {
  fill "${varied[@]}" --queues 1000 --interleave --count $((scale * 5000000))
  memory
}

requeued_messages() {
  fill "${varied[@]}" --count $((scale * 1000000))
  load --consume-only --requeue --prefetch 0 --count $((scale * 1000000))
  sleep 10
  memory
}

delayed_messages() {
  fill "${varied[@]}" --delay 3600000 --count $((scale * 1000000))
  echo "$(memory); $(field "$(< "$dir/report")" broker_cpu_us_per_message) us each"
}

longest_confirm() { # options of a load that runs meanwhile
  local json
  bench "$name" --queue-type quorum --queue-prefix other --rate 1000 --warmup 0 --seconds 8 > "$dir/other" &
  sleep 1
  load "$@"
  wait $!
  json=$(< "$dir/other")
  echo $(($(field "$json" confirm_us.max) / 1000))
}

purge_pause() {
  fill "${varied[@]}" --count 5000000
  echo "control $(longest_confirm --publish-only --count 1) ms, purge $(longest_confirm --purge --publish-only --count 1) ms"
}

requeue_pause() {
  fill "${varied[@]}" --count 1000000
  echo "$(longest_confirm --consume-only --requeue --prefetch 0 --count 1000000) ms"
}

# The second half shows the cost of a further message, without the newest files, whose size is constant.
gzip_stream() {
  local sizes=()
  for _ in 1 2; do
    load --stream --publish-only --gzip --confirm 20 --count 20000
    sleep 100
    sizes+=("$(du -sb --exclude reserve "$dir/$name" | cut -f1)")
  done
  load --stream --consume-only --count 20000000
  echo "$((sizes[1] / 20000000)) bytes each, $(((sizes[1] - sizes[0]) / 10000000)) in the second half;" \
    "$(field "$(< "$dir/report")" broker_cpu_us_per_message) us each to replay"
}

measure() { # title function
  local broker
  [[ $1 =~ ${CASES:-} ]] || return 0
  echo "$1"
  for broker in "${brokers[@]}"; do
    name=${broker%%=*}
    start_broker "$broker" "$first_port"
    printf '  %-12s' "$name"
    "$2"
    stop_brokers
    rm -rf "${dir:?}/$name"
  done
}

measure 'Disk: 48 unread messages beside a busy queue' unread_messages
measure 'Disk: 315 MB in large and small backlogs' mixed_backlogs
measure 'Writes: a backlog of 1 GB' long_backlog
measure 'Disk: 13 MB are left after a purge' purged_backlog
measure 'Reads: 77 MB from 50 of 200 interleaved queues' interleaved_queues
measure "Memory: $((scale * 5)) million messages in 1,000 queues" many_queues
measure "Memory: $scale million requeued messages" requeued_messages
measure "Memory: $scale million delayed messages" delayed_messages
measure 'Longest confirm of another queue: 5 million messages are purged' purge_pause
measure 'Longest confirm of another queue: 1 million messages are leased and requeued' requeue_pause
protocol=stream plugin=stream measure 'Stream: 20 million log lines in gzip batches' gzip_stream
