#!/usr/bin/env bash
# Runs a mixed load on three nodes with default settings, and prints each node's memory and disk space every minute. Both should stay flat.
#
#   benches/soak.sh [MINUTES]       default: 30
#
# Environment variables: LEVERET, BENCH, PORT.
set -euo pipefail
cd "$(dirname "$0")/.."

. benches/brokers.sh

minutes=${1:-30}
NODES=3 start_broker "leveret=${LEVERET:-target/release/leveret}" "$first_port"

loads=()
load() { # name options...; the loads connect to the nodes in turn
  "$bench" --port $((first_port + ${#loads[@]} % 3)) --queue-prefix "$1" --random --seconds $((minutes * 60)) --json "${@:2}" \
    > "$dir/$1.json" 2> "$dir/$1.progress" &
  loads+=($!)
  started+=($!)
}

load busy --rate 600 --size 100 --size-max 8000 --verify
load large --rate 3 --size 500000 --ack-every 1
load unread --rate 1 --publish-only
load limited --rate 200 --size 100 --size-max 2000 --publish-only --queues 50 --interleave --arg x-max-length=500
load expiring --rate 100 --publish-only --arg x-message-ttl=120000
load delayed --rate 100 --size 100 --size-max 2000 --delay 60000
load stream --rate 100 --size 4000 --publish-only --queue-type stream --arg x-max-length-bytes=50000000

echo 'minute  memory of each node (MiB)  disk of each node (MiB)'
for minute in $(seq "$minutes"); do
  sleep 60
  memory=$(for one in ${pid[leveret]}; do awk '/^VmRSS/ { printf "%d ", $2 / 1024 }' "/proc/$one/status"; done)
  # `du` fails if a file is deleted while it runs.
  disk=$(du -sm --exclude reserve "$dir"/leveret/*/data 2>/dev/null | cut -f1 | xargs || true)
  printf '%6d  %-25s  %s\n' "$minute" "$memory" "$disk"
done
for one in "${loads[@]}"; do wait "$one" || fail 'a load failed'; done
