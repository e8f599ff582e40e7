//! Determines which queues use the group of a message: those with `x-message-groups`, and those with fair queuing, which the argument
//! `x-fair-queuing` or else the policy key `fair-queuing` enables.

use crate::queue::record::QueueRecord;
use crate::queue::table::QueueFeature;
use crate::route::{QueueTarget, Router};
use crate::table::{integer, lookup};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::Feature;
use leveret_base::limits::FAIR_PRIORITY_MAX;

/// How the target queues of a publish use its message group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupUsage {
    /// A queue delivers the messages of a group one at a time.
    pub ordered: bool,
    /// A queue stores it for another reason. From feature level 7 on all do, because a policy may limit their groups later.
    pub stored: bool,
    /// The cluster's feature level allows a message to request fair queuing.
    pub fair_on_request: bool,
}

/// Checks that fair queuing can be combined with the other arguments of a queue.
pub(crate) fn check_fair_queuing(arguments: &FieldTable) -> Result<(), String> {
    let max_priority = lookup(arguments, "x-max-priority").and_then(integer);
    if QueueRecord::requests_groups(arguments) {
        Err("\"not together with x-message-groups\"".to_owned())
    } else if max_priority > Some(FAIR_PRIORITY_MAX.into()) {
        Err(format!(
            "\"not together with x-max-priority above {FAIR_PRIORITY_MAX}\""
        ))
    } else {
        Ok(())
    }
}

impl QueueRecord {
    /// Returns whether the queue's argument, or else its policy, enables fair queuing.
    pub(crate) fn requests_fair_queuing(&self) -> bool {
        let declared = lookup(&self.arguments, "x-fair-queuing");
        declared.or_else(|| self.policy("fair-queuing")) == Some(&AMQPValue::Boolean(true))
    }
}

impl Router<'_> {
    /// Returns how these queues use a message's group.
    #[must_use]
    pub fn group_usage(&self, targets: &[QueueTarget]) -> GroupUsage {
        let fair_on_request = self.has(Feature::FairQueuing);
        GroupUsage {
            ordered: self.has(Feature::MessageGroups)
                && self.queues().any_has(QueueFeature::MessageGroups, targets),
            stored: self.has(Feature::LimitsAndKeys)
                || (fair_on_request && self.queues().any_has(QueueFeature::FairQueuing, targets)),
            fair_on_request,
        }
    }
}
