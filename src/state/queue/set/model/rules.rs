//! The behaviour of earlier feature levels. Logs of released versions are replayed, and a cluster stays at its level during a rolling
//! upgrade, so a command must have the same effect at a given level for ever.
//!
//! The other modules implement the newest level, and name no level. They differ from an earlier level in two ways:
//!
//! - A command or option is newer than that level. [`commands`](crate::set::legacy::machine::commands) answers or rewrites the command
//!   before its handler runs.
//! - A rule has changed. The handler asks whether its [`Rules`] still include that [`OldRule`].

use leveret_base::ClusterLevel;

/// A rule that a later feature level has replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OldRule {
    /// The unsent messages of a no-ack consumer are lost when it ends, and they do not keep a partition from retiring.
    UnsentMessagesAreLost,
    /// When a consumer's channel closes, all its unsettled messages count as failed deliveries.
    EveryPrefetchedMessageFails,
    /// A publish to a retired partition is refused even after the queue's deletion.
    DeletedQueueStaysMoved,
    /// A publish counts for deduplication even if the queue refuses it.
    RefusedPublishIsRemembered,
    /// A new consumer or a get does not wait for the messages that another consumer has leased ahead.
    CompetitorsOvertakeReadAhead,
    /// The commands that a node sent before it was declared lost are still applied, and a removed node keeps its pipe.
    LostNodeIsNotFenced,
    /// A partition can retire although it takes publishes.
    UnsealedPartitionRetires,
    /// No queue has a lease pool.
    NoLeasePools,
    /// A queue with only delayed messages or dead letters is empty.
    OnlyReadyMessagesCount,
    /// A queue's pending dead letters are deleted with it.
    DeadLettersGoWithTheirQueue,
    /// An outage counts as the absence of a queue's clients, so it can expire the queue or end its last consumer.
    OutageCountsAsDisuse,
    /// The messages that a lost node was sending to a no-ack consumer return to their queue.
    NoAckDeliveriesMayRepeat,
    /// A get without acknowledgements removes its message before the node has read it.
    NoAckGetRemovesUnreadMessage,
    /// A partition that gains `auto_delete` does not delete a queue whose last consumer has just left.
    NewHomeForgetsLastConsumer,
    /// A queue has one lease pool, and none with a length limit or a sole consumer. A purge or an ignored recall closes it at once.
    OnePoolForPlainQueues,
    /// An index is paged only by its own size, and those of delayed and returned messages never are.
    NoIndexBudget,
    /// A queue does not know the average size of its messages' properties.
    OverheadIsUnknown,
    /// A purge reads and releases all its pages in one step.
    PurgeReadsAllPages,
    /// A FIFO queue remembers its deduplication keys after `PurgeQueue`.
    PurgeKeepsDeduplicationKeys,
    /// A settlement or a close ends all its leases in one step, and a length limit drops all its messages in one.
    StepsAreUnlimited,
    /// The size of a message in a stream is that of its body.
    StreamsCountOnlyBodies,
    /// A declaration creates a queue again although its deletion is about to reach the topology.
    DeclarationRevivesDeletedQueue,
    /// The messages behind [`leveret_base::limits::GROUP_BLOCKED_MAX`] skipped ones wait, whatever their group.
    SkippedMessagesAreLimited,
    /// A visible message has a group only in a queue with `x-message-groups`, and no delayed message is marked as postponed.
    NoDeliveryLimits,
    /// The consumers of a queue with limited leases take turns, however many messages they hold.
    FreeSlotGoesToNextInTurn,
    /// An exchange's full cache drops the key that expires first.
    FullCacheDropsFirstToExpire,
    /// A transfer takes a duration of over 31 years for a time, and shifts it to the clock of the target.
    LongDurationsAreShifted,
    /// A dead letter has no source, so its target cannot recognise a repeat.
    DeadLettersMayRepeat,
    /// A queue forgets the numbers of forwarded messages at a limit, and so may store one twice.
    SourcesAreForgottenAtLimits,
    /// A message that waits for several targets has the number of its lists in each of them.
    EachListCountsTheOthers,
    /// A delivery that many expired messages have interrupted may wait for the queue's next event.
    DeliveryMayStopAfterExpiry,
    /// Only `at-least-once` keeps a queue with pending dead letters from expiring.
    ExpiryEndsTheWaitOfDeadLetters,
}

impl OldRule {
    /// The first level without this rule.
    fn replaced_at(self) -> ClusterLevel {
        match self {
            Self::UnsentMessagesAreLost
            | Self::EveryPrefetchedMessageFails
            | Self::DeletedQueueStaysMoved => ClusterLevel::SECOND,
            Self::RefusedPublishIsRemembered
            | Self::CompetitorsOvertakeReadAhead
            | Self::LostNodeIsNotFenced
            | Self::UnsealedPartitionRetires
            | Self::NoLeasePools => ClusterLevel::SIXTH,
            Self::OnlyReadyMessagesCount
            | Self::DeadLettersGoWithTheirQueue
            | Self::OutageCountsAsDisuse
            | Self::NoAckDeliveriesMayRepeat
            | Self::NoAckGetRemovesUnreadMessage
            | Self::NewHomeForgetsLastConsumer
            | Self::OnePoolForPlainQueues
            | Self::NoIndexBudget
            | Self::OverheadIsUnknown
            | Self::PurgeReadsAllPages
            | Self::PurgeKeepsDeduplicationKeys
            | Self::StepsAreUnlimited
            | Self::SkippedMessagesAreLimited
            | Self::NoDeliveryLimits
            | Self::StreamsCountOnlyBodies
            | Self::DeclarationRevivesDeletedQueue => ClusterLevel::SEVENTH,
            Self::FreeSlotGoesToNextInTurn
            | Self::FullCacheDropsFirstToExpire
            | Self::LongDurationsAreShifted
            | Self::DeadLettersMayRepeat => ClusterLevel::EIGHTH,
            Self::SourcesAreForgottenAtLimits
            | Self::EachListCountsTheOthers
            | Self::DeliveryMayStopAfterExpiry
            | Self::ExpiryEndsTheWaitOfDeadLetters => ClusterLevel::NINTH,
        }
    }
}

/// A state machine's feature level. Only this module and the snapshot format compare it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules(pub(crate) ClusterLevel);

impl Rules {
    /// The rules of a new state machine.
    pub const INITIAL: Self = Self(ClusterLevel::FIRST);

    pub fn at(level: ClusterLevel) -> Self {
        Self(level)
    }

    pub fn include(self, rule: OldRule) -> bool {
        self.0 < rule.replaced_at()
    }
}
