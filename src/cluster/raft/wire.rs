//! Wire encoding of the Raft messages between members.
//!
//! A request is a version, a kind and fields. A response is a version, a status and fields. The entry payloads of an AppendEntries request
//! follow its fields as separate buffers, so they are not copied when sent or received.
//!
//! Decoding never panics, and never reserves more memory than the input holds. The messages are sent by [`super::network`] and handled by
//! [`super::request_handler`].

use bytes::{BufMut, Bytes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use super::PeerFrame;
use super::codec::{self, RaftCodecError};
use super::peer_records::PeerRecords;
use super::types::{RaftTypes, Vote};
use leveret_base::coding::{Reader, Stored, Writer};
use leveret_log::Record;

const COMMIT_NOTICE: u8 = 1;

const VOTE: u8 = 1;
const PRE_VOTE: u8 = 2;
const TRANSFER: u8 = 3;
const RECORDS: u8 = 4;
const HOLDINGS: u8 = 5;
const COMPARISON: u8 = 6;

const OK: u8 = 0;
const REFUSED: u8 = 1;
const HIGHER_VOTE: u8 = 2;
const FAILED: u8 = 3;

/// Minimum size of an entry in the fields of an AppendEntries request: term, kind byte and payload length.
const ENTRY_FIELDS_MIN: usize = 11;

/// A decoded request.
#[derive(Debug)]
pub(super) enum RaftRequest {
    Vote {
        request: VoteRequest<RaftTypes>,
        is_pre_vote: bool,
        /// Whether the leader of the previous term has asked the candidate to take over.
        is_transfer: bool,
    },
    Transfer(TransferLeaderRequest<RaftTypes>),
    /// A request for applied entries, from the first index up to but excluding the second.
    Records(u64, u64),
    /// A request for what the replica has of a snapshot whose last entry is of this term.
    Holdings(u64),
    /// A request for the checksums, and for the entry with this index unless it is 0.
    Comparison(u64),
}

fn start_frame(kind: u8) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    codec::put_version(&mut out);
    out.put_u8(kind);
    out
}

/// Encodes a vote or pre-vote request.
pub(super) fn put_vote_request(request: &VoteRequest<RaftTypes>, pre: bool) -> PeerFrame {
    let mut out = start_frame(if pre { PRE_VOTE } else { VOTE });
    codec::put_vote(&mut out, &request.vote);
    codec::put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_flag(request.leadership_transfer_from.is_some());
    vec![out.into()]
}

/// Encodes a leadership transfer request.
pub(super) fn put_transfer(request: &TransferLeaderRequest<RaftTypes>) -> PeerFrame {
    let mut out = start_frame(TRANSFER);
    codec::put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    codec::put_log_id(&mut out, request.last_log_id());
    vec![out.into()]
}

/// Decodes any request except AppendEntries.
pub(super) fn request(frame: &Bytes) -> Result<RaftRequest, RaftCodecError> {
    let mut reader = Reader::new(frame);
    codec::read_version(&mut reader)?;
    match reader.u8()? {
        kind @ (VOTE | PRE_VOTE) => {
            let vote = codec::read_vote(&mut reader)?;
            Ok(RaftRequest::Vote {
                request: VoteRequest::new(vote, codec::read_log_id(&mut reader)?),
                is_pre_vote: kind == PRE_VOTE,
                is_transfer: reader.flag()?,
            })
        }
        TRANSFER => {
            let from = codec::read_vote(&mut reader)?;
            let to = reader.u64()?;
            let last = codec::read_log_id(&mut reader)?;
            Ok(RaftRequest::Transfer(TransferLeaderRequest::new(
                from, to, last,
            )))
        }
        RECORDS => Ok(RaftRequest::Records(reader.u64()?, reader.u64()?)),
        COMPARISON => Ok(RaftRequest::Comparison(reader.u64()?)),
        HOLDINGS => Ok(RaftRequest::Holdings(reader.u64()?)),
        other => Err(RaftCodecError::Kind(other)),
    }
}

/// Encodes a request for the applied entries in `first..end`.
pub(super) fn put_records_request(first: u64, end: u64) -> PeerFrame {
    let mut out = start_frame(RECORDS);
    out.put_u64_le(first);
    out.put_u64_le(end);
    vec![out.into()]
}

/// Encodes the response to a records request.
pub(super) fn put_records_response(response: &PeerRecords) -> Bytes {
    let mut out = start_frame(OK);
    out.put_u64_le(response.applied);
    out.put_u64_le(response.next);
    out.put_varint(response.records.len() as u64);
    for record in &response.records {
        out.put_u64_le(record.index);
        out.put_blob(&record.meta);
        out.put_blob(&record.payload);
    }
    out.into()
}

/// Decodes the response to a records request. The payloads are slices of `bytes`.
pub(super) fn decode_records_response(bytes: &Bytes) -> Result<PeerRecords, RaftResponseError> {
    let (_, mut reader) = decode_status(bytes)?;
    let (applied, next) = (reader.u64()?, reader.u64()?);
    let mut records = Vec::new();
    for _ in 0..reader.varint()? {
        let index = reader.u64()?;
        let meta = bytes.slice_ref(reader.blob()?);
        let payload = bytes.slice_ref(reader.blob()?);
        records.push(Record {
            index,
            meta,
            payload,
        });
    }
    Ok(PeerRecords {
        applied,
        next,
        records,
    })
}

/// Encodes the request that precedes a snapshot.
pub(super) fn put_holdings_request(term: u64) -> PeerFrame {
    let mut out = start_frame(HOLDINGS);
    out.put_u64_le(term);
    vec![out.into()]
}

/// Encodes the request of a replica that compares itself with its peers.
pub(super) fn put_comparison_request(index: u64) -> PeerFrame {
    let mut out = start_frame(COMPARISON);
    out.put_u64_le(index);
    vec![out.into()]
}

/// Encodes the response to one of these two requests.
pub(super) fn put_response(response: &impl Stored) -> Bytes {
    let mut out = start_frame(OK);
    response.put(&mut out);
    out.into()
}

/// Decodes the result of [`put_response`].
pub(super) fn decode_response<T: Stored>(bytes: &[u8]) -> Result<T, RaftResponseError> {
    let (_, mut reader) = decode_status(bytes)?;
    Ok(T::get(&mut reader).map_err(|_| leveret_base::coding::Truncated)?)
}

/// Encodes an AppendEntries request.
pub(super) fn put_append(request: AppendEntriesRequest<RaftTypes>) -> PeerFrame {
    let mut out = Vec::with_capacity(64 + request.entries.len() * 16);
    codec::put_version(&mut out);
    codec::put_vote(&mut out, &request.vote);
    codec::put_log_id(&mut out, request.prev_log_id.as_ref());
    codec::put_log_id(&mut out, request.leader_commit.as_ref());
    out.put_varint(request.entries.len() as u64);
    let first = request
        .entries
        .first()
        .map_or(0, |entry| entry.log_id.index);
    out.put_u64_le(first);
    let mut frame = vec![Bytes::new()];
    for entry in request.entries {
        let (head, payload) = codec::entry_record(entry);
        out.put_slice(&head);
        out.put_varint(payload.len() as u64);
        if !payload.is_empty() {
            frame.push(payload);
        }
    }
    frame[0] = out.into();
    frame
}

/// Marks a request that only advances the commit index, and needs no response if it succeeds.
pub(super) fn mark_commit_notice(frame: &mut PeerFrame) {
    frame[0] = [&frame[0][..], &[COMMIT_NOTICE]].concat().into();
}

/// Returns whether the frame of a request without entries has that mark. It ends with a zero otherwise.
pub(super) fn is_commit_notice(frame: &[u8]) -> bool {
    frame.last() == Some(&COMMIT_NOTICE)
}

/// Decodes an AppendEntries request. The payloads are slices of `frame`.
pub(super) fn decode_append(
    frame: &Bytes,
) -> Result<AppendEntriesRequest<RaftTypes>, RaftCodecError> {
    let mut reader = Reader::new(frame);
    codec::read_version(&mut reader)?;
    let vote = codec::read_vote(&mut reader)?;
    let prev_log_id = codec::read_log_id(&mut reader)?;
    let leader_commit = codec::read_log_id(&mut reader)?;
    let count = reader.varint()?;
    let first = reader.u64()?;
    if count > (reader.rest().len() / ENTRY_FIELDS_MIN) as u64 {
        return Err(leveret_base::coding::Truncated.into());
    }
    let mut heads = Vec::new();
    for _ in 0..count {
        let head = reader.bytes(codec::HEADER_LEN)?;
        let len = usize::try_from(reader.varint()?).map_err(|_| leveret_base::coding::Truncated)?;
        heads.push((head, len));
    }
    let mut entries = Vec::with_capacity(heads.len());
    for (index, (head, len)) in (first..).zip(heads) {
        let payload = frame.slice_ref(reader.bytes(len)?);
        entries.push(codec::record_entry(index, head, payload)?);
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    })
}

/// Encodes an AppendEntries response.
pub(super) fn put_append_response(response: &AppendResult<RaftTypes>) -> Bytes {
    let mut out = match response {
        Ok(id) => {
            let mut out = start_frame(OK);
            codec::put_log_id(&mut out, id.as_ref());
            out
        }
        Err(AppendError::Conflict { log_id: id, .. }) => {
            let mut out = start_frame(REFUSED);
            codec::put_log_id(&mut out, Some(id));
            out
        }
        Err(AppendError::HigherVote(vote)) => {
            let mut out = start_frame(HIGHER_VOTE);
            codec::put_vote(&mut out, vote);
            out
        }
    };
    out.shrink_to_fit();
    out.into()
}

/// Decodes an AppendEntries response.
pub(super) fn decode_append_response(
    bytes: &[u8],
) -> Result<AppendResult<RaftTypes>, RaftResponseError> {
    let (status, mut reader) = decode_status(bytes)?;
    match status {
        OK => Ok(Ok(codec::read_log_id(&mut reader)?)),
        REFUSED => {
            let id = codec::read_log_id(&mut reader)?.ok_or(RaftCodecError::Kind(REFUSED))?;
            Ok(Err(AppendError::Conflict {
                log_id: id,
                hint: None,
            }))
        }
        HIGHER_VOTE => Ok(Err(AppendError::HigherVote(codec::read_vote(&mut reader)?))),
        other => Err(RaftCodecError::Kind(other).into()),
    }
}

pub(super) const NO_ROOM: &str = "the follower has too little disk space";
const NO_ROOM_CODE: u8 = 1;

/// A response that is malformed or reports a failure.
#[derive(Debug, thiserror::Error)]
pub(super) enum RaftResponseError {
    /// The response could not be decoded.
    #[error(transparent)]
    Codec(#[from] RaftCodecError),
    /// The peer failed to handle the request, for this reason.
    #[error("the peer reported an error: {0}")]
    Peer(String),
    /// The peer has too little disk space for entries or a snapshot.
    #[error("the peer reported an error: {NO_ROOM}")]
    NoRoom,
}

impl From<leveret_base::coding::Truncated> for RaftResponseError {
    fn from(error: leveret_base::coding::Truncated) -> Self {
        Self::Codec(error.into())
    }
}

fn decode_status(bytes: &[u8]) -> Result<(u8, Reader<'_>), RaftResponseError> {
    let mut reader = Reader::new(bytes);
    codec::read_version(&mut reader)?;
    match reader.u8()? {
        FAILED => {
            let reason = reader.text()?;
            // Release 0.5.0 sends no code.
            let has_no_room = reader
                .u8()
                .map_or(reason == NO_ROOM, |code| code == NO_ROOM_CODE);
            Err(if has_no_room {
                RaftResponseError::NoRoom
            } else {
                RaftResponseError::Peer(reason)
            })
        }
        status => Ok((status, reader)),
    }
}

/// Encodes the response to a request that failed.
pub(super) fn put_failure(reason: &str) -> Bytes {
    put_failure_with_code(reason, 0)
}

/// Encodes the response of a follower that refuses a snapshot, or keeps refusing entries, for lack of disk space.
pub(super) fn put_no_room() -> Bytes {
    put_failure_with_code(NO_ROOM, NO_ROOM_CODE)
}

fn put_failure_with_code(reason: &str, code: u8) -> Bytes {
    let mut out = start_frame(FAILED);
    out.put_blob(reason.as_bytes());
    out.put_u8(code);
    out.into()
}

/// Encodes a vote response.
pub(super) fn put_vote_response(response: &VoteResponse<RaftTypes>) -> Bytes {
    let mut out = start_frame(OK);
    codec::put_vote(&mut out, &response.vote);
    out.put_flag(response.vote_granted);
    codec::put_log_id(&mut out, response.last_log_id.as_ref());
    out.into()
}

/// Decodes a vote response.
pub(super) fn decode_vote_response(
    bytes: &[u8],
) -> Result<VoteResponse<RaftTypes>, RaftResponseError> {
    let (_, mut reader) = decode_status(bytes)?;
    let vote = codec::read_vote(&mut reader)?;
    let granted = reader.flag()?;
    let last = codec::read_log_id(&mut reader)?;
    Ok(VoteResponse::new(vote, last, granted))
}

/// Encodes the response to a snapshot.
pub(super) fn put_snapshot_response(vote: &Vote) -> Bytes {
    let mut out = start_frame(OK);
    codec::put_vote(&mut out, vote);
    out.into()
}

/// Decodes the response to a snapshot.
pub(super) fn decode_snapshot_response(bytes: &[u8]) -> Result<Vote, RaftResponseError> {
    let (_, mut reader) = decode_status(bytes)?;
    Ok(codec::read_vote(&mut reader)?)
}

/// Encodes the response to a leadership transfer request.
pub(super) fn put_transfer_response(response: &TransferLeaderResponse<RaftTypes>) -> Bytes {
    match response {
        Ok(()) => start_frame(OK).into(),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            let mut out = start_frame(HIGHER_VOTE);
            codec::put_vote(&mut out, expected);
            codec::put_vote(&mut out, actual);
            out.into()
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            let mut out = start_frame(REFUSED);
            codec::put_log_id(&mut out, expected.as_ref());
            codec::put_log_id(&mut out, actual.as_ref());
            out.into()
        }
    }
}

/// Decodes the response to a leadership transfer request.
pub(super) fn decode_transfer_response(
    bytes: &[u8],
) -> Result<TransferLeaderResponse<RaftTypes>, RaftResponseError> {
    let (status, mut reader) = decode_status(bytes)?;
    match status {
        OK => Ok(Ok(())),
        HIGHER_VOTE => Ok(Err(TransferLeaderError::VoteChanged {
            expected: codec::read_vote(&mut reader)?,
            actual: codec::read_vote(&mut reader)?,
        })),
        REFUSED => Ok(Err(TransferLeaderError::LogNotFlushed {
            expected: codec::read_log_id(&mut reader)?,
            actual: codec::read_log_id(&mut reader)?,
        })),
        other => Err(RaftCodecError::Kind(other).into()),
    }
}
