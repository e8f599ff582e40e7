//! Clustering configuration: peers, the inter-node listener, the shared secret and TLS.
//!
//! RabbitMQ's keys are used where they exist (`cluster_formation.*`, node names `rabbit@host`). The listener, the secret and TLS have
//! Leveret keys. A node listens for peers only if it has a secret.

mod kubernetes;
pub(super) mod security;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use leveret_topology::{NodeProfile, NodeRole, SetRecord};

use super::ANY;
use super::keys::{ConfigKey, assign, ignored, set, switch};
use super::value::{self, Expected};
use kubernetes::KubernetesDraft;

/// A node's clustering options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The inter-node listener. With `None`, a node that has a secret listens on the default port.
    pub listener: Option<SocketAddr>,
    /// The `host:port` advertised to peers. Default: the listener's address if it is specific, and otherwise the host in the node name.
    pub address: Option<String>,
    /// Addresses, `host:port`, of the nodes to form a cluster with.
    pub peers: Vec<String>,
    /// A DNS name that resolves to the addresses of all nodes.
    pub dns: Option<String>,
    /// With Kubernetes peer discovery, the addresses of the pods that follow `peers`. They exist if the configured size is out of date.
    pub extra_pods: Option<Vec<String>>,
    /// The reason why the configured peer discovery cannot work. A node that is not yet a member of a cluster then refuses to start.
    pub discovery_error: Option<String>,
    /// The `host:port` of a member of an existing cluster. If set, this node never forms a new cluster.
    pub join: Option<String>,
    /// The cluster's shared secret.
    pub secret: String,
    /// The previous shared secret, to decrypt data that was encrypted with it.
    pub former_secret: String,
    /// CA certificate, certificate and key files for mutual TLS between nodes; all or none.
    pub tls: [Option<PathBuf>; 3],
    /// Interval between Raft heartbeats, in milliseconds. Default 100.
    pub heartbeat_ms: u64,
    /// Broker sets per node. The controller creates missing sets for this number. Default 1.
    pub sets_per_node: usize,
    /// While this is true and `sets_per_node` is 1, a new cluster derives the number from its nodes' cores. Default true.
    pub sets_follow_cores: bool,
    /// Replicas of each broker set: 3, 5 or 7. A new value takes effect when all nodes have it. Default 3.
    pub replicas: usize,
    /// Whether this node holds replicas. Default storage.
    pub role: NodeRole,
    /// A second secret that the node accepts, or empty.
    pub accepted_secret: String,
    /// `prevent_startup_if_node_was_reset`
    pub refuses_lost_data: bool,
    /// `tls.mode = accept`
    pub has_optional_certificates: bool,
    /// `feature_level = hold`, which keeps the cluster open to nodes of the previous release.
    pub holds_feature_level: bool,
    /// The listener of a node that has a secret, but neither configured peers nor a configured listener.
    pub default_listener: Option<DefaultPeerListener>,
    /// `quorum` and `main_zone`
    pub zones: leveret_topology::ZoneSettings,
    /// `queue_leader_locator = client-local`
    pub is_client_local: bool,
}

/// The inter-node listener that lets another node join with `join_cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefaultPeerListener {
    /// The address to bind.
    pub listener: std::net::SocketAddr,
    /// The `host:port` that the node advertises.
    pub address: String,
    /// The shared secret, which may come from the cookie file.
    pub secret: String,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            listener: None,
            address: None,
            peers: Vec::new(),
            dns: None,
            extra_pods: None,
            discovery_error: None,
            join: None,
            secret: String::new(),
            former_secret: String::new(),
            tls: [None, None, None],
            heartbeat_ms: 100,
            sets_per_node: 1,
            sets_follow_cores: true,
            replicas: SetRecord::REPLICAS,
            role: NodeRole::Storage,
            accepted_secret: String::new(),
            refuses_lost_data: false,
            has_optional_certificates: false,
            holds_feature_level: false,
            default_listener: None,
            zones: leveret_topology::ZoneSettings::default(),
            is_client_local: false,
        }
    }
}

/// Each broker set costs every member a heartbeat and a separate log.
const SETS_PER_NODE_MAX: u64 = 64;
/// Characters of `node_tags.zone` that identify the zone.
const ZONE_LENGTH_MAX: usize = 255;

pub(super) const UNSUPPORTED_DISCOVERY: &str =
    "only classic_config, DNS and Kubernetes peer discovery are supported";
const SECRET_EXPECTED: &str = "a secret that all nodes share (or RABBITMQ_ERLANG_COOKIE, or ~/.erlang.cookie), to talk to peers";

/// The way in which a new node finds its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DiscoveryBackend {
    #[default]
    NodeList,
    Dns,
    Kubernetes,
}

/// The clustering keys.
pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "cluster_formation.peer_discovery_backend",
        "classic_config, dns or k8s",
        "classic_config",
        "peer discovery mechanism",
        |d, _, v| {
            d.cluster.backend = match v.trim_start_matches("rabbit_peer_discovery_") {
                "classic_config" | "classic" | "config" | "local" => DiscoveryBackend::NodeList,
                "dns" => DiscoveryBackend::Dns,
                "k8s" | "kubernetes" => DiscoveryBackend::Kubernetes,
                _ => {
                    let expected = "classic_config (a list of nodes), dns (one name for all nodes) or k8s (the pods of a StatefulSet); \
                                    other backends are not supported";
                    return Err(expected.to_owned());
                }
            };
            Ok(None)
        },
    ),
    set(
        "cluster_formation.classic_config.nodes.$n",
        "node name",
        "",
        "a node of the cluster",
        |d, name, v| {
            let host = host(v)?;
            if host.contains(':') && host.parse::<IpAddr>().is_err() {
                return Err("a node name without a port, such as rabbit@host1; all listed nodes use the same inter-node port".to_owned());
            }
            d.cluster.nodes.push((name.to_owned(), v.to_owned()));
            Ok(None)
        },
    ),
    set(
        "cluster_formation.dns.hostname",
        "host name",
        "",
        "DNS name that resolves to the addresses of all nodes",
        |d, _, v| assign(&mut d.cluster.dns, Some(v.to_owned())),
    ),
    set(
        "cluster_formation.k8s.ordinal_start",
        "number",
        "0",
        "lowest ordinal of the StatefulSet's pods",
        |d, _, v| assign(&mut d.cluster.kubernetes.ordinal_start, value::number(v, 0, u32::MAX.into())?),
    ),
    set(
        "cluster_formation.k8s.seed_node",
        "node name",
        "",
        "node whose cluster the pods join; if it is outside their StatefulSet, they never form a cluster themselves",
        |d, _, v| {
            host(v)?;
            d.cluster.kubernetes.seed_node = Some(v.to_owned());
            Ok(None)
        },
    ),
    set(
        "cluster_formation.target_cluster_size_hint",
        "count",
        "1",
        "number of running nodes at which `reached-target-cluster-size` becomes true; with `k8s`, the number of pods, which must be set",
        |d, _, v| {
            let size = value::number(v, 0, 1_023)?;
            d.cluster.target_size = Some(size);
            d.config.api.target_size = usize::try_from(size).unwrap_or(1);
            Ok(None)
        },
    ),
    ignored(
        "cluster_formation.*",
        "peer discovery retries until it succeeds, and runs only at a node's first start",
    )
    .named(&[
        "discovery_retry_interval discovery_retry_limit internal_lock_retries lock_retry_limit lock_retry_timeout",
        "node_cleanup.interval node_cleanup.only_log_warning node_type registration.enabled",
        "randomized_startup_delay_range.max randomized_startup_delay_range.min",
    ]),
    ignored("cluster_formation.aws.*", UNSUPPORTED_DISCOVERY),
    ignored("cluster_formation.consul.*", UNSUPPORTED_DISCOVERY),
    ignored("cluster_formation.etcd.*", UNSUPPORTED_DISCOVERY),
    ignored("cluster_formation.k8s.*", "peers are derived from the node name, without the Kubernetes API"),
    ignored("cluster_formation.proxy.*", UNSUPPORTED_DISCOVERY),
    set(
        "leveret.cluster.listener",
        "port, ip:port, or none",
        "",
        "address of the inter-node listener; a node that has a secret uses port 25672 by default, and `none` closes it",
        |d, _, v| {
            d.cluster.has_no_listener = v == "none";
            d.cluster.config.listener = (v != "none").then(|| value::address(v, ANY)).transpose()?;
            Ok(None)
        },
    ),
    switch(
        "prevent_startup_if_node_was_reset",
        "false",
        "refuse to start if the node has kept its identity but lost its data; as in RabbitMQ, an empty directory counts as a new node",
        |d| &mut d.cluster.config.refuses_lost_data,
    ),
    set(
        "leveret.cluster.feature_level",
        "auto or hold",
        "auto",
        "with `hold` on any node, an upgraded cluster keeps its feature level until `enable_feature_flag`, and can be rolled back",
        |d, _, v| {
            let (_, holds) = [("auto", false), ("hold", true)].into_iter().find(|(name, _)| *name == v).ok_or("auto or hold")?;
            d.cluster.config.holds_feature_level = holds;
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.replace_after",
        "seconds",
        "600",
        "time after which the replicas of an unreachable node are rebuilt on other nodes",
        |d, _, v| assign(&mut d.config.failure_timeouts.replicas, value::seconds(v, 1, u64::MAX)?),
    ),
    set(
        "leveret.cluster.heartbeat",
        "milliseconds",
        "100",
        "interval between Raft heartbeats, 20 to 2000; must be the same on all nodes",
        |d, _, v| assign(&mut d.cluster.config.heartbeat_ms, value::number(v, 20, 2_000)?),
    ),
    set(
        "leveret.cluster.sets_per_node",
        "count, or auto",
        "auto",
        "number of broker sets per active storage node; the largest number on any node applies. With `auto`, a new cluster gets one \
         for every four cores, at most 8, and an upgraded cluster keeps 1",
        |d, _, v| {
            let config = &mut d.cluster.config;
            config.sets_follow_cores = v == "auto";
            let count = match config.sets_follow_cores {
                true => 1,
                false => value::number(v, 1, SETS_PER_NODE_MAX).map_err(|number| format!("{number}, or auto"))?,
            };
            config.sets_per_node = usize::try_from(count).unwrap_or(1);
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.replicas",
        "3, 5 or 7",
        "3",
        "number of replicas of each broker set; a new value takes effect when all nodes have it",
        |d, _, v| {
            let count = v.parse().ok().filter(|count| [3, 5, 7].contains(count));
            d.cluster.config.replicas = count.ok_or("3, 5 or 7")?;
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.role",
        "storage or access",
        "storage",
        "an `access` node serves clients, but holds no replicas of broker sets and does not vote in the topology",
        |d, _, v| {
            let mut roles = [NodeRole::Storage, NodeRole::Access].into_iter();
            d.cluster.config.role = roles.find(|role| role.name() == v).ok_or("storage or access")?;
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.address",
        "host:port",
        "",
        "address that this node advertises to its peers",
        |d, _, v| assign(&mut d.cluster.config.address, Some(v.to_owned())),
    ),
    set(
        "leveret.cluster.join",
        "host:port",
        "",
        "a member of an existing cluster to join; if set, this node never forms a new cluster",
        |d, _, v| assign(&mut d.cluster.config.join, Some(v.to_owned())),
    ),
];

/// Clustering settings as read from the sources, before they are combined.
#[derive(Debug, Default)]
pub(super) struct ClusterDraft {
    pub(super) config: ClusterConfig,
    /// Node names by the last part of their key.
    pub(super) nodes: Vec<(String, String)>,
    pub(super) port: Option<u16>,
    backend: DiscoveryBackend,
    kubernetes: KubernetesDraft,
    /// `target_cluster_size_hint`, if it is set.
    target_size: Option<u64>,
    pub(super) dns: Option<String>,
    /// The Erlang cookie, which is the shared secret if no other is configured.
    pub(super) cookie: Option<String>,
    /// `listener = none`
    has_no_listener: bool,
    has_tls_mode: bool,
    /// `distribution.listener.interface`
    pub(super) interface: Option<IpAddr>,
}

/// Offset of the inter-node port from the AMQP port, as in RabbitMQ.
const PORT_OFFSET: u16 = 20_000;

/// The host in `rabbit@host`.
pub(super) fn host(node: &str) -> Result<&str, Expected> {
    let parts = node.split_once('@');
    let host = parts.map(|(_, host)| host);
    host.filter(|host| !host.is_empty() && !host.contains(char::is_whitespace))
        .ok_or_else(|| "a node name such as rabbit@host1".to_owned())
}

fn with_port(host: &str, port: u16) -> String {
    match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Returns the name under which the cluster knows a configured zone.
pub(super) fn zone_name(configured: &str) -> Option<String> {
    // A tab or a line break would corrupt the lines of `leveret cluster status`.
    let printable = configured.chars().filter(|char| !char.is_control());
    Some(printable.take(ZONE_LENGTH_MAX).collect()).filter(|zone: &String| !zone.is_empty())
}

impl ClusterConfig {
    /// Returns the settings that this node stores in the topology. Its zone is the tag `zone` among `node_tags`.
    #[must_use]
    pub fn profile(&self, node_tags: &[(String, String)]) -> NodeProfile {
        let zone = node_tags.iter().find(|(name, _)| name == "zone");
        let is_configured = !self.sets_follow_cores || self.sets_per_node != 1;
        NodeProfile {
            zone: zone.and_then(|(_, zone)| zone_name(zone)),
            role: self.role,
            replicas: self.replicas,
            sets_per_node: is_configured.then_some(self.sets_per_node.max(1)),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// Returns whether peer discovery would contact another node.
    #[must_use]
    pub fn names_other_nodes(&self) -> bool {
        let is_other = |peer| Some(peer) != self.address.as_ref();
        self.dns.is_some() || self.peers.iter().chain(&self.join).any(is_other)
    }

    /// Checks that an access node has other nodes to store its messages on.
    pub(super) fn check_role(&self) -> Result<(), Expected> {
        let is_alone = self.listener.is_none() && self.discovery_error.is_none();
        match self.role {
            NodeRole::Access if is_alone => {
                Err("storage, because this node runs alone; an access node needs a cluster with storage nodes".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns the address of a peer named `host:port` or `rabbit@host`. The latter is assumed to use the same port as this node.
    ///
    /// # Errors
    /// The name is invalid, or this node does not listen for peers.
    pub fn peer_address(&self, node: &str) -> Result<String, Expected> {
        let Some(listener) = self.listener else {
            return Err(
                "this node does not listen for peers: give it the cluster's Erlang cookie or leveret.cluster.secret, and restart it"
                    .to_owned(),
            );
        };
        Ok(match node.contains('@') {
            true => with_port(host(node)?, listener.port()),
            false => node.to_owned(),
        })
    }
}

impl ClusterDraft {
    /// Builds the options for the node `node_name`, whose AMQP port is `node_port` and whose default bind address is `any`.
    pub(super) fn finish(
        self,
        node_name: &str,
        any: IpAddr,
        node_port: u16,
    ) -> Result<ClusterConfig, Expected> {
        let derived_port = node_port.checked_add(PORT_OFFSET);
        let port = self.port.or(derived_port).unwrap_or(25_672);
        let mut config = self.config.clone();
        self.add_peers(&mut config, node_name, port)?;
        config.join = config.join.map(|address| {
            let bare = !address.contains(':') || address.parse::<IpAddr>().is_ok();
            if bare {
                with_port(&address, port)
            } else {
                address
            }
        });
        let secret = self.secret().cloned();
        // A node that lists only itself has no peer, and so needs no secret.
        if secret.is_none() && self.nodes.iter().all(|(_, node)| node == node_name) {
            config.peers.clear();
        }
        let has_peers = !config.peers.is_empty() || config.dns.is_some() || config.join.is_some();
        if has_peers && self.has_no_listener {
            return Err("an inter-node listener, because the node has peers; remove `leveret.cluster.listener = none`".into());
        }
        let is_configured = has_peers || config.listener.is_some();
        if !is_configured && (secret.is_none() || self.has_no_listener) {
            return Ok(config);
        }
        let secret = secret.ok_or(SECRET_EXPECTED)?;
        let mut listener = config.listener.unwrap_or(SocketAddr::new(any, port));
        let address = match &config.address {
            Some(address) => Ok(address.clone()),
            None if listener.ip().is_unspecified() => {
                host(node_name).map(|host| with_port(host, listener.port()))
            }
            None => Ok(listener.to_string()),
        };
        // As in RabbitMQ, the interface does not change the name by which the peers know the node.
        if let Some(interface) = self.interface
            && (config.listener.is_none() || listener.ip().is_unspecified())
        {
            listener.set_ip(interface);
        }
        let tls_file_count = config.tls.iter().flatten().count();
        if tls_file_count != config.tls.len() && (tls_file_count != 0 || self.has_tls_mode) {
            return Err("all of cacertfile, certfile and keyfile for inter-node TLS, or no key of leveret.cluster.tls".into());
        }
        if !is_configured {
            config.default_listener = address.ok().map(|address| DefaultPeerListener {
                listener,
                address,
                secret,
            });
            return Ok(config);
        }
        (config.listener, config.address, config.secret) = (Some(listener), Some(address?), secret);
        Ok(config)
    }

    /// Returns the configured secret, or else the cookie.
    fn secret(&self) -> Option<&String> {
        let mut all = std::iter::once(&self.config.secret).chain(&self.cookie);
        all.find(|secret| !secret.is_empty())
    }

    /// Fills in the peers that the discovery backend yields. `port` is their default inter-node port.
    fn add_peers(
        &self,
        config: &mut ClusterConfig,
        node_name: &str,
        port: u16,
    ) -> Result<(), Expected> {
        match self.backend {
            DiscoveryBackend::NodeList => {
                for (_, node) in &self.nodes {
                    config.peers.push(with_port(host(node)?, port));
                }
            }
            DiscoveryBackend::Dns => match &self.dns {
                Some(name) => config.dns = Some(with_port(name, port)),
                None => {
                    config.discovery_error =
                        Some("DNS peer discovery needs cluster_formation.dns.hostname".to_owned())
                }
            },
            DiscoveryBackend::Kubernetes => {
                // All pods have the same configuration, and so the same port.
                let port = config.listener.map_or(port, |listener| listener.port());
                let addresses =
                    |hosts: Vec<String>| hosts.iter().map(|host| with_port(host, port)).collect();
                match self.kubernetes.peer_hosts(node_name, self.target_size) {
                    Ok(hosts) if self.secret().is_some() => {
                        config.peers = addresses(hosts.peers);
                        config.extra_pods = Some(addresses(hosts.extra));
                    }
                    Ok(_) => {
                        config.discovery_error = Some(format!(
                            "`leveret.cluster.secret` expects {SECRET_EXPECTED}"
                        ))
                    }
                    Err(reason) => config.discovery_error = Some(reason),
                }
            }
        }
        config.peers.sort();
        config.peers.dedup();
        Ok(())
    }
}
