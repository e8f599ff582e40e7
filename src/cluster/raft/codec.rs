//! The encoding of record headers, votes, memberships and log IDs.
//!
//! Integers are little-endian or varints, and every value that is stored or sent by itself starts with a version. A record's header (its
//! meta) is 10 bytes: version, kind and term. Its payload is the proposal's bytes or the encoded membership. The log adds framing and
//! checksums.
//!
//! Decoding never panics, and never allocates more than the input holds.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use openraft::BasicNode;
use openraft::vote::leader_id_std::CommittedLeaderId;

use super::types::{Entry, EntryContent, LogId, ProposedPayload, RaftMembers, StoredMembers, Vote};
use leveret_base::coding::{Reader, Truncated, Writer};

const VERSION: u8 = 1;

/// Size of a record's header.
pub(super) const HEADER_LEN: usize = 10;

const KIND_BLANK: u8 = 0;
const KIND_NORMAL: u8 = 1;
const KIND_MEMBERS: u8 = 2;

/// An error in decoding Raft data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftCodecError {
    /// The input ends inside a value.
    #[error(transparent)]
    Truncated(#[from] Truncated),
    /// Written by a version this build does not know.
    #[error("unsupported format version {0}")]
    Version(u8),
    /// An unknown record kind.
    #[error("unknown record type {0}")]
    Kind(u8),
    /// An invalid membership: its set of voters is empty or refers to unknown nodes.
    #[error("invalid membership configuration")]
    Members,
}

/// Encodes an entry as a record's header and payload.
pub(super) fn entry_record(entry: Entry) -> (Bytes, Bytes) {
    let (kind, payload) = match entry.payload {
        EntryContent::Blank => (KIND_BLANK, Bytes::new()),
        EntryContent::Normal(ProposedPayload(bytes)) => (KIND_NORMAL, bytes),
        EntryContent::Members(members) => {
            let mut out = Vec::new();
            put_members(&mut out, &members);
            (KIND_MEMBERS, Bytes::from(out))
        }
    };
    (encode_header(kind, entry.log_id.leader_id.term), payload)
}

/// Encodes the record header that is stored with the purge mark for this log ID.
pub(super) fn purge_mark_meta(id: &LogId) -> Bytes {
    encode_header(KIND_BLANK, id.leader_id.term)
}

/// Encodes the record header of an entry with a payload.
pub(super) fn payload_meta(term: u64) -> Bytes {
    encode_header(KIND_NORMAL, term)
}

fn encode_header(kind: u8, term: u64) -> Bytes {
    let mut encode_header = Vec::with_capacity(10);
    encode_header.put_slice(&[VERSION, kind]);
    encode_header.put_u64_le(term);
    Bytes::from(encode_header)
}

/// Decodes the kind and the term from a record's header.
pub(super) fn record_term(head: &[u8]) -> Result<(u8, u64), RaftCodecError> {
    let mut reader = Reader::new(head);
    read_version(&mut reader)?;
    Ok((reader.u8()?, reader.u64()?))
}

/// The entry a record holds. The payload is not copied.
pub(super) fn record_entry(
    index: u64,
    head: &[u8],
    payload: Bytes,
) -> Result<Entry, RaftCodecError> {
    let (kind, term) = record_term(head)?;
    let payload = match kind {
        KIND_BLANK => EntryContent::Blank,
        KIND_NORMAL => EntryContent::Normal(ProposedPayload(payload)),
        KIND_MEMBERS => EntryContent::Members(read_members(&mut Reader::new(&payload))?),
        other => return Err(RaftCodecError::Kind(other)),
    };
    Ok(Entry {
        log_id: log_id(term, index),
        payload,
    })
}

/// The log id of an entry.
pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// Reads and checks a version byte.
pub(super) fn read_version(reader: &mut Reader<'_>) -> Result<(), RaftCodecError> {
    match reader.u8()? {
        VERSION => Ok(()),
        other => Err(RaftCodecError::Version(other)),
    }
}

/// Writes the version byte.
pub(super) fn put_version(out: &mut Vec<u8>) {
    out.put_u8(VERSION);
}

/// Writes a vote.
pub(super) fn put_vote(out: &mut Vec<u8>, vote: &Vote) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.voted_for);
    out.put_flag(vote.committed);
}

/// Reads a vote.
pub(super) fn read_vote(reader: &mut Reader<'_>) -> Result<Vote, RaftCodecError> {
    let (term, node) = (reader.u64()?, reader.u64()?);
    Ok(if reader.flag()? {
        Vote::new_committed(term, node)
    } else {
        Vote::new(term, node)
    })
}

/// Writes an optional log ID.
pub(super) fn put_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    out.put_flag(id.is_some());
    if let Some(id) = id {
        out.put_u64_le(id.leader_id.term);
        out.put_u64_le(id.index);
    }
}

/// Reads an optional log ID.
pub(super) fn read_log_id(reader: &mut Reader<'_>) -> Result<Option<LogId>, RaftCodecError> {
    if !reader.flag()? {
        return Ok(None);
    }
    let (term, index) = (reader.u64()?, reader.u64()?);
    Ok(Some(log_id(term, index)))
}

/// Writes a list of members.
pub(super) fn put_members(out: &mut Vec<u8>, members: &RaftMembers) {
    put_version(out);
    let configs = members.get_joint_config();
    out.put_varint(configs.len() as u64);
    for voters in configs {
        out.put_varint(voters.len() as u64);
        for id in voters {
            out.put_varint(*id);
        }
    }
    let nodes: Vec<_> = members.nodes().collect();
    out.put_varint(nodes.len() as u64);
    for (id, node) in nodes {
        out.put_varint(*id);
        out.put_blob(node.addr.as_bytes());
    }
}

/// Reads a list of members.
pub(super) fn read_members(reader: &mut Reader<'_>) -> Result<RaftMembers, RaftCodecError> {
    read_version(reader)?;
    let mut configs = Vec::new();
    for _ in 0..reader.varint()? {
        let mut voters = BTreeSet::new();
        for _ in 0..reader.varint()? {
            voters.insert(reader.varint()?);
        }
        configs.push(voters);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..reader.varint()? {
        let id = reader.varint()?;
        nodes.insert(id, BasicNode::new(reader.text()?));
    }
    if configs.is_empty() && nodes.is_empty() {
        return Ok(RaftMembers::default());
    }
    RaftMembers::new(configs, nodes).map_err(|_| RaftCodecError::Members)
}

/// Writes a membership with the ID of the entry that introduced it.
pub(super) fn put_stored_members(out: &mut Vec<u8>, members: &StoredMembers) {
    put_log_id(out, members.log_id().as_ref());
    put_members(out, members.membership());
}

/// Reads a membership with the ID of the entry that introduced it.
pub(super) fn read_stored_members(
    reader: &mut Reader<'_>,
) -> Result<StoredMembers, RaftCodecError> {
    let id = read_log_id(reader)?;
    Ok(StoredMembers::new(id, read_members(reader)?))
}
