# Source this file to run three Leveret nodes on this host.
# `leveret_nodes DIR PORT [LINE...]` starts them. Node i listens on PORT+i, and its process ID is in DIR/i/pid. Each LINE is added to
# every node's configuration. The caller must define `ready NAME PORT`, which waits until a node is ready.

leveret_nodes() {
  local i
  leveret_start "$@"
  for i in 1 2 3; do ready "leveret $i" $(($2 + i)); done
}

leveret_start() { # like leveret_nodes, but does not wait
  local nodes_dir=$1 port=$2 i j
  shift 2
  for i in 1 2 3; do
    mkdir -p "$nodes_dir/$i"
    {
      echo "listeners.tcp.1 = 127.0.0.1:$((port + i))"
      echo "cluster_formation.peer_discovery_backend = classic_config"
      for j in 1 2 3; do echo "cluster_formation.classic_config.nodes.$j = rabbit@127.0.0.1$j"; done
      echo "leveret.cluster.listener = 127.0.0.1$i:$((port + 10))"
      echo "leveret.cluster.secret = bench"
      echo "management.tcp.ip = 127.0.0.1"
      echo "management.tcp.port = $((port + 30 + i))"
      [ $# = 0 ] || printf '%s\n' "$@"
    } > "$nodes_dir/$i/conf"
    RABBITMQ_DIST_PORT=$((port + 10)) RABBITMQ_NODENAME=rabbit@127.0.0.1$i \
      "$leveret" --config "$nodes_dir/$i/conf" --data-dir "$nodes_dir/$i/data" --prometheus 127.0.0.1:$((port + 20 + i)) \
      > "$nodes_dir/$i/out" 2>&1 &
    echo $! > "$nodes_dir/$i/pid"
  done
}

stop_nodes() { # dir
  local pid
  for pid in $(cat "$1"/*/pid 2>/dev/null); do kill "$pid" 2>/dev/null || true; done
  for pid in $(cat "$1"/*/pid 2>/dev/null); do
    for _ in $(seq 50); do kill -0 "$pid" 2>/dev/null || break; sleep 0.2; done
    kill -9 "$pid" 2>/dev/null || true
  done
}
