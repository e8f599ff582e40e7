//! Reads old entries for a peer that [repairs](super::repair) one of its files.
//!
//! An entry that has moved to blocks is put together from the runs that are left of it. Its record has no header.

use std::io;

use bytes::Bytes;

use super::Group;
use super::liveness::ExtractSlots;
use super::snapshot::blocking;
use leveret_base::{Limit, Position};
use leveret_log::{BlockReader, Log, LogError, Record};

/// Payload bytes per response, unless a single record is larger.
const RESPONSE_BYTES: Limit<usize> = Limit::new(1024 * 1024, 1);

/// Records returned by a peer, and the range that they cover.
pub(super) struct PeerRecords {
    /// The last entry the peer has applied.
    pub(super) applied: u64,
    /// `records` holds all requested entries before this index that the peer still has.
    pub(super) next: u64,
    pub(super) records: Vec<Record>,
}

impl Group {
    /// Reads the applied entries in `first..end` that this replica still has.
    pub(super) async fn read_for_peer(&self, first: u64, end: u64) -> Result<PeerRecords, String> {
        if self.shared().has_given_up_files() {
            return Err("this replica has deleted its outdated files".to_owned());
        }
        let applied = self.shared().applied_index().unwrap_or(0);
        let (log, extract) = (
            self.shared().log.clone(),
            self.shared().machine.lock().slot_extractor(),
        );
        let read = move || read_records(&log, extract, first, end.min(applied + 1));
        let (records, next) = blocking(read).await.map_err(|error| error.to_string())?;
        Ok(PeerRecords {
            applied,
            next,
            records,
        })
    }
}

/// Returns the first records of `first..end`, and the index up to which there are no others.
fn read_records(
    log: &Log,
    extract: ExtractSlots,
    first: u64,
    end: u64,
) -> io::Result<(Vec<Record>, u64)> {
    let file = log.block_file_from(first);
    let (records, end) = match file {
        Some(file) if file.first <= first => {
            let end = end.min(file.last + 1);
            (
                log.block_reader(first)
                    .and_then(|reader| from_blocks(reader, extract, first, end)),
                end,
            )
        }
        _ => {
            let end = file.map_or(end, |file| end.min(file.first));
            (log.read_surviving(first, end, RESPONSE_BYTES.get()), end)
        }
    };
    let records = records.map_err(io::Error::other)?;
    let next = records.last().map_or(end, |last| last.index + 1);
    // The peer takes an entry that is left out as released.
    if log
        .block_file_from(first)
        .is_some_and(|now| Some(now) != file && now.first < next)
    {
        return Err(io::Error::other(
            "the entries were moved while they were being read",
        ));
    }
    Ok((records, next))
}

fn from_blocks(
    mut reader: BlockReader,
    extract: ExtractSlots,
    first: u64,
    end: u64,
) -> Result<Vec<Record>, LogError> {
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, Position::new(first, 0));
    while bytes < RESPONSE_BYTES.get()
        && let Some(found) = reader
            .seek(next)?
            .filter(|found| found.run.first.index() < end)
    {
        let index = found.run.first.index();
        match join_entry(&mut reader, extract, index) {
            Ok(payload) => {
                bytes += payload.len();
                records.push(Record {
                    index,
                    meta: Bytes::new(),
                    payload,
                });
            }
            Err(error) if records.is_empty() => return Err(error),
            // The peer may not need this entry.
            Err(_) => break,
        }
        next = Position::new(index + 1, 0);
    }
    Ok(records)
}

fn join_entry(
    reader: &mut BlockReader,
    extract: ExtractSlots,
    index: u64,
) -> Result<Bytes, LogError> {
    let (mut parts, mut slots, mut next) = (Vec::new(), Vec::new(), Position::new(index, 0));
    while let Some(found) = reader
        .seek(next)?
        .filter(|found| found.run.first.index() == index)
    {
        parts.push(reader.run_at(found.run.first)?.payload);
        slots.push(found.run.slots());
        next = found.run.end();
    }
    extract(&parts, &slots).ok_or(LogError::Gone { index })
}
