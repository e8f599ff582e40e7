//! The method `Entry`, with which a node fetches messages from another node's replica or local set.
//!
//! | Message | Fields |
//! | --- | --- |
//! | request | entry index, first slot, count, the owner's incarnation, and each further index, slot and count |
//! | first response | a payload with the first run |
//! | second response, if further runs were read | their [`RunBodies`] |

use bytes::{BufMut, Bytes};
use tonic::Status;

use super::events::RunBodies;
use super::hub::HostedSet;
use crate::set_handle::ReadError;
use leveret_base::coding::Reader;
use leveret_base::{Limit, Position, PositionRun};
use leveret_log::LogError;
use leveret_raft::{TransportCause, TransportError};

/// The most runs in one request.
const RUNS_MAX: Limit<usize> = Limit::new(1024, 1);

/// A request for the first of these runs, and for as many of the next ones as the other node sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRequest {
    /// At least one.
    runs: Vec<PositionRun>,
    /// For a local set, its owner's incarnation, because each one reuses the indexes. Otherwise 0.
    owner: u64,
}

impl EntryRequest {
    /// Creates a request for the first of `runs`, which must not be empty.
    #[must_use]
    pub fn runs(runs: &[PositionRun], owner: Option<u64>) -> Self {
        Self {
            runs: runs[..runs.len().min(RUNS_MAX.get())].to_vec(),
            owner: owner.unwrap_or(0),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for (at, run) in self.runs.iter().enumerate() {
            out.put_u64_le(run.first.index());
            out.put_u32_le(run.first.slot());
            out.put_u32_le(run.count);
            if at == 0 {
                out.put_u64_le(self.owner);
            }
        }
        out.into()
    }

    fn decode(request: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(request);
        let mut runs = vec![get_run(&mut reader)?];
        let owner = reader.u64().ok()?;
        while !reader.is_empty() && runs.len() < RUNS_MAX.get() {
            runs.push(get_run(&mut reader)?);
        }
        Some(Self { runs, owner })
    }
}

fn get_index(reader: &mut Reader<'_>) -> Option<u64> {
    reader.u64().ok().filter(|index| *index < 1 << 44)
}

fn get_run(reader: &mut Reader<'_>) -> Option<PositionRun> {
    let (index, slot, count) = (get_index(reader)?, reader.u32().ok()?, reader.u32().ok()?);
    let fits = count > 0 && slot.checked_add(count)? <= Position::SLOTS_MAX;
    fits.then(|| PositionRun {
        first: Position::new(index, slot),
        count,
    })
}

fn unreadable(error: ReadError) -> Status {
    let cause = match error {
        ReadError::Gone => TransportCause::MessageGone,
        ReadError::Log(LogError::Gone { .. } | LogError::Missing { .. }) => {
            TransportCause::EntryMissing
        }
        ReadError::Discarded => TransportCause::MessageDiscarded,
        ReadError::Tiered => TransportCause::MessageTiered,
        ReadError::Behind => TransportCause::ReplicaBehind,
        _ => TransportCause::MessageUnreadable,
    };
    let error = TransportError::new(cause, format!("cannot read the entry: {error}"));
    super::status::status_of(tonic::Code::DataLoss, error)
}

/// Returns the messages of the response. `incarnation` is that of this node.
pub(super) async fn serve(
    hosted: &HostedSet,
    request: &[u8],
    incarnation: u64,
) -> Result<Vec<Bytes>, Status> {
    let request = EntryRequest::decode(request)
        .ok_or_else(|| Status::invalid_argument("invalid request for an entry"))?;
    let handle = hosted.handle.as_ref();
    let handle = handle.ok_or_else(|| Status::invalid_argument("the topology has no messages"))?;
    let payloads = match hosted.group.is_some() || request.owner == incarnation {
        true => handle.load_from_this_node(&request.runs).await,
        false => Err(ReadError::Gone),
    };
    let mut messages = payloads.map_err(unreadable)?;
    if messages.len() > 1 {
        let further = RunBodies::join(messages.drain(1..));
        messages.push(further);
    }
    Ok(messages)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn request_has_the_released_encoding() {
        let runs = [(7, 1, 2), (9, 0, 1)].map(|(index, slot, count)| PositionRun {
            first: Position::new(index, slot),
            count,
        });
        let request = EntryRequest::runs(&runs, Some(5));
        let bytes = request.encode();
        assert_eq!(EntryRequest::decode(&bytes), Some(request));
        assert_eq!(
            bytes[..24],
            [
                7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0
            ]
        );
        for (length, expected) in [
            (12, None),
            (16, None),
            (24, Some(EntryRequest::runs(&runs[..1], Some(5)))),
            (36, None),
        ] {
            assert_eq!(EntryRequest::decode(&bytes[..length]), expected, "{length}");
        }
    }
}
