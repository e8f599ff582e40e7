//! One broker set's side of a queue move (feature level 6).
//!
//! The part of a queue in the old broker set is *sealed*: it refuses publishes and delivers its backlog. The part in the new set is
//! *held*: it stores publishes and delivers nothing until it is released. The deduplication window and the numbers of the last
//! [forwarded messages](crate::set::deduplication) are copied in between.
//!
//! From level 7 on, a partition [holds only its new messages](crate::set::queue::work::holds), so it need not be empty.
//!
//! Invariant: a change whose epoch is lower than the last one applied does nothing, so a former coordinator cannot undo the work
//! of its successor. The coordinator is in `leveret_control`.

use super::deduplication::{KeyCursor, WindowEntry};
use super::pause::PauseState;
use super::sources::KnownSources;
use leveret_base::coding::{Fixed, List, Maybe, Plain, PlusOne};
use leveret_base::{SessionId, SetId, fields};

/// The channel of a consumer. A consumer has a different ID in each partition of its queue, but the same channel.
pub type ConsumerChannel = (SessionId, u16);

/// A change to a queue's partition in one broker set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartChange {
    /// Accept publishes and stop delivering. Fails with `Reply::NotEmpty` if the partition has ready or leased messages.
    Hold,
    /// Add keys to the deduplication window.
    Import(Vec<WindowEntry>),
    /// Remember forwarded messages, as `Command::ExportForwarded` has returned them.
    ImportForwarded(Vec<WindowEntry>),
    /// Deliver again. The consumer on this channel, if there is one, becomes the single active consumer.
    Release { active: Option<ConsumerChannel> },
    /// Refuse publishes.
    Seal,
    /// Accept publishes again.
    Open,
    /// Count this number and size of messages in other partitions towards the length limit. With `drop-head`, the partition drops released
    /// messages for them once. This change and the following ones need feature level 7.
    CountOthers { size: (u64, u64) },
    /// Accept publishes, and deliver only the earlier messages. The hold's ID is this command's epoch. Fails with `Reply::NotEmpty` if the
    /// partition has too many holds.
    HoldNew,
    /// Like `Release`, for the holds up to this ID.
    ReleaseUpTo {
        hold: u64,
        active: Option<ConsumerChannel>,
    },
    /// Apply the first hold only to these message groups.
    AwaitGroups(Vec<u32>),
    /// The queue's home has auto-deleted it. Unless a client has used this partition, it does the same when it becomes the home.
    Abandon,
    /// Change nothing, and reply `Reply::Keys` with the next part of the deduplication window. This replaces `Command::ExportWindow`.
    ExportKeys(KeyCursor),
    /// Add such keys to the deduplication window. If they are from one of several partitions, no sequence number counts as stored.
    /// Without keys, that applies to all publishers that this partition knows.
    ImportKeys { keys: Vec<u8>, is_partial: bool },
    /// Change nothing, and reply `Reply::Survey`. New messages go to `active`. `set` is normally the partition's own.
    /// For message groups, both are the keys that partitions keep when they move.
    Survey { set: SetId, active: Vec<SetId> },
    /// Change nothing, and reply `Reply::Sources`. This change and the next need feature level 9.
    ExportSources,
    /// Remember those sources too.
    ImportSources(Box<KnownSources>),
}

/// The state of a partition that decides when held messages are released. A *released* message precedes all of the partition's holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartSurvey {
    /// Its counts include held messages.
    pub status: PartStatus,
    /// The ID of its oldest hold.
    pub first_hold: Option<u64>,
    /// Whether it has more than one hold.
    pub has_later_hold: bool,
    /// The ID of the hold that was released last, or 0 if it has delivered from its start.
    pub last_release: Option<u64>,
    /// Whether a released message can be delivered, or has possibly not been sent to its client yet.
    pub has_undelivered: bool,
    /// Whether a released message is delayed.
    pub has_delayed: bool,
    /// The number and the size of the messages that count towards the length limit.
    pub size: (u64, u64),
    /// The ID of the last handover in which its messages have left the named set, or 0.
    pub handover: u64,
    /// The next offset of a stream.
    pub stream_end: u64,
    /// The message groups that have messages here, but whose new ones go to another partition. `None` if they cannot be listed yet.
    pub leaving_groups: Option<Vec<u32>>,
}

/// Below feature level 7, a partition holds all its messages or none.
impl From<PartStatus> for PartSurvey {
    fn from(status: PartStatus) -> Self {
        Self {
            status,
            first_hold: status.held.then_some(0),
            last_release: (!status.held).then_some(0),
            has_undelivered: !status.held && status.undelivered > 0,
            has_delayed: !status.held && status.delayed > 0,
            ..Self::default()
        }
    }
}

/// Returns the partition that takes the new messages of a group. Adding or removing a partition reassigns only that partition's groups.
/// Stored messages depend on this function, so it must never change.
#[must_use]
pub fn partition_of_group(group: u32, active: &[SetId]) -> Option<SetId> {
    let mix = |value: u64| (value ^ (value >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    active
        .iter()
        .copied()
        .max_by_key(|set| mix(mix(mix(u64::from(group) << 32 | u64::from(set.0)))))
}

/// The state of a queue partition, as needed by a move or a pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartStatus {
    /// Whether it refuses publishes.
    pub sealed: bool,
    /// Whether it withholds deliveries.
    pub held: bool,
    /// Messages that are ready, or leased ahead and possibly not yet sent to a client.
    pub undelivered: u64,
    /// Messages that are delivered and not yet acknowledged or, without acknowledgements, not yet written to the socket.
    pub leased: u64,
    /// Delayed messages.
    pub delayed: u64,
    /// Dead letters that have not reached their target queue yet.
    pub dead_letters: u64,
    /// Messages retained for rewind.
    pub retained: u64,
    /// The channel of the single active consumer.
    pub active: Option<ConsumerChannel>,
    /// The newest pause state that has reached it.
    pub pause: PauseState,
}

fields!(PartStatus { sealed, held, undelivered, leased, delayed, dead_letters, retained, active as Maybe<(Plain, Fixed)>, pause });
fields!(PartSurvey {
    status,
    first_hold as PlusOne,
    last_release as PlusOne,
    has_undelivered,
    has_delayed,
    has_later_hold,
    size,
    handover,
    stream_end,
    leaving_groups as Maybe<List<Fixed>>,
});
