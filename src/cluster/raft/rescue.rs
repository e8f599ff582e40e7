//! Lets one surviving replica continue alone after its broker set has permanently lost its quorum.
//!
//! A replica without a quorum cannot make progress, and only an operator can know that the other members will never return. With the
//! replica stopped, [`rescue`] writes a vote for this node in the first term of a new [epoch](Group::epoch), and appends an entry
//! that makes it the only member. At the next start it is elected immediately and commits its whole log.
//!
//! Nothing is deleted, the operation can be repeated, and after a crash during it the replica waits as before. Confirmed messages that had
//! not reached this replica are lost, and unconfirmed ones may appear. If a quorum of the other members does return, it forms a second
//! broker set with the same ID. The caller must therefore keep the two apart.
//!
//! [`accept_damage`] is for a set's only replica when its log is corrupt. It discards the records from the corruption onwards.
//! [`rewrite_snapshot`] lets the state machine of such a replica give up what it cannot read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use openraft::BasicNode;
use openraft::async_runtime::watch::WatchReceiver;

use super::codec::{self, entry_record, log_id};
use super::snapshot::DurableSnapshot;
use super::store::{decode_vote, encode_vote};
use super::types::{Entry, EntryContent, RaftMembers, Vote};
use super::{
    Group, GroupOptions, MachineError, RaftError, accept_deleted_messages, rebuild, repair,
    snapshot,
};
use leveret_base::NodeId;
use leveret_log::{self as log, Log, LogError, Record};

const MARKER_FILE: &str = "recover";
/// No set has this many elections, so the terms of the old members stay below those of the recovered set.
const TERMS_PER_EPOCH: u64 = 1_000_000_000;

/// Returns the number of recoveries that have preceded a term.
#[must_use]
pub fn epoch_of(term: u64) -> u64 {
    term / TERMS_PER_EPOCH
}

/// Makes the node in `options`, at `address`, the only member of its broker set. Returns the index of the last entry that it held. Blocks.
///
/// # Errors
/// [`RaftError::Log`] or [`RaftError::Snapshot`] if the replica is empty, or cannot be read or written.
pub fn rescue(options: &GroupOptions, address: &str) -> Result<u64, RaftError> {
    let failed = |error: &dyn std::fmt::Display| RaftError::Log(error.to_string());
    let log = open_log(options)?;
    let snapshot = DurableSnapshot::newest(&log)?;
    let snapshot = snapshot.and_then(|(durable, _)| durable.meta.last_log_id);
    let last = log.last().or_else(|| log.purged());
    let (last, meta) = last.ok_or_else(|| RaftError::Log("the log is empty".into()))?;
    if snapshot.is_some_and(|snapshot| snapshot.index > last) {
        return Err(RaftError::Log("the log ends before its snapshot".into()));
    }
    let (_, last_term) = codec::record_term(&meta).map_err(|error| failed(&error))?;
    let vote = log.hard_state().map(|bytes| decode_vote(&bytes));
    let vote = vote.transpose().map_err(|error| failed(&error))?;
    let voted = vote.map_or(0, |vote| vote.leader_id.term);
    let term = (epoch_of(voted.max(last_term)) + 1) * TERMS_PER_EPOCH;
    let node = options.node.0;
    let members = single_member(options.node, address)?;
    let (meta, payload) = entry_record(Entry {
        log_id: log_id(term, last + 1),
        payload: EntryContent::Members(members),
    });
    let record = Record {
        index: last + 1,
        meta,
        payload,
    };
    let (done, wait) = channel();
    let vote_done = done.clone();
    let vote = encode_vote(&Vote::new_committed(term, node));
    log.save_hard_state(vote, Box::new(move |saved| drop(vote_done.send(saved))));
    log.append(vec![record], Box::new(move |saved| drop(done.send(saved))));
    for saved in wait {
        saved.map_err(|error| failed(&error))?;
    }
    log.close().map_err(|error| failed(&error))?;
    // A replica that is being rebuilt would never start an election.
    rebuild::remove_mark(options)?;
    Ok(last)
}

/// Has the replica in `options` rescued at its next start. `address` is this node's.
///
/// # Errors
/// [`RaftError::Log`].
pub async fn request_rescue(options: GroupOptions, address: String) -> Result<(), RaftError> {
    rebuild::run_blocking(move || {
        log::write_note(
            &*options.disk,
            &options.dir,
            MARKER_FILE,
            address.as_bytes(),
        )
    })
    .await
}

/// Carries out [`request_rescue`].
pub(super) async fn rescue_if_requested(options: &GroupOptions) -> Result<(), RaftError> {
    let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
    let Some(address) =
        rebuild::run_blocking(move || log::read_note(&*disk, &dir, MARKER_FILE)).await?
    else {
        return Ok(());
    };
    let options = options.clone();
    let rescued = rebuild::run_blocking(move || {
        let last = rescue(&options, &String::from_utf8_lossy(&address));
        let has_deleted = last.and_then(|last| accept_deleted_messages(&options, last));
        if has_deleted.is_ok() {
            log::remove_note(&*options.disk, &options.dir, MARKER_FILE)?;
        }
        Ok(has_deleted)
    });
    if rescued.await?? {
        tracing::error!(
            "the recovered replica had deleted its oldest messages to make room; restore a backup, or purge its queues"
        );
    }
    Ok(())
}

impl Group {
    /// Returns the number of recoveries in the history that this replica applies. An index can mean another entry in each epoch.
    ///
    /// The number rises before the state machine sees anything of the new epoch. It can be read under the state machine's lock.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.shared().epoch.load(Ordering::Acquire)
    }

    /// Returns the term and the index of the last entry in the log.
    #[must_use]
    pub fn last_entry(&self) -> Option<(u64, u64)> {
        let last = self.raft().data_metrics().borrow_watched().last_log;
        last.map(|id| (id.leader_id.term, id.index))
    }
}

/// Returns the addresses of the voters and learners that a stopped replica knows. Blocks.
///
/// # Errors
/// [`RaftError::Log`] or [`RaftError::Snapshot`].
pub fn recorded_members(options: &GroupOptions) -> Result<BTreeMap<NodeId, String>, RaftError> {
    let log = open_log(options)?;
    let snapshot = DurableSnapshot::newest(&log)?.map(|(durable, _)| durable);
    let members = newest_members(
        &log,
        &snapshot.unwrap_or_else(|| DurableSnapshot::new(Default::default())),
    )?;
    log.close()
        .map_err(|error| RaftError::Log(error.to_string()))?;
    Ok(members
        .nodes()
        .map(|(id, node)| (NodeId(*id), node.addr.clone()))
        .collect())
}

/// Returns a membership with this node as the only voter.
pub(super) fn single_member(node: NodeId, address: &str) -> Result<RaftMembers, RaftError> {
    let nodes = BTreeMap::from([(node.0, BasicNode::new(address))]);
    let members = RaftMembers::new(vec![BTreeSet::from([node.0])], nodes);
    members.map_err(|error| RaftError::Configuration(error.to_string()))
}

/// Truncates the log of a broker set's only replica at the corruption, so that it can start again. Returns one line for each loss. Blocks.
///
/// # Errors
/// [`RaftError::Log`] if truncation cannot fix the corruption, or the log cannot be written.
pub fn accept_damage(options: &GroupOptions) -> Result<Vec<String>, RaftError> {
    let mut losses = Vec::new();
    loop {
        let opened = Log::open(
            Arc::clone(&options.disk),
            options.dir.clone(),
            options.log.clone(),
        );
        match opened {
            Ok((log, recovered)) => {
                if let Some((segment, first)) = recovered.missing_segment {
                    losses.push(format!(
                        "segment {segment} is missing, with all records from {first} on"
                    ));
                }
                let snapshot = DurableSnapshot::newest(&log)?;
                let snapshot = snapshot.and_then(|(durable, _)| durable.meta.last_log_id);
                let end = log.last().or_else(|| log.purged()).map(|(index, _)| index);
                log.close()
                    .map_err(|error| RaftError::Log(error.to_string()))?;
                if snapshot.map(|id| id.index) > end {
                    losses.push("the log ends before its snapshot".to_owned());
                }
                if !losses.is_empty() {
                    repair::accept_loss(options)?;
                }
                return Ok(losses);
            }
            Err(error @ LogError::Damaged { .. }) => {
                let cut = log::truncate_at_damage(&*options.disk, &options.dir, &error);
                cut.map_err(|error| RaftError::Log(error.to_string()))?;
                losses.push(format!("{error}, and all later records"));
            }
            Err(error) => return Err(RaftError::Log(error.to_string())),
        }
    }
}

fn open_log(options: &GroupOptions) -> Result<Log, RaftError> {
    let opened = Log::open(
        Arc::clone(&options.disk),
        options.dir.clone(),
        options.log.clone(),
    );
    Ok(opened.map_err(|error| RaftError::Log(error.to_string()))?.0)
}

/// Passes the state in a stopped replica's snapshot and its log's last index to `change`, which may return a new state. Blocks.
///
/// # Errors
/// [`RaftError::Configuration`] if the state would then differ from that of other replicas. [`RaftError::Snapshot`] if `change` fails, and
/// [`RaftError::Log`].
pub fn rewrite_snapshot(
    options: &GroupOptions,
    change: impl FnOnce(&[u8], u64) -> Result<Option<Vec<u8>>, MachineError>,
) -> Result<(), RaftError> {
    let failed = |error: LogError| RaftError::Log(error.to_string());
    let log = open_log(options)?;
    if let Some((durable, state)) = DurableSnapshot::newest(&log)?
        && let Some(state) = change(&state, log.highest_index().unwrap_or(0))
            .map_err(|error| RaftError::Snapshot(error.to_string()))?
    {
        if newest_members(&log, &durable)?.nodes().count() > 1 {
            let reason =
                "the broker set has other replicas; start the node, and it is rebuilt from them";
            return Err(RaftError::Configuration(reason.into()));
        }
        log.write_snapshot(durable.name(), &snapshot::encode(&durable.meta, &state))
            .map_err(failed)?;
        rebuild::remove_mark(options)?;
    }
    log.close().map_err(failed)
}

/// Returns the last membership in the log, or else that of the snapshot.
fn newest_members(log: &Log, snapshot: &DurableSnapshot) -> Result<RaftMembers, RaftError> {
    let failed = |error: &dyn std::fmt::Display| RaftError::Log(error.to_string());
    for index in (snapshot.name()..log.last_index().map_or(0, |last| last + 1)).rev() {
        let record = log.get(index).map_err(|error| failed(&error))?;
        let entry = codec::record_entry(index, &record.meta, record.payload)
            .map_err(|error| failed(&error))?;
        if let EntryContent::Members(members) = entry.payload {
            return Ok(members);
        }
    }
    Ok(snapshot.meta.last_membership.membership().clone())
}
