#!/usr/bin/env bash
# Fills one queue with 100-byte messages and prints the node's memory use. Then kills the node and measures the time to the first delivery.
#
#   benches/backlog.sh [MESSAGES [OPTION]...]
#
# Options for `leveret-bench`, such as `--queues 1000 --interleave --size-max 200`, change how the messages are published.
# The default is 100 million messages, which take 15 GB. Environment variables: LEVERET, BENCH, PORT.
set -euo pipefail
cd "$(dirname "$0")/.."

port=${PORT:-26672}
dir=$(mktemp -d)
trap 'kill -9 "$pid"; wait "$pid" 2>/dev/null || rm -rf "$dir"' EXIT

start() {
  : > "$dir/out"
  "${LEVERET:-target/release/leveret}" --data-dir "$dir/data" --listen "127.0.0.1:$port" --management off --prometheus off >> "$dir/out" 2>&1 &
  pid=$!
  until grep -q 'startup complete' "$dir/out"; do
    kill -0 "$pid" || { cat "$dir/out" >&2; exit 1; }
    sleep 0.02
  done
}

bench() { "${BENCH:-target/release/leveret-bench}" --port "$port" --pid "$pid" --queue-type quorum --size 100 "$@"; }

start
bench --publish-only --count "${1:-100000000}" --confirm 10000 "${@:2}" | tail -n 4
awk '/^Vm(HWM|RSS)/ { printf "%s %.0f MB\n", $1, $2 / 1024 }' "/proc/$pid/status"
killed=$(date +%s%N)
kill -9 "$pid"
wait "$pid" 2>/dev/null || true
start
if bench --consume-only --count 1 --json | grep -q '"consumed_per_s":[1-9]'; then
  echo "kill -9 to first delivery: $((($(date +%s%N) - killed) / 1000000)) ms"
else
  echo "nothing was delivered" >&2
  exit 1
fi
