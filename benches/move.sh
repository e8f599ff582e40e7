#!/usr/bin/env bash
# Moves a queue with a backlog between two broker sets of three nodes, while a publisher and a consumer use it.
# The highest confirm latency is the longest pause. A second round makes no move, for comparison.
#
#   benches/move.sh [MEGABYTES [SECONDS [OPTION]...]]
#
# Options for `leveret-bench`, such as `--message-ids --arg x-deduplication=3600000`, change the queue and its messages.
# The default is a backlog of 10 MB and rounds of 10 seconds. A round must outlast the move. Environment variables: LEVERET, BENCH, PORT.
set -euo pipefail
cd "$(dirname "$0")/.."
source benches/three-nodes.sh

leveret=${LEVERET:-target/release/leveret}
port=${PORT:-26672}
options=(--queue-type quorum --size 1000 --random "${@:3}")
dir=$(mktemp -d)
trap 'stop_nodes "$dir"; rm -rf "$dir"' EXIT

ready() { timeout 60 sh -c 'until grep -qs "startup complete" "$0"; do sleep 0.1; done' "$dir/$(($2 - port))/out"; }
cluster() { "$leveret" cluster --config "$dir/1/conf" --node "127.0.0.11:$((port + 10))" "$@"; }
bench() { "${BENCH:-target/release/leveret-bench}" --port $((port + 1)) "${options[@]}" "$@"; }
# The consumer holds its first messages, so that the backlog keeps its size.
load() { bench --rate 2000 --prefetch 100 --requeue --seconds "$1"; }

leveret_nodes "$dir" "$port" "leveret.cluster.balance = off"
bench --publish-only --count 1 > /dev/null
# A new cluster creates its further broker sets after the start.
for _ in $(seq 60); do cluster move bench-0 2 &> /dev/null && break || sleep 1; done
bench --publish-only --count $((${1:-10} * 1000)) > /dev/null

load "${2:-10}" > "$dir/report" &
client=$!
sleep 2
SECONDS=0
until [[ ${answer:-} == *"is now in"* ]]; do answer=$(cluster move bench-0 1); done
kill -0 "$client" 2> /dev/null || { echo "the load ended before the move; give it more seconds" >&2; exit 1; }
echo "With a move, which took $SECONDS s:"
wait "$client"
cat "$dir/report"
echo "Without a move:"
load "${2:-10}"
