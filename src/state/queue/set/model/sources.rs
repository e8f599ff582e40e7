//! The commands by which a queue takes forwarded messages once and in order, and later forgets their sources (feature level 9).

use std::collections::{BTreeMap, BTreeSet};

use super::deduplication::Gaps;
use super::publish::PublishOptions;
use leveret_base::{QueueId, SetId, SourceSequence, Timestamp, fields, variants};

/// A message that a broker set's leader forwards. It follows the command in the entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedPublish {
    /// Its source and its number.
    pub sequence: SourceSequence,
    /// The source has finished all lower numbers for these queues.
    pub floor: u64,
    /// The broker set that has the source.
    pub origin: SetId,
    /// That set's [round](UnfinishedSources::round) when its leader found the message unfinished.
    pub round: u64,
    /// Each queue, with the number that it must have taken before this one, or 0.
    pub queues: Vec<(QueueId, u64)>,
    /// The effect of a length limit.
    pub when_full: WhenFull,
    /// Most publishes have no options.
    pub options: Option<Box<PublishOptions>>,
    /// The size of the body.
    pub size: u32,
    /// The slot of its message. The entry's reader sets this and the next field.
    pub slot: u32,
    /// The size of the message with its properties and routing.
    pub whole_size: u32,
}

/// What a queue that refuses publishes at its length limit does with a forwarded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It refuses the message, which its source sends again.
    Wait,
    /// It refuses the message for good.
    Drop,
    /// It stores the message, because its transaction has been committed.
    Store,
}

/// A broker set's answer to the question which of some queues still have messages to forward.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnfinishedSources {
    /// A number that rises with each answer. A publish with a lower round was prepared before this answer.
    pub round: u64,
    /// The queues that have such messages, or may have taken them to another set.
    pub queues: BTreeSet<QueueId>,
}

/// The sources that have finished all their messages, so that no queue need remember them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinishedSources {
    /// Their names.
    pub names: BTreeSet<u128>,
    /// The target's time before their sets were asked. A queue keeps a source that has sent a message since.
    pub asked_at: Timestamp,
    /// The round of each set's answer.
    pub rounds: BTreeMap<SetId, u64>,
}

/// What one queue knows about one source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceProgress {
    /// The time of its last message.
    pub last_used: Timestamp,
    /// The highest [floor](ForwardedPublish::floor) so far.
    pub floor: u64,
    /// The numbers from the floor on that the queue has taken.
    pub taken: Gaps,
    /// The broker sets that have sent its messages. There are several if its queue has moved, and none below feature level 9.
    pub origins: Vec<SetId>,
}

/// What one queue [remembers](crate::set::deduplication) of the messages that broker sets have forwarded to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownSources {
    /// The sources that may still repeat a message.
    pub by_name: BTreeMap<u128, SourceProgress>,
    /// For each broker set, the round in which the queue has last forgotten one of its sources.
    pub rounds: BTreeMap<SetId, u64>,
}

/// Returns the ID of the lists that have a source.
#[must_use]
pub fn queue_of_source(name: u128) -> QueueId {
    QueueId((name >> 64) as u64)
}

fields!(ForwardedPublish { sequence, floor, origin, round, queues, when_full, options, size } + { slot, whole_size });
variants!(WhenFull { 0 => Wait, 1 => Drop, 2 => Store });
fields!(UnfinishedSources { round, queues });
fields!(FinishedSources {
    names,
    asked_at,
    rounds
});
fields!(SourceProgress {
    last_used,
    floor,
    taken,
    origins
});
fields!(KnownSources { by_name, rounds });
