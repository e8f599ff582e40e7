//! The type configuration for openraft.
//!
//! An entry is blank, holds opaque bytes that the proposer encoded once, or holds a membership. Leader IDs are those of standard Raft (one
//! leader per term), so (term, index) identifies an entry. The encoding is in [`super::codec`].

use std::fmt;

use bytes::Bytes;
use openraft::entry::RaftPayload;
use openraft::type_config::alias;
use openraft::vote::leader_id_std;

use super::proposal::Proposal;
use super::runtime::RaftRuntime;

/// The one instantiation of openraft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftTypes;

impl openraft::RaftTypeConfig for RaftTypes {
    type D = ProposedPayload;
    type R = ();
    type NodeId = u64;
    type Node = openraft::BasicNode;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = RaftMembers;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, openraft::BasicNode>;
    type Payload = EntryContent;
    type Entry = openraft::Entry<leader_id_std::CommittedLeaderId<u64>, EntryContent>;
    type AsyncRuntime = RaftRuntime;
    type Responder<T>
        = Proposal<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type Entry = alias::EntryOf<RaftTypes>;
pub(super) type LogId = alias::LogIdOf<RaftTypes>;
pub(super) type Vote = alias::VoteOf<RaftTypes>;
pub(super) type LeaderTerm = alias::CommittedLeaderIdOf<RaftTypes>;
pub(super) type RaftMembers = openraft::Membership<u64, openraft::BasicNode>;
pub(super) type StoredMembers = alias::StoredMembershipOf<RaftTypes>;
pub(super) type Snapshot = alias::SnapshotOf<RaftTypes, super::snapshot::SnapshotHandle>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<RaftTypes>;

/// The bytes of a proposal.
#[derive(Clone)]
pub struct ProposedPayload(pub Bytes);

impl fmt::Debug for ProposedPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for ProposedPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The content of a log entry.
#[derive(Clone, Debug)]
pub enum EntryContent {
    /// Nothing: a new leader's first entry.
    Blank,
    /// A proposal.
    Normal(ProposedPayload),
    /// The members from this entry on.
    Members(RaftMembers),
}

impl fmt::Display for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Normal(payload) => fmt::Display::fmt(payload, f),
            Self::Members(members) => fmt::Display::fmt(members, f),
        }
    }
}

impl RaftPayload for EntryContent {
    type D = ProposedPayload;
    type Membership = RaftMembers;

    fn blank() -> Self {
        Self::Blank
    }

    fn with_normal(self, data: ProposedPayload) -> Self {
        Self::Normal(data)
    }

    fn with_membership(self, members: RaftMembers) -> Self {
        Self::Members(members)
    }

    fn get_membership(&self) -> Option<RaftMembers> {
        match self {
            Self::Members(members) => Some(members.clone()),
            Self::Blank | Self::Normal(_) => None,
        }
    }
}
