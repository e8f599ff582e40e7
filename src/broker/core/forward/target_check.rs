//! Asks a target's broker set whether it takes publishes for the queue, in the same batch as a dead letter.
//!
//! Below feature level 7, the result of a publish does not always show that. A broker set confirms a publish to a queue that it has just
//! deleted or has not created yet, and reports a sealed partition as the queue's own refusal.

use tokio::sync::oneshot;

use leveret_base::{ClusterLevel, Feature, QueueId};
use leveret_queue::set::{Command, Reply};

use crate::publish::confirms::PublishResult;

/// Returns the request that checks a queue. Only at level 6 can a partition be sealed without a refusal that says so.
pub(super) fn request(level: ClusterLevel, queue: QueueId) -> Command {
    if level.has(Feature::OrderedMoves) {
        return Command::InspectPart { queue };
    }
    let touch = false;
    Command::Inspect { queue, touch }
}

/// Returns whether a publish with this result has missed the queue whose check has this reply. The reply precedes the result, unless a
/// failover has sent the publish to a new partition.
pub(super) fn is_misrouted(result: PublishResult, mut reply: oneshot::Receiver<Reply>) -> bool {
    match reply.try_recv() {
        Ok(Reply::NoQueue) => true,
        Ok(Reply::Part(status)) => status.sealed,
        Ok(_) => false,
        Err(_) => result != PublishResult::Stored,
    }
}

#[cfg(test)]
mod test {
    use super::PublishResult::{Refused, Stored};
    use super::*;
    use leveret_queue::set::PartStatus;

    fn misrouted(reply: Option<Reply>) -> [bool; 2] {
        [Stored, Refused(None)].map(|result| {
            let (sender, receiver) = oneshot::channel();
            if let Some(reply) = reply.clone() {
                sender.send(reply).unwrap();
            }
            is_misrouted(result, receiver)
        })
    }

    #[test]
    fn result_stands_only_if_the_partition_took_publishes() {
        let part = |sealed| {
            Some(Reply::Part(PartStatus {
                sealed,
                ..PartStatus::default()
            }))
        };
        assert_eq!(misrouted(part(false)), [false; 2]);
        assert_eq!(misrouted(part(true)), [true; 2]);
        assert_eq!(misrouted(Some(Reply::NoQueue)), [true; 2]);
        assert_eq!(misrouted(None), [false, true]);
    }
}
