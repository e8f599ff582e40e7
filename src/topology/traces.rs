//! What of a vhost is traced: queues and exchanges by their argument `x-trace`, or else by the policy key `trace`.
//! Not here: what becomes of that (`broker::story`), and messages that ask for it themselves.

use super::policy::Effective;
use super::record::QueueRecord;
use super::table::lookup;
use super::{QueueTarget, Topology};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::ClusterLevel;

/// Which publishes are traced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Traces {
    /// None: a member of the cluster does not know how.
    #[default]
    Never,
    /// Those that ask for it.
    IfAsked,
    /// All.
    Always,
}

/// What the argument says, or else the policy.
pub(super) fn traced(arguments: &FieldTable, effective: Option<&Effective>) -> bool {
    let policy = || lookup(&effective?.definition, "trace");
    lookup(arguments, "x-trace").or_else(policy) == Some(&AMQPValue::Boolean(true))
}

impl QueueRecord {
    /// Whether what becomes of its messages is noted.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        traced(&self.arguments, self.effective.as_deref())
    }
}

impl Topology {
    /// Which publishes to an exchange that go to these queues are traced.
    #[must_use]
    pub fn traces(&self, vhost: &str, exchange: &str, targets: &[QueueTarget]) -> Traces {
        if self.level < ClusterLevel::THIRD {
            return Traces::Never;
        }
        let queue = !self.traced.is_empty()
            && targets
                .iter()
                .any(|target| self.traced.contains(&target.queue));
        let exchange = || self.exchange(vhost, exchange);
        match queue || exchange().is_some_and(|exchange| exchange.traced) {
            true => Traces::Always,
            false => Traces::IfAsked,
        }
    }
}
