//! The queue machine of one broker set: every queue of the set, its leases, consumers and clock.

mod active;
mod ahead;
mod command;
mod dead;
mod deduplication;
mod delayed;
mod deliver;
mod effect;
mod enqueue;
mod groups;
mod held;
#[cfg(test)]
mod invariants;
mod lease;
mod level;
mod live;
mod look;
mod machine;
mod pages;
mod part;
mod past;
mod perform;
mod pick;
mod queue;
mod reader;
mod ready;
mod receive;
mod session;
mod settle;
mod snapshot;
mod stored;
mod stream;
mod stream_rules;
#[cfg(test)]
mod test;
mod totals;

pub use command::{
    Claim, Command, ConsumerConfig, Credit, DelayedRetry, Enqueue, First, Keeps, Key, Outcome,
    Overdue, Overflow, QueueConfig, Rewind, Source, StreamRules, StreamStart, Wish,
};
pub use deduplication::WindowEntry;
pub use effect::{
    DeadLetter, DeathReason, Delivery, Effect, Effects, Ended, ReceivedRun, Reply, Rewound,
    TimedOut,
};
pub use held::Held;
pub use live::LiveMap;
pub use look::{Seen, State};
pub use machine::{Applied, SetMachine, SnapshotError};
pub use pages::{MemoryPages, PageError, Pages};
pub use part::{ConsumerChannel, PartChange, PartStatus};
pub use receive::receiver_of;
pub use totals::{Flow, QueueStats, Totals};
