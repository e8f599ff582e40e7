//! The errors, counts and commands that connections and HTTP requests build in the same way.

use std::ops::RangeInclusive;

use leveret_base::{BrokerError, ConsumerId, ErrorCode};
use leveret_client::{ChannelAnswer, SettleOutcome};
use leveret_queue::set::{Command, Outcome};

/// Returns the command that ends a range of a consumer's leases. Every settlement without a receipt is built here.
pub(crate) fn settle_command(
    consumer: ConsumerId,
    leases: RangeInclusive<u64>,
    outcome: SettleOutcome,
) -> Command {
    let (first, last) = leases.into_inner();
    let outcome = outcome_of(outcome);
    Command::Settle {
        consumer,
        first,
        last,
        outcome,
    }
}

pub(crate) fn channel_error(code: ErrorCode, text: String) -> BrokerError {
    BrokerError::new(code, text)
}

pub(crate) fn no_queue(queue: &str, vhost: &str) -> BrokerError {
    channel_error(
        ErrorCode::NotFound,
        format!("no queue '{queue}' in vhost '{vhost}'"),
    )
}

pub(crate) fn saturating_count(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// Converts a result into a channel answer.
pub(crate) fn answer_or_failure(result: Result<ChannelAnswer, BrokerError>) -> ChannelAnswer {
    result.unwrap_or_else(ChannelAnswer::Failed)
}

/// Returns whether a settlement returns its messages to their queue.
pub(crate) fn requeues(outcome: SettleOutcome) -> bool {
    !matches!(outcome, SettleOutcome::Ack | SettleOutcome::Reject)
}

pub(crate) fn outcome_of(outcome: SettleOutcome) -> Outcome {
    match outcome {
        SettleOutcome::Ack => Outcome::Ack,
        SettleOutcome::Requeue => Outcome::Requeue { failed: false },
        SettleOutcome::RequeueFailed => Outcome::Requeue { failed: true },
        SettleOutcome::Reject => Outcome::Reject,
    }
}
