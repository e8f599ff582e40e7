//! The parameters in which a migration keeps its state. The management API neither lists nor changes them.

use super::route::QueueTarget;
use super::table::{lookup, text};
use super::{ParameterTable, Topology};
use crate::queue::record::QueueRecord;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::QueueId;

/// The name of the global parameter that records the migration, and the prefix of its components.
pub const MIGRATION: &str = "leveret-migration";
/// The component of the [`PublishHold`]s, which are named after their queues.
pub const MIGRATION_HOLDS: &str = "leveret-migration-hold";

/// The name prefix of holding queues. The ID of the held queue follows it.
pub(super) const HOLDING_PREFIX: &str = "leveret.migration.hold.";

impl QueueRecord {
    /// Returns the name of the queue that stores this queue's publishes while they are held.
    #[must_use]
    pub fn holding_queue(&self) -> String {
        format!("{HOLDING_PREFIX}{}", self.id.0)
    }

    /// If this is a holding queue, returns the ID of the queue that its messages belong to.
    #[must_use]
    pub fn held_queue(&self) -> Option<QueueId> {
        self.name
            .strip_prefix(HOLDING_PREFIX)?
            .parse()
            .ok()
            .map(QueueId)
    }
}

/// Keeps new publishes out of a queue, so that they do not overtake older messages that are still on another broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishHold {
    /// The queue that stores the publishes meanwhile.
    pub holding_queue: String,
    /// Whether publishers must wait, because the last held messages are being moved to their queue.
    pub blocks: bool,
}

impl PublishHold {
    /// Returns the value of the hold's parameter.
    #[must_use]
    pub fn to_parameter(&self) -> AMQPValue {
        AMQPValue::FieldTable(table([
            ("queue", long_string(&self.holding_queue)),
            ("blocks", AMQPValue::Boolean(self.blocks)),
        ]))
    }
}

impl ParameterTable {
    /// Returns whether any queue has a [`PublishHold`].
    #[must_use]
    pub fn has_publish_holds(&self) -> bool {
        self.parameters_of(MIGRATION_HOLDS).next().is_some()
    }

    /// Returns the hold on a queue's publishes.
    #[must_use]
    pub fn publish_hold(&self, vhost: &str, queue: &str) -> Option<PublishHold> {
        let AMQPValue::FieldTable(hold) = self.parameter(MIGRATION_HOLDS, vhost, queue)? else {
            return None;
        };
        Some(PublishHold {
            holding_queue: String::from_utf8_lossy(text(lookup(hold, "queue")?)?).into_owned(),
            blocks: lookup(hold, "blocks") == Some(&AMQPValue::Boolean(true)),
        })
    }
}

impl Topology {
    /// Replaces each held queue among `targets` with its holding queue. Returns whether the publisher must wait instead.
    pub fn apply_publish_holds(&self, targets: &mut [QueueTarget]) -> bool {
        let mut blocks = false;
        for target in targets {
            let Some(queue) = self.queue_by_id(target.queue) else {
                continue;
            };
            if let Some(hold) = self.parameters.publish_hold(&queue.vhost, &queue.name)
                && let Some(holding) = self
                    .queue(&queue.vhost, &hold.holding_queue)
                    // The hold may be that of an earlier queue with the same name.
                    .filter(|holding| holding.held_queue() == Some(queue.id))
                    .and_then(|holding| self.queues.target(holding.id))
            {
                blocks |= hold.blocks;
                *target = holding;
            }
        }
        blocks
    }
}
