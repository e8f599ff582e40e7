//! The description of an object, and of the places that messages have in it.

use std::fmt;

use crate::set::index::SlotLayout;
use leveret_base::{PositionRun, SetId, fields, newtypes, variants};

/// The name of a subdirectory of a [`TierHome`]. Only the cluster that has chosen or claimed it deletes the objects there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerId(pub u64);

impl fmt::Display for OwnerId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}/", self.0)
    }
}

/// The name of an object. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    /// The round in which its upload began.
    pub(super) round: u64,
    /// The set's owner ID at that time.
    pub(super) owner: OwnerId,
    pub(super) random: u64,
}

impl fmt::Display for ObjectId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{}{:08}-{:016x}.blk",
            self.owner, self.round, self.random
        )
    }
}

impl ObjectId {
    /// Returns another name of the same round.
    #[must_use]
    pub fn with_random(self, random: u64) -> Self {
        Self { random, ..self }
    }

    /// Reads the end of an object's key.
    #[must_use]
    pub fn from_key(key: &str) -> Option<Self> {
        let mut parts = key.strip_suffix(".blk")?.rsplit('/');
        let (round, random) = parts.next()?.split_once('-')?;
        Some(Self {
            round: round.parse().ok()?,
            owner: OwnerId(u64::from_str_radix(parts.next()?, 16).ok()?),
            random: u64::from_str_radix(random, 16).ok()?,
        })
    }
}

/// The place of an object's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectPlace {
    /// The set's [`TierHome`].
    Bucket,
    /// The messages of this entry are its chunks. A recall and a restored backup keep objects there.
    Log(u64),
    /// An operator has given it up. Its messages are dropped when their turn comes.
    Discarded,
}

/// A block file that all replicas share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierObject {
    /// Its name.
    pub id: ObjectId,
    /// The place of its bytes.
    pub place: ObjectPlace,
    /// Its size.
    pub bytes: u64,
    /// The offset at which its blocks end.
    pub index_at: u64,
    /// The CRC of everything from there on.
    pub index_crc: u32,
}

impl TierObject {
    /// The size of the chunks of an object in the log.
    pub const CHUNK_BYTES: u32 = 64 * 1024;

    /// Describes a block file whose blocks end at `index_at`.
    #[must_use]
    pub fn of(id: ObjectId, place: ObjectPlace, file: &[u8], index_at: u64) -> Self {
        Self {
            id,
            place,
            bytes: file.len() as u64,
            index_at,
            index_crc: crc32fast::hash(&file[index_at as usize..]),
        }
    }
}

/// A broker set's directory in a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierHome {
    /// The bucket and the configured prefix, as a URL.
    pub location: String,
    /// The directory below that. It has a random part, so a restored backup gets another one.
    pub directory: String,
}

impl TierHome {
    /// Returns the key of an object in the directory.
    pub fn key(&self, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.directory)
    }

    /// Returns the URL of an object or a subdirectory.
    pub fn url(&self, name: impl fmt::Display) -> String {
        format!("{}/{}", self.location, self.key(name))
    }
}

/// The source and the layout of each transfer since an object was written, oldest first.
type Moves = Vec<(SetId, SlotLayout)>;

/// Entries whose messages are in one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TieredRange {
    pub last: u64,
    pub object: ObjectId,
    pub moves: Moves,
}

impl TieredRange {
    pub(super) fn locate(&self, run: PositionRun) -> TieredRun {
        let first = self.moves.iter().rfold(run.first, |position, (_, layout)| {
            layout.position_of(position.slot())
        });
        TieredRun {
            run,
            stored: PositionRun { first, ..run },
            origin: self.moves.first().map(|(set, _)| *set),
        }
    }
}

/// Messages in an object.
#[derive(Clone, Copy, Debug)]
pub struct TieredRun {
    /// Their positions in this broker set.
    pub run: PositionRun,
    /// The positions by which the object knows them.
    pub stored: PositionRun,
    /// The broker set that wrote the object, if their queue has moved since.
    pub origin: Option<SetId>,
}

/// The messages to read from one object.
#[derive(Clone, Debug)]
pub struct ObjectRuns {
    /// The object.
    pub object: TierObject,
    /// The directory of its broker set.
    pub home: Option<TierHome>,
    /// The messages.
    pub runs: Vec<TieredRun>,
}

/// The object that holds the messages of a transfer's step. The target's leader has the bucket copy it, and names that copy here.
#[derive(Clone, Debug)]
pub struct ObjectReference {
    /// The object.
    pub object: TierObject,
    /// The source's directory.
    pub home: Option<TierHome>,
    pub(crate) moves: Moves,
}

fields!(ObjectId {
    round,
    owner,
    random
});
variants!(ObjectPlace { 0 => Bucket, 1 => Log(index), 2 => Discarded });
fields!(TierObject {
    id,
    place,
    bytes,
    index_at,
    index_crc
});
fields!(TierHome {
    location,
    directory
});
fields!(TieredRange {
    last,
    object,
    moves
});
fields!(ObjectReference {
    object,
    home,
    moves
});

newtypes!(OwnerId);
