//! Derives the links from the topology, and the broker set whose leader runs each.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::FieldTable;
use leveret_amqp::value::as_text;
use leveret_base::{Digest, SetId};
use leveret_topology::{EffectivePolicy, Pattern, QueueKind, Topology};

use super::upstream::{UPSTREAM_SETS, UPSTREAMS, Upstream, set_members};

/// The policy keys that select upstreams: by name, by set and by pattern.
pub const POLICY_KEYS: [&str; 3] = [UPSTREAMS, UPSTREAM_SETS, "federation-upstream-pattern"];
/// The argument that marks the queues and exchanges which links declare at their upstream.
pub(crate) const INTERNAL_PURPOSE: &str = "x-internal-purpose";

/// The kind of object that a link feeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkKind {
    /// The link copies the messages that match the exchange's bindings.
    Exchange,
    /// The link takes messages for the queue's idle consumers.
    Queue,
}

impl LinkKind {
    /// Returns RabbitMQ's name for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Exchange => "exchange",
            Self::Queue => "queue",
        }
    }
}

/// The identity of a link. It does not depend on the policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkKey {
    /// The local vhost.
    pub vhost: String,
    /// The kind of the local object.
    pub kind: LinkKind,
    /// The local exchange or queue.
    pub name: String,
    /// The upstream's name.
    pub upstream: String,
    /// The exchange or queue at the upstream.
    pub upstream_name: String,
}

impl LinkKey {
    fn digest(&self) -> Digest {
        let mut digest = Digest::default();
        for text in [
            &self.vhost,
            self.kind.name(),
            &self.name,
            &self.upstream,
            &self.upstream_name,
        ] {
            digest.bytes(text.as_bytes());
        }
        digest
    }

    /// Returns the link's ID in the API: eight hex digits, the same on every node.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{:08x}", self.digest().value() as u32)
    }
}

impl std::fmt::Display for LinkKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} '{}' in vhost '{}' from upstream '{}'",
            self.kind.name(),
            self.name,
            self.vhost,
            self.upstream
        )
    }
}

/// A link that the topology defines.
#[derive(Clone, Debug)]
pub struct LinkDefinition {
    /// Its identity.
    pub key: LinkKey,
    /// Its settings.
    pub upstream: Arc<Upstream>,
    /// The name of the policy that defines it.
    pub policy: String,
    /// The broker set whose leader runs it. For a queue it is the queue's own, so that the link sees its consumers.
    pub set: SetId,
}

impl LinkDefinition {
    pub(crate) fn has_same_settings(&self, other: &Self) -> bool {
        self.policy == other.policy && self.upstream == other.upstream
    }

    /// Returns the client-provided name of its connections.
    #[must_use]
    pub fn connection_name(&self) -> String {
        format!(
            "Federation link (upstream: {}, policy: {})",
            self.upstream.name, self.policy
        )
    }
}

/// Returns the valid upstreams that a policy's definition selects.
#[must_use]
pub fn upstreams_of(topology: &Topology, vhost: &str, definition: &FieldTable) -> Vec<Upstream> {
    let parameters = topology.parameter_table();
    let named = |name: &str| {
        let value = parameters.parameter(UPSTREAMS, vhost, name)?;
        Upstream::parse(vhost, name, value).ok()
    };
    let all = || {
        parameters
            .parameters_with_prefix(UPSTREAMS, vhost, "")
            .map(|(name, _)| name)
    };
    match POLICY_KEYS.map(|key| definition.inner().get(key).and_then(as_text)) {
        [Some(name), ..] => named(name).into_iter().collect(),
        [_, Some("all"), _] => all().filter_map(named).collect(),
        [_, Some(set), _] => {
            let members = parameters
                .parameter(UPSTREAM_SETS, vhost, set)
                .and_then(|value| set_members(set, value).ok());
            let members = members.into_iter().flatten();
            members
                .filter_map(|(name, overrides)| {
                    named(name)?.with_settings(overrides, "upstream").ok()
                })
                .collect()
        }
        [.., Some(pattern)] => {
            let pattern = Pattern::new(pattern.to_owned());
            all()
                .filter(|name| pattern.search(name))
                .filter_map(named)
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Returns all links of the cluster.
#[must_use]
pub fn defined_links(topology: &Topology) -> BTreeMap<LinkKey, Arc<LinkDefinition>> {
    let mut links = BTreeMap::new();
    if topology
        .parameter_table()
        .parameters_of(UPSTREAMS)
        .next()
        .is_none()
    {
        return links;
    }
    let mut by_policy: BTreeMap<(String, String), Vec<Arc<Upstream>>> = BTreeMap::new();
    let mut add =
        |vhost: &str, kind, name: &str, effective: Option<&EffectivePolicy>, set: Option<SetId>| {
            let effective = effective.filter(|effective| {
                POLICY_KEYS
                    .iter()
                    .any(|key| effective.definition.contains_key(key))
            });
            let Some((policy, definition)) = effective
                .and_then(|effective| Some((effective.policy.as_ref()?, &effective.definition)))
            else {
                return;
            };
            let upstreams = by_policy.entry((vhost.to_owned(), policy.clone()));
            for upstream in upstreams.or_insert_with(|| {
                upstreams_of(topology, vhost, definition)
                    .into_iter()
                    .map(Arc::new)
                    .collect()
            }) {
                let upstream_name = if kind == LinkKind::Exchange {
                    &upstream.exchange
                } else {
                    &upstream.queue
                };
                let upstream_name = upstream_name.as_deref().unwrap_or(name).to_owned();
                let key = LinkKey {
                    vhost: vhost.to_owned(),
                    kind,
                    name: name.to_owned(),
                    upstream: upstream.name.clone(),
                    upstream_name,
                };
                let set = set.unwrap_or_else(|| any_set(topology, &key));
                links.insert(
                    key.clone(),
                    Arc::new(LinkDefinition {
                        key,
                        upstream: Arc::clone(upstream),
                        policy: policy.clone(),
                        set,
                    }),
                );
            }
        };
    for exchange in topology
        .vhost_table()
        .exchanges()
        .filter(|exchange| !exchange.name.is_empty() && !exchange.internal)
    {
        add(
            &exchange.vhost,
            LinkKind::Exchange,
            &exchange.name,
            exchange.effective.as_deref(),
            None,
        );
    }
    for queue in topology
        .listed_queues()
        .filter(|queue| queue.kind != QueueKind::Stream)
    {
        if !queue.arguments.contains_key(INTERNAL_PURPOSE) && !queue.belongs_to_exchange() {
            add(
                &queue.vhost,
                LinkKind::Queue,
                &queue.name,
                queue.effective.as_deref(),
                Some(queue.set()),
            );
        }
    }
    links
}

/// Picks an available broker set by rendezvous hashing, so that few links move when the sets change.
fn any_set(topology: &Topology, key: &LinkKey) -> SetId {
    let digest = key.digest();
    let rank = |set: &SetId| {
        let mut digest = digest;
        digest.word(set.0.into());
        (!topology.scheduling().is_unavailable(*set), digest.value())
    };
    topology
        .members()
        .sets()
        .map(|set| set.id)
        .max_by_key(rank)
        .unwrap_or(SetId::TOPOLOGY)
}
