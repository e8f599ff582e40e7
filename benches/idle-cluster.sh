#!/usr/bin/env bash
# Measures idle clusters on this host. Each argument is NODESxSETS: a number of nodes, and of broker sets per node.
# The figures are per node and second, averaged over the nodes. Packets are TCP segments with data, so they include HTTP/2 pings.
# Wake-ups are voluntary context switches. Releases without a counter of messages show 0 messages.
# Environment variables: SECONDS_EACH, SETTLE_SECONDS, LEVERET, PORT; LOGS, a directory that keeps the nodes' logs; and FOUNDERS, the
# number of nodes that form the cluster before the others join it (by default all).
set -euo pipefail
cd "$(dirname "$0")/.."
. benches/three-nodes.sh

each=${SECONDS_EACH:-20}
leveret=${LEVERET:-target/release/leveret}
port=${PORT:-26710}
dir=$(mktemp -d)
trap 'stop_nodes "$dir"; rm -rf "$dir"' EXIT

start() { # nodes sets first; starts the nodes from `first` on. Node i listens on 127.0.1.i
  local i j
  for i in $(seq "$3" "$1"); do
    mkdir -p "$dir/$i"
    {
      echo "listeners.tcp.1 = 127.0.1.$i:$port"
      echo "cluster_formation.peer_discovery_backend = classic_config"
      for j in $(seq "$1"); do echo "cluster_formation.classic_config.nodes.$j = rabbit@127.0.1.$j"; done
      echo "leveret.cluster.listener = 127.0.1.$i:$((port + 1))"
      echo "leveret.cluster.secret = bench"
      echo "leveret.http.tcp.listener = none"
      echo "leveret.cluster.sets_per_node = $2"
      echo "management.tcp.ip = 127.0.1.$i"
      echo "management.tcp.port = $((port + 2))"
    } > "$dir/$i/conf"
    RABBITMQ_DIST_PORT=$((port + 1)) RABBITMQ_NODENAME=rabbit@127.0.1.$i \
      "$leveret" --config "$dir/$i/conf" --data-dir "$dir/$i/data" --prometheus "127.0.1.$i:$((port + 3))" > "$dir/$i/out" 2>&1 &
    echo $! > "$dir/$i/pid"
  done
}

metric() { # nodes name; the sum over all nodes
  { curl -s --max-time 2 "127.0.1.[1-$1]:$((port + 3))/metrics" || true; } |
    awk -v name="$2" '$1 ~ "^" name "([{]|$)" { sum += $2 } END { print sum + 0 }'
}
wait_for_leaders() { # nodes sets; waits until the topology and that many broker sets have a leader
  local deadline=$((SECONDS + 120))
  until [ "$(metric "$1" leveret_set_leading)" -gt "$2" ]; do
    [ $SECONDS -lt $deadline ] || { echo "fewer than $2 broker sets have a leader" >&2; return; }
    sleep 2
  done
}
each_process() { local pid; for pid in $(cat "$dir"/*/pid); do eval "cat /proc/$pid/$1"; done; }
cpu_ms() { each_process 'task/*/schedstat' | awk '{ sum += $1 } END { printf "%d", sum / 1e6 }'; }
wake_ups() { each_process 'task/*/status' | awk '/^voluntary_ctxt/ { sum += $2 } END { print sum }'; }
resident_mb() { each_process status | awk '/^VmRSS/ { sum += $2 } END { print int(sum / 1024) }'; }
packets() {
  ss -Htin "( sport = :$((port + 1)) or dport = :$((port + 1)) )" |
    awk 'match($0, /data_segs_out:[0-9]+/) { sum += substr($0, RSTART + 14, RLENGTH - 14) } END { print sum + 0 }'
}

[ $# -gt 0 ] || set -- 3x1 3x4 3x16 10x1 50x1
printf '%6s %6s %10s %10s %10s %10s %12s\n' nodes sets messages packets wake-ups 'CPU ms' 'resident MB'
for shape in "$@"; do
  nodes=${shape%x*} sets=$((${shape%x*} * ${shape#*x}))
  founders=$((${FOUNDERS:-nodes} < nodes ? ${FOUNDERS:-nodes} : nodes))
  start "$founders" "${shape#*x}" 1
  wait_for_leaders "$founders" "$founders"
  start "$nodes" "${shape#*x}" $((founders + 1))
  wait_for_leaders "$nodes" "$sets"
  sleep "${SETTLE_SECONDS:-15}"
  # The scrapes are outside the period in which the other figures are measured.
  messages=$(metric "$nodes" leveret_cluster_messages_sent_total) scraped=$EPOCHREALTIME
  before="$(packets) $(wake_ups) $(cpu_ms) $EPOCHREALTIME"
  sleep "$each"
  after="$(packets) $(wake_ups) $(cpu_ms) $EPOCHREALTIME"
  messages=$(($(metric "$nodes" leveret_cluster_messages_sent_total) - messages))
  echo "$before $after $messages $scraped $EPOCHREALTIME $(resident_mb)" | awk -v nodes="$nodes" -v sets="$sets" '{
    per = nodes * ($8 - $4)
    printf "%6d %6d %10.1f %10.1f %10.1f %10.1f %12d\n", nodes, sets, $9 / nodes / ($11 - $10),
      ($5 - $1) / per, ($6 - $2) / per, ($7 - $3) / per, $12 / nodes
  }'
  if [ -n "${LOGS:-}" ]; then
    mkdir -p "$LOGS"
    for i in $(seq "$nodes"); do cp "$dir/$i/out" "$LOGS/$shape-$i.log"; done
  fi
  stop_nodes "$dir"
  rm -rf "${dir:?}"/*
done
