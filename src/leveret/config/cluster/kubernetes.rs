//! Peer discovery in a Kubernetes StatefulSet.
//!
//! The pods of a StatefulSet have the host names `NAME-ORDINAL.SERVICE…`, so a node derives its peers from its own name and the target
//! cluster size. As in RabbitMQ 4.1, the Kubernetes API is not used.
//!
//! RabbitMQ lets the pod with the lowest ordinal form a cluster alone, which splits the cluster if that pod loses its volume. Here the
//! derived peers work like a configured node list: they form a cluster only when all of them have responded and none has one.

use super::host;

/// The number of pods beyond the target size that a new node asks for an existing cluster.
const EXTRA_PODS: u64 = 2;

/// The `cluster_formation.k8s.*` settings.
#[derive(Debug, Default)]
pub(super) struct KubernetesDraft {
    /// The lowest ordinal of the StatefulSet.
    pub(super) ordinal_start: u64,
    /// The name of the node that the others join.
    pub(super) seed_node: Option<String>,
}

/// The hosts that a new node contacts.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PeerHosts {
    /// If the node is among these, it may form a cluster with them. Otherwise it only joins one of them.
    pub(super) peers: Vec<String>,
    /// Pods that exist only if the StatefulSet has outgrown the configured size.
    pub(super) extra: Vec<String>,
}

/// A pod's host name, split at its ordinal.
struct PodHost<'a> {
    stateful_set: &'a str,
    ordinal: u64,
    /// Empty, or the rest of the name from its first dot.
    domain: &'a str,
}

impl<'a> PodHost<'a> {
    fn parse(host: &'a str) -> Option<Self> {
        let (pod, domain) = host.split_at(host.find('.').unwrap_or(host.len()));
        let (stateful_set, digits) = pod.rsplit_once('-')?;
        let ordinal: u32 = digits.parse().ok()?;
        (ordinal.to_string() == digits).then_some(Self {
            stateful_set,
            ordinal: ordinal.into(),
            domain,
        })
    }

    fn sibling(&self, ordinal: u64) -> String {
        format!("{}-{ordinal}{}", self.stateful_set, self.domain)
    }
}

impl KubernetesDraft {
    /// Returns the hosts that the node `node_name` contacts, or the reason why it has no way to find its cluster.
    pub(super) fn peer_hosts(
        &self,
        node_name: &str,
        size: Option<u64>,
    ) -> Result<PeerHosts, String> {
        let own = host(node_name).unwrap_or_default();
        let seed = self.seed_node.as_deref().and_then(|node| host(node).ok());
        let only = |peers| PeerHosts {
            peers,
            extra: Vec::new(),
        };
        let Some(pod) = PodHost::parse(own) else {
            return seed.map(|seed| only(vec![seed.to_owned()])).ok_or_else(|| {
                format!(
                    "Kubernetes peer discovery needs the node name of a StatefulSet's pod, such as rabbit@NAME-0.SERVICE, but this \
                     node is {node_name}. Set RABBITMQ_NODENAME, or set cluster_formation.peer_discovery_backend to classic_config or dns"
                )
            });
        };
        let start = self.ordinal_start;
        if pod.ordinal < start {
            return Err(format!(
                "cluster_formation.k8s.ordinal_start is {start}, but this pod has the ordinal {}. Set it to the StatefulSet's \
                 spec.ordinals.start",
                pod.ordinal
            ));
        }
        let end = start + size.unwrap_or(0);
        let mut pods: Vec<String> = (start..end).map(|ordinal| pod.sibling(ordinal)).collect();
        let seed = seed.map_or_else(|| pod.sibling(start), str::to_owned);
        if pods.contains(&seed) {
            let extra = (end..end + EXTRA_PODS).map(|ordinal| pod.sibling(ordinal));
            return Ok(PeerHosts {
                peers: pods,
                extra: extra.filter(|host| host != own).collect(),
            });
        }
        if seed == own {
            return Err(
                "Kubernetes peer discovery needs the number of pods, or a pod that lost its volume could form a second cluster. Set \
                 cluster_formation.target_cluster_size_hint to the StatefulSet's number of replicas"
                    .to_owned(),
            );
        }
        pods.retain(|host| host != own);
        pods.push(seed);
        Ok(only(pods))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the peers and the extra pods as `peer peer / extra extra`.
    fn hosts(
        own: &str,
        size: Option<u64>,
        start: u64,
        seed: Option<&str>,
    ) -> Result<String, String> {
        let draft = KubernetesDraft {
            ordinal_start: start,
            seed_node: seed.map(|host| format!("rabbit@{host}")),
        };
        let found = draft.peer_hosts(&format!("rabbit@{own}"), size)?;
        Ok(format!(
            "{} / {}",
            found.peers.join(" "),
            found.extra.join(" ")
        ))
    }

    #[test]
    fn peers_are_the_pods_below_the_target_size() {
        let cases = [
            (
                "a-7-1.b-2.c",
                Some(2),
                0,
                None,
                "a-7-0.b-2.c a-7-1.b-2.c / a-7-2.b-2.c a-7-3.b-2.c",
            ),
            ("a-0", Some(1), 0, None, "a-0 / a-1 a-2"),
            ("a-6", Some(3), 5, None, "a-5 a-6 a-7 / a-8 a-9"),
            ("a-0", Some(3), 0, Some("a-2"), "a-0 a-1 a-2 / a-3 a-4"),
        ];
        for (own, size, start, seed, expected) in cases {
            assert_eq!(hosts(own, size, start, seed).unwrap(), expected);
        }
    }

    #[test]
    fn node_that_may_only_join_is_not_among_its_peers() {
        let cases = [
            ("a-3", Some(3), None, "a-0 a-1 a-2 / a-4"),
            ("a-1", None, None, "a-0 / "),
            ("a-0", Some(2), Some("b-0"), "a-1 b-0 / "),
            ("plain", None, Some("seed"), "seed / "),
        ];
        for (own, size, seed, expected) in cases {
            assert_eq!(hosts(own, size, 0, seed).unwrap(), expected);
        }
    }

    #[test]
    fn unusable_settings_name_the_key_to_change() {
        let cases = [
            ("a-0", None, 0, "target_cluster_size_hint"),
            ("a-0", Some(0), 0, "target_cluster_size_hint"),
            ("a-0", Some(3), 1, "ordinal_start"),
            ("plain.a-0", Some(3), 0, "classic_config or dns"),
            ("a-7d9f-01234", Some(3), 0, "classic_config or dns"),
        ];
        for (own, size, start, expected) in cases {
            let reason = hosts(own, size, start, None).unwrap_err();
            assert!(reason.contains(expected), "{own}: {reason}");
        }
    }
}
