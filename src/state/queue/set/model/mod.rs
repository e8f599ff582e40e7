//! The values that cross the state machine's boundary: commands, settings, effects, replies and statistics.

mod command;
mod config;
mod deduplication;
pub(super) mod delivery_limits;
mod effect;
mod forward;
pub(super) mod keys;
mod mqtt;
pub(super) mod part;
mod pause;
mod publish;
pub(super) mod rules;
mod sources;
mod totals;
mod transaction;
mod transfer;

pub use self::command::{
    Annotations, AnnotationsFormat, Command, Enqueue, IfMissing, NodeFailure, Outcome,
    ReceiptClaim, ReceiveOptions, Rewind, SendState, Source, TrackingAction,
};
pub use self::config::{
    ConsumerConfig, Credit, DelayedRetry, Overflow, QueueConfig, RetainConfig, StreamRules,
    StreamStart, TimeoutAction,
};
pub use self::deduplication::{
    CachedKey, DeduplicationKey, ExchangeCache, ExportedKeys, Gaps, KeyCursor, OriginalPublish,
    PublishIdentity, WindowEntry,
};
pub(crate) use self::delivery_limits::TokenBucket;
pub use self::delivery_limits::{DeliveryLimit, DeliveryLimits, DeliveryRate, ReachedLimit};
pub use self::effect::{
    DeadLetter, DeathReason, Delivery, Effect, Effects, EndedLease, LateReason, ReceivedRun,
    Refusal, Reply, Rewound, TimedOut,
};
pub use self::forward::{
    ForwardReport, ForwardResult, Forwarding, OutgoingBatch, OutgoingList, TargetLists, TargetName,
};
pub use self::keys::{KeyChange, KeyMode, KeyRole, MessageKey};
pub use self::mqtt::{
    MqttAction, MqttConnect, MqttDisconnect, MqttDutyId, MqttDutyKind, MqttMessage, MqttRetain,
    MqttSessionRecord, MqttWill, OwnerNode, RetainedLimits, RetainedWriter,
};
pub use self::part::{ConsumerChannel, PartChange, PartStatus, PartSurvey, partition_of_group};
pub use self::pause::PauseState;
pub use self::publish::PublishOptions;
pub(crate) use self::rules::{OldRule, Rules};
pub use self::sources::{
    FinishedSources, ForwardedPublish, KnownSources, SourceProgress, UnfinishedSources, WhenFull,
    queue_of_source,
};
pub use self::totals::{DiscardReason, QueueCounters, QueueLoss, QueueStats, SetTotals};
pub use self::transaction::{
    Commit, CommitConditions, CommitRefusal, CommitRequest, CommittedNumbers, CommittedPart,
    LeaseSettlement, Preparation, RequiredRoom, Resolution, StagedPublish, StagedTarget,
    TransactionId,
};
pub use self::transfer::TransferAction;
