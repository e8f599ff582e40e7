apiVersion: v1
kind: ConfigMap
metadata:
  name: leveret
data:
  20-cluster.conf: |
    cluster_name = leveret
    cluster_formation.peer_discovery_backend = classic_config
    cluster_formation.classic_config.nodes.1 = rabbit@leveret-0.leveret-nodes
    cluster_formation.classic_config.nodes.2 = rabbit@leveret-1.leveret-nodes
    cluster_formation.classic_config.nodes.3 = rabbit@leveret-2.leveret-nodes
    # The watermark is relative to the container's memory limit, not to the host's memory.
    vm_memory_high_watermark.relative = 0.6
    disk_free_limit.absolute = 1GB
