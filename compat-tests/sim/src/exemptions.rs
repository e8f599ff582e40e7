//! The cases in which a check is skipped or a violation is excused. Each is counted, so that none can hide much without being noticed.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// A process runs one seed.
static COUNTS: Mutex<BTreeMap<Exemption, u64>> = Mutex::new(BTreeMap::new());
const LABEL: &str = "exemptions [";

/// A name that begins with `Skip` counts checks that were not made. The others count violations that were excused. The reason for each is
/// given where it applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    LossInMissingQueue,
    LossInPurge,
    LossWithoutAcks,

    RepeatAfterPurge,
    RepeatAfterRewind,
    RepeatInMissingQueue,
    RepeatThroughLink,

    OrderAcrossPartition,
    OrderAfterDeparture,
    OrderFromLeasePool,
    OrderOfLateAbandonedSend,
    OrderOfMovedDeadLetters,
    OrderOfMovedEvents,
    OrderOfUnreadable,
    SkipOrderOfAbandonedSend,
    SkipOrderOfDelayed,
    SkipOrderOfMoved,
    SkipOrderOfRetried,

    OverlapAfterPurge,
    OverlapWithEndedConsumer,
    SkipOverlapInDeletedQueue,
    SkipOverlapOfUnheld,

    EarlyAfterClockJump,
    EarlyAfterTransfer,
    RateAfterClockJump,
    InFlightBesideMover,
    KeyAfterLoad,
    MqttSessionInBackup,
    MqttUnacknowledgedStatus,

    SkipDeadLetter,
    SkipDelayedTransfer,
    SkipDeliveryFromBackup,
    SkipRouteWithoutQuorum,
    SkipSqsReceiveCount,

    SkipStallOfConsumer,
    SkipStallWhileHeld,
    SkipHotSpot,
    SkipQueueInLostSet,
    SkipSickNode,
    NoConfirmAtLengthLimit,
    StalledDiskAfterEarlyWrites,
    TermAfterDecision,
    TermAfterEarlyWrite,
    TermAfterStalledDisk,

    ExitAfterDiskFault,
    ExitNotAdmitted,
    SpreadByOperator,
    UnfinishedMoveOfBank,
    SkipForgettingSources,
}

impl Exemption {
    pub fn count(self) {
        *COUNTS.lock().entry(self).or_default() += 1;
    }

    /// Returns `condition`, and counts the exemption if that is true. Call it only when it decides the outcome.
    pub fn applies_if(self, condition: bool) -> bool {
        if condition {
            self.count();
        }
        condition
    }
}

/// Returns the counts of this run, for its last line.
pub fn summary() -> String {
    let counts = COUNTS.lock();
    let counts = counts.iter().map(|(one, count)| format!("{one:?}={count}"));
    format!("{LABEL}{}]", Vec::from_iter(counts).join(" "))
}

/// Reads the counts in the last line of a run.
pub fn parse(line: &str) -> impl Iterator<Item = (&str, u64)> {
    let list = line.split_once(LABEL).map_or("", |(_, list)| list);
    list.split([' ', ']']).filter_map(|word| {
        let (name, count) = word.split_once('=')?;
        Some((name, count.parse().ok()?))
    })
}
