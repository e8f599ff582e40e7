//! The one table of what each queue feature allows. Operators' requests, the scheduler, failover, `doctor` and the manual all follow it.
//!
//! A [transfer](crate::moves) keeps a partition in one piece, so no feature limits it. The other changes add a partition.

use super::move_error::MoveError;
use leveret_queue::set::{KeyMode, QueueConfig};
use leveret_topology::FailoverMode::{self, Available, Ordered, Wait};
use leveret_topology::{QueueKind, QueueRecord, Topology};

/// Whether a queue can leave a broker set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Movable {
    Always,
    WhenEmpty,
    Never,
}

/// Whether several partitions may take a queue's publishes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spreading {
    Allowed,
    /// The feature then applies to each partition, so the queue's `max-parts` must ask for it.
    OnRequest,
    Refused,
}

/// Whether a feature lets the queue leave its messages behind, whether it lets it spread, and the most available failover that it allows.
#[derive(Clone, Copy)]
struct Allowance(Movable, Spreading, FailoverMode);

struct FeatureRule {
    /// It follows "it has".
    name: &'static str,
    is_used: fn(&QueueRecord, &QueueConfig, &Topology) -> bool,
    allows: Allowance,
}

/// The feature's state cannot be divided between broker sets.
const ONE_SET: Allowance = Allowance(Movable::Never, Spreading::Refused, Wait);

/// An SQS FIFO queue promises deduplication across its groups, unless its scope says otherwise.
fn may_deduplicate_by_group(record: &QueueRecord) -> bool {
    let scope = record
        .setting("text.DeduplicationScope")
        .and_then(|scope| scope.as_long_string());
    record.has_groups()
        && (!record.name.ends_with(".fifo")
            || scope.is_some_and(|scope| scope.as_bytes() == b"messageGroup"))
}

const FEATURES: [FeatureRule; 13] = [
    FeatureRule {
        name: "a shard of MQTT",
        is_used: |record, _, _| record.is_mqtt_shard(),
        allows: ONE_SET,
    },
    FeatureRule {
        name: "stream offsets",
        is_used: |record, _, _| record.kind == QueueKind::Stream,
        allows: ONE_SET,
    },
    FeatureRule {
        name: "message groups",
        is_used: |record, _, _| record.has_groups(),
        allows: Allowance(Movable::Always, Spreading::Allowed, Wait),
    },
    FeatureRule {
        name: "rewind",
        is_used: |_, config, _| config.retain.is_some(),
        allows: ONE_SET,
    },
    FeatureRule {
        name: "limits on concurrency or rate",
        is_used: |_, config, _| config.limits.is_set(),
        allows: ONE_SET,
    },
    FeatureRule {
        name: "message keys",
        is_used: |_, config, _| config.keys.is_some_and(|mode| mode != KeyMode::KeepAll),
        allows: ONE_SET,
    },
    FeatureRule {
        name: "a deduplicating exchange",
        is_used: |record, _, topology| topology.bindings().deduplicates_for(record),
        allows: ONE_SET,
    },
    FeatureRule {
        name: "deduplication within message groups",
        is_used: |record, config, _| {
            config.deduplication.is_some() && may_deduplicate_by_group(record)
        },
        allows: Allowance(Movable::Always, Spreading::OnRequest, Wait),
    },
    FeatureRule {
        name: "deduplication",
        is_used: |record, config, _| {
            config.deduplication.is_some() && !may_deduplicate_by_group(record)
        },
        allows: Allowance(Movable::Always, Spreading::Refused, Wait),
    },
    FeatureRule {
        name: "a single active consumer",
        is_used: |_, config, _| config.single_active,
        allows: Allowance(Movable::Always, Spreading::Refused, Ordered),
    },
    FeatureRule {
        name: "priorities",
        is_used: |record, config, _| {
            record.kind == QueueKind::Classic && config.max_priority.is_some()
        },
        allows: Allowance(Movable::WhenEmpty, Spreading::Refused, Available),
    },
    FeatureRule {
        name: "a length limit",
        is_used: |_, config, _| config.has_length_limit(),
        allows: Allowance(Movable::Always, Spreading::OnRequest, Available),
    },
    FeatureRule {
        name: "auto-delete or an expiry",
        is_used: |_, config, _| config.deletes_itself(),
        allows: Allowance(Movable::Always, Spreading::Allowed, Available),
    },
];

/// The limits on a queue's placement. Each has the name of the feature that causes it.
pub(crate) struct QueueRules {
    /// The reason why the queue can never have a second partition.
    pub(crate) fixed: Option<MoveError>,
    /// Whether its partitions can move with their messages.
    pub can_transfer: bool,
    /// Whether one of its active partitions may leave its messages behind.
    pub redirectable: Movable,
    /// A feature that requires all stored messages to be in one partition.
    pub one_backlog: Option<&'static str>,
    /// A feature that requires one partition to take all publishes.
    pub one_part: Option<&'static str>,
    /// The failover mode in effect.
    pub failover: FailoverMode,
    /// The feature that makes this differ from the queue's policy.
    failover_cause: Option<&'static str>,
}

impl QueueRules {
    pub fn of(record: &QueueRecord, config: &QueueConfig, topology: &Topology) -> Self {
        let used = FEATURES
            .iter()
            .filter(|feature| (feature.is_used)(record, config, topology));
        let used = used.map(|feature| (feature.name, feature.allows));
        let used: Vec<_> = used
            .chain(record.is_local().then_some(("no broker set", ONE_SET)))
            .collect();
        let first = |limits: &dyn Fn(Allowance) -> bool| {
            used.iter()
                .find_map(|(name, allows)| limits(*allows).then_some(*name))
        };
        let one_part = first(&|Allowance(_, spreading, _)| {
            spreading == Spreading::Refused
                || (spreading == Spreading::OnRequest && record.max_parts() == 1)
        });
        // `x-parts` spreads a queue regardless of its features. Its partitions then stay where they are.
        let (is_spread, policy) = (record.active_sets().count() > 1, record.failover_mode());
        let divided =
            first(&|Allowance(_, spreading, _)| is_spread && spreading == Spreading::Refused);
        let limited_to = |mode| first(&|Allowance(.., failover)| failover == mode);
        let (failover, cause) = match (policy, divided.or(limited_to(Wait)), limited_to(Ordered)) {
            (_, cause @ Some(_), _) => (Wait, cause),
            (Available, _, cause @ Some(_)) => (Ordered, cause),
            (Ordered, ..) if is_spread => (Available, Some("several active partitions")),
            _ => (policy, None),
        };
        let movables = used
            .iter()
            .map(|(_, Allowance(movable, ..))| *movable)
            .chain(divided.map(|_| Movable::Never));
        Self {
            fixed: match record.kind {
                _ if record.is_local() => Some(MoveError::Local),
                _ if record.is_mqtt_shard() => Some(MoveError::MqttShard),
                QueueKind::Stream => Some(MoveError::Stream),
                _ => None,
            },
            can_transfer: !record.is_local(),
            redirectable: movables.max().unwrap_or(Movable::Always),
            one_backlog: first(&|Allowance(movable, ..)| movable != Movable::Always),
            one_part,
            failover,
            failover_cause: cause.filter(|_| failover != policy),
        }
    }

    /// Returns whether the controller may move one of the queue's active partitions, in either way.
    pub fn movable(&self) -> Movable {
        if self.can_transfer {
            Movable::Always
        } else {
            self.redirectable
        }
    }

    /// Returns the reason why the controller never spreads the queue, if there is one.
    pub fn spread_limit(&self) -> Option<String> {
        self.one_part.map(|feature| self.reason(feature))
    }

    /// Returns the reason why the queue's failover differs from its policy, if it does.
    pub fn failover_limit(&self) -> Option<String> {
        self.failover_cause.map(|feature| self.reason(feature))
    }

    fn reason(&self, feature: &str) -> String {
        let fixed = self.fixed.as_ref();
        fixed.map_or_else(|| format!("it has {feature}"), MoveError::to_string)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_manual_has_this_table() {
        let rows = FEATURES.map(
            |FeatureRule {
                 name,
                 allows: Allowance(movable, spreading, failover),
                 ..
             }| {
                let leaves = if movable == Movable::Always {
                    "Yes"
                } else {
                    "No"
                };
                let spreads = ["Yes", "Only with `max-parts`", "No"][spreading as usize];
                let fails_over = ["Always as `ordered`", "Yes", "No"][failover as usize];
                format!("| {name} | {leaves} | {spreads} | {fails_over} |\n")
            },
        );
        let table = rows.concat();
        assert!(
            include_str!("../../../../docs/operations/scheduling.md").contains(&table),
            "{table}"
        );
    }
}
