//! The state machine of one broker set: its queues, leases, consumers and clock.
//!
//! Its directories are layers. Each may use only those above it in this table, and `tidy.rs` checks that.
//!
//! | Layer | Content |
//! | --- | --- |
//! | [`model`] | Commands, settings, effects and statistics |
//! | [`index`] | Lists of positions, and their pages |
//! | [`backlog`] | The ready messages of a work queue, and their order |
//! | [`consumers`] | Consumers and their leases |
//! | [`deduplication`] | The keys and numbers of stored publishes |
//! | [`mqtt`] | MQTT's sessions and retained messages |
//! | [`tier`] | The objects in the bucket |
//! | [`queue`] | One queue of any kind |
//! | [`machine`] | The state machine itself: the commands and queries that concern several of these |
//!
//! [`legacy`] has the parts of these layers that only the data of earlier releases needs.

mod backlog;
mod consumers;
mod deduplication;
mod index;
mod legacy;
mod machine;
mod model;
pub mod mqtt;
mod queue;
#[cfg(test)]
mod test;
pub mod tier;

pub use consumers::{AnnotatedMessages, HeldMessages, receiver_of};
pub use index::{ClockShift, IndexBudget, LiveMap, MemoryPages, PageError, Pages};
pub use machine::{
    Applied, BrowsedRun, ConsumerCapacity, CopyProgress, FoundRuns, LiveMessages, LiveSearchError,
    MessageState, OutgoingView, PendingTransfer, QueueDemand, QueueView, ReadFrom, RescuedState,
    SetMachine, SnapshotError, StreamQuery, StreamRun, StreamView, TransferPlan, TransferStep,
};
pub use model::{
    Annotations, AnnotationsFormat, CachedKey, Command, Commit, CommitConditions, CommitRefusal,
    CommitRequest, CommittedNumbers, CommittedPart, ConsumerChannel, ConsumerConfig, Credit,
    DeadLetter, DeathReason, DeduplicationKey, DelayedRetry, Delivery, DeliveryLimit,
    DeliveryLimits, DeliveryRate, DiscardReason, Effect, Effects, EndedLease, Enqueue,
    ExchangeCache, ExportedKeys, FinishedSources, ForwardReport, ForwardResult, ForwardedPublish,
    Forwarding, Gaps, IfMissing, KeyChange, KeyCursor, KeyMode, KeyRole, KnownSources, LateReason,
    LeaseSettlement, MessageKey, NodeFailure, OriginalPublish, Outcome, OutgoingBatch,
    OutgoingList, Overflow, PartChange, PartStatus, PartSurvey, PauseState, Preparation,
    PublishIdentity, PublishOptions, QueueConfig, QueueCounters, QueueLoss, QueueStats,
    ReachedLimit, ReceiptClaim, ReceiveOptions, ReceivedRun, Refusal, Reply, RequiredRoom,
    Resolution, RetainConfig, Rewind, Rewound, SendState, SetTotals, Source, SourceProgress,
    StagedPublish, StagedTarget, StreamRules, StreamStart, TargetLists, TargetName, TimedOut,
    TimeoutAction, TrackingAction, TransactionId, TransferAction, UnfinishedSources, WhenFull,
    WindowEntry, partition_of_group, queue_of_source,
};
pub use queue::{stream_publisher_source, turn_signal};
