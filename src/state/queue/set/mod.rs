//! The state machine of one broker set: its queues, leases, consumers and clock.

mod annotations;
mod backlog;
mod browse;
mod capacity;
mod command;
mod dead_letters;
mod deduplication;
mod deleted;
mod delivery_limits;
mod effect;
mod enqueue;
mod get;
mod held;
mod index_budget;
#[cfg(test)]
mod invariants;
mod keys;
mod lease;
mod lease_map;
mod legacy;
mod link_credit;
mod live;
mod live_positions;
mod machine;
pub mod mqtt;
mod no_ack;
mod node_failure;
mod packed_map;
mod page_access;
mod paged_table;
mod pages;
mod part;
mod pause;
mod perform;
mod pick;
mod pool;
mod purge;
mod queue;
mod receive;
mod rescue;
mod session;
mod settle;
mod snapshot;
mod sorted;
mod stored;
mod stream;
mod stream_view;
#[cfg(test)]
mod test;
pub mod tier;
mod totals;
mod tracking;
mod transfer;
mod turns;
mod unfinished;

pub use annotations::{AnnotatedMessages, Annotations, AnnotationsFormat};
pub use browse::{BrowsedRun, MessageState};
pub use capacity::{ConsumerCapacity, QueueDemand};
pub use command::{
    Command, ConsumerConfig, Credit, DeduplicationKey, DelayedRetry, Enqueue, OriginalPublish,
    Outcome, Overflow, PublishIdentity, QueueConfig, ReceiptClaim, ReceiveOptions, RetainConfig,
    Rewind, SendState, Source, StreamRules, StreamStart, TimeoutAction,
};
pub use deduplication::{CachedKey, ExchangeCache, ExportedKeys, KeyCursor, WindowEntry};
pub use deleted::IfMissing;
pub use delivery_limits::{DeliveryLimit, DeliveryLimits, DeliveryRate, ReachedLimit};
pub use effect::{
    DeadLetter, DeathReason, Delivery, Effect, Effects, EndedLease, ReceivedRun, Refusal, Reply,
    Rewound, TimedOut,
};
pub use held::HeldMessages;
pub use index_budget::IndexBudget;
pub use keys::{KeyChange, KeyMode, KeyRole, MessageKey};
pub use live::LiveMap;
pub use live_positions::LiveSearchError;
pub use machine::{Applied, SetMachine, SnapshotError};
pub use node_failure::NodeFailure;
pub use pages::{MemoryPages, PageError, Pages};
pub use part::{ConsumerChannel, PartChange, PartStatus, PartSurvey, partition_of_group};
pub use pause::PauseState;
pub use receive::receiver_of;
pub use rescue::{QueueLoss, RescuedState};
pub use stream_view::{ReadFrom, StreamQuery, StreamRun, StreamView};
pub use totals::{QueueCounters, QueueStats, SetTotals};
pub use tracking::{TrackingAction, stream_publisher_source};
pub use transfer::{
    ClockShift, CopyProgress, PendingTransfer, TransferAction, TransferPlan, TransferStep,
};
pub use turns::turn_signal;
