//! Finds a queue's messages by their keys.
//!
//! The records are sorted by the start of the key, and then by position. A run knows both, so its record can be removed without a read.
//!
//! Invariant: every record belongs to a message that is in the queue. Otherwise the queue would drop publishes without a reason.

use super::page_access::PageContext;
use super::paged_table::{PagedTable, TableRecord};
use super::pages::NEVER;
use super::piece::Piece;
use crate::set::model::MessageKey;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, Timestamp, limits};

/// The place of one message with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyRecord {
    start: u32,
    rest: u64,
    pub position: Position,
    pub level: u8,
    pub group: u32,
    /// The end of its last delay, or 0. If that is in the future, the message is delayed.
    pub due: Timestamp,
    pub expires_at: Option<Timestamp>,
}

impl KeyRecord {
    fn new(rest: u64, piece: &Piece, due: Timestamp) -> Self {
        let run = piece.run;
        Self {
            start: run.key,
            rest,
            position: run.first,
            level: piece.level,
            group: run.group,
            due,
            expires_at: Some(run.expires_at).filter(|at| *at != NEVER),
        }
    }
}

impl TableRecord for KeyRecord {
    type Id = (u32, Position);
    const KIND: u8 = 0;

    fn id(&self) -> Self::Id {
        (self.start, self.position)
    }

    fn filter_key((start, _): Self::Id) -> u32 {
        start
    }

    fn due(&self) -> Timestamp {
        self.due
    }

    fn log_index(&self) -> u64 {
        self.position.index()
    }
}

impl Stored for KeyRecord {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.start.to_le_bytes());
        out.extend_from_slice(&self.rest.to_le_bytes());
        (
            (self.position, self.level, self.group),
            self.due,
            self.expires_at,
        )
            .put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (start, rest) = (from.u32()?, from.u64()?);
        let ((position, level, group), due, expires_at) = Stored::get(from)?;
        Ok(Self {
            start,
            rest,
            position,
            level,
            group,
            due,
            expires_at,
        })
    }
}

/// The keys of one queue.
pub(crate) type KeyTable = PagedTable<KeyRecord>;

impl KeyTable {
    /// Returns the records of a key, the oldest first, from a position on.
    pub fn find(&self, key: MessageKey, from: Position, store: &mut PageContext) -> Vec<KeyRecord> {
        let range = ((key.start, from), (key.start, Position(u64::MAX)));
        self.search(
            range,
            limits::MESSAGES_PER_KEY_MAX,
            |record| record.rest == key.rest,
            store,
        )
    }

    pub fn insert(&mut self, key: MessageKey, piece: &Piece, store: &mut PageContext) {
        self.add(KeyRecord::new(key.rest, piece, Timestamp(0)), store);
    }

    /// Records a message's new level, expiry or due time.
    pub fn update(&mut self, piece: &Piece, due: Timestamp, store: &mut PageContext) {
        self.replace(
            (piece.run.key, piece.run.first),
            |old| KeyRecord::new(old.rest, piece, due),
            store,
        );
    }

    /// Removes the records of all messages that are neither `leased` nor due after `now`.
    pub fn purge(&mut self, leased: Vec<Piece>, now: Timestamp, store: &mut PageContext) {
        let kept = leased
            .into_iter()
            .map(|piece| (piece.run.key, piece.run.first));
        self.remove_due(kept.filter(|(key, _)| *key != 0).collect(), now, store);
    }
}
