//! One survivor of a set whose majority is lost for good goes on alone.
//!
//! Need: a replica without a majority decides nothing, so what it has is of no use to anybody; only an operator can know that
//! the others never come back.
//! Shape: on the closed log of a replica that does not run, a new vote of this node in a later term, and behind the last
//! entry one that makes it the only member. Its next start elects it at once, and commits all that its log holds.
//! Invariants: nothing is removed; a crash in between leaves a replica that waits as before. May be repeated.
//! What may be missing: what the others had confirmed and this replica did not hold yet. What was never confirmed may be there.
//! [`accept_damage`] is for a set's only replica whose log is damaged: it goes on without the records from there on.
//! Not here: that the others are really gone. Should a majority of them come back, they are a second set of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::channel;

use openraft::BasicNode;

use super::codec::{self, entry_record, log_id};
use super::snapshot::DurableSnapshot;
use super::store::{decode_vote, encode_vote};
use super::types::{Entry, EntryContent, RaftMembers, Vote};
use super::{GroupOptions, RaftError, mend};
use leveret_base::NodeId;
use leveret_log::{self as log, Log, LogError, Record};

/// Makes the node of `options`, which is reached at `address`, the only member of its set; the last entry it holds. Blocks.
///
/// # Errors
/// [`RaftError::Log`], [`RaftError::Snapshot`]: the replica cannot be read or written, or holds nothing.
pub fn rescue(options: &GroupOptions, address: &str) -> Result<u64, RaftError> {
    let failed = |error: &dyn std::fmt::Display| RaftError::Log(error.to_string());
    let opened = Log::open(
        Arc::clone(&options.disk),
        options.dir.clone(),
        options.log.clone(),
    );
    let (log, _) = opened.map_err(|error| failed(&error))?;
    let snapshot = DurableSnapshot::newest(&log)?;
    let snapshot = snapshot.and_then(|(held, _)| held.meta.last_log_id);
    let last = log.last().or_else(|| log.purged());
    let (last, meta) = last.ok_or_else(|| RaftError::Log("the log is empty".into()))?;
    if snapshot.is_some_and(|snapshot| snapshot.index > last) {
        return Err(RaftError::Log("the log ends before its snapshot".into()));
    }
    let (_, last_term) = codec::record_term(&meta).map_err(|error| failed(&error))?;
    let vote = log.hard_state().map(|bytes| decode_vote(&bytes));
    let vote = vote.transpose().map_err(|error| failed(&error))?;
    let voted = vote.map_or(0, |vote| vote.leader_id.term);
    let (term, node) = (voted.max(last_term) + 1, options.node.0);
    let members = alone(options.node, address)?;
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
    let told = done.clone();
    let vote = encode_vote(&Vote::new_committed(term, node));
    log.save_hard_state(vote, Box::new(move |saved| drop(told.send(saved))));
    log.append(vec![record], Box::new(move |saved| drop(done.send(saved))));
    for saved in wait {
        saved.map_err(|error| failed(&error))?;
    }
    log.close().map_err(|error| failed(&error))?;
    Ok(last)
}

/// The members of a set that has only this one.
pub(super) fn alone(node: NodeId, address: &str) -> Result<RaftMembers, RaftError> {
    let nodes = BTreeMap::from([(node.0, BasicNode::new(address))]);
    let members = RaftMembers::new(vec![BTreeSet::from([node.0])], nodes);
    members.map_err(|error| RaftError::Configuration(error.to_string()))
}

/// Cuts the log of a set's only replica where it is damaged, so that it starts again; what was given up, a line each. Blocks.
///
/// # Errors
/// [`RaftError::Log`]: the damage is none that a cut mends, or the log cannot be written.
pub fn accept_damage(options: &GroupOptions) -> Result<Vec<String>, RaftError> {
    let mut done = Vec::new();
    loop {
        let opened = Log::open(
            Arc::clone(&options.disk),
            options.dir.clone(),
            options.log.clone(),
        );
        match opened {
            Ok((log, recovered)) => {
                if let Some((segment, first)) = recovered.end_lost {
                    done.push(format!(
                        "segment {segment} is missing, with all records from {first} on"
                    ));
                }
                let snapshot = DurableSnapshot::newest(&log)?;
                let snapshot = snapshot.and_then(|(held, _)| held.meta.last_log_id);
                let end = log.last().or_else(|| log.purged()).map(|(index, _)| index);
                log.close()
                    .map_err(|error| RaftError::Log(error.to_string()))?;
                if snapshot.map(|id| id.index) > end {
                    done.push("the log ends before its snapshot".to_owned());
                }
                if !done.is_empty() {
                    mend::accept_loss(options)?;
                }
                return Ok(done);
            }
            Err(error @ LogError::Damaged { .. }) => {
                let cut = log::truncate_at_damage(&*options.disk, &options.dir, &error);
                cut.map_err(|error| RaftError::Log(error.to_string()))?;
                done.push(error.to_string());
            }
            Err(error) => return Err(RaftError::Log(error.to_string())),
        }
    }
}
