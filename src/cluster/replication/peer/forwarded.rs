//! Proposes the batches that other nodes forward to a leader, and merges small ones.
//!
//! The more nodes write to a broker set, the smaller their batches are. All pipes to a set therefore feed one task. While
//! [`FORWARDED_IN_FLIGHT_MAX`] entries are in flight, small batches wait for the oldest of them, and are then proposed as one entry. No
//! batch waits for a timer.
//!
//! Invariant: a task serves one tenure, and proposes batches in the order of their arrival. Its first failure ends all its pipes, so that
//! the peers resend their unapplied batches before any later ones.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Status;

use super::executor::InlineExecutor;
use super::frame::Messages;
use super::hub::HostedSet;
use crate::clock::SharedLeaderClock;
use leveret_base::limits::ENTRIES_IN_FLIGHT_MAX;
use leveret_base::{ClusterLevel, HashMap, SetId};
use leveret_queue::batch::{merge, restamp};
use leveret_raft::{Group, ProposalReceipt, ProposeError, Tenure};

/// This is enough for two pipes, so batches never wait in a cluster of three nodes.
const FORWARDED_IN_FLIGHT_MAX: usize = 2 * ENTRIES_IN_FLIGHT_MAX;
/// A larger batch does not wait, because its entry costs little compared to its contents.
const SMALL_BATCH_BYTES: usize = 16 * 1024;
const MERGED_BYTES_MAX: u32 = 128 * 1024;
/// When this many batches are queued, the pipes are not read. Each peer also limits the bytes that it has in flight.
const QUEUED_BATCHES_MAX: usize = 256;

/// The input of a set's task, and the tenure that it serves.
type TaskInput = (Tenure, mpsc::WeakSender<Vec<u8>>);

/// The tasks that propose forwarded batches, by set. A task ends with its last pipe.
#[derive(Default)]
pub(super) struct ForwardedBatches(Mutex<HashMap<SetId, TaskInput>>);

impl ForwardedBatches {
    /// Proposes a peer's batches until one fails or the tenure ends, and returns the reason.
    pub(super) async fn propose(
        &self,
        set: SetId,
        hosted: &HostedSet,
        group: &Group,
        mut messages: Messages,
    ) -> Status {
        let task = self.task_input(set, hosted, group);
        let forward = async {
            loop {
                match messages.next().await {
                    // If the task has ended, the other branch completes.
                    Ok(Some(batch)) => drop(task.send(batch).await),
                    Ok(None) => return Status::cancelled("the peer closed the pipe"),
                    Err(error) => return error,
                }
            }
        };
        tokio::select! {
            biased;
            () = task.closed() => Status::unavailable("not the leader, or leadership was interrupted"),
            ended = forward => ended,
        }
    }

    fn task_input(&self, set: SetId, hosted: &HostedSet, group: &Group) -> mpsc::Sender<Vec<u8>> {
        let mut leadership = group.leadership();
        let tenure = leadership.borrow().tenure();
        let mut tasks = self.0.lock();
        let current = tasks.get(&set).filter(|(serves, _)| *serves == tenure);
        let current = current.and_then(|(_, input)| input.upgrade());
        if let Some(input) = current.filter(|input| !input.is_closed()) {
            return input;
        }
        let (input, batches) = mpsc::channel(QUEUED_BATCHES_MAX);
        tasks.retain(|_, (_, input)| input.strong_count() > 0);
        tasks.insert(set, (tenure, input.downgrade()));
        // The topology has no handle. Its few commands are not merged.
        let handle = hosted.handle.clone();
        let may_merge = move || {
            let level = |handle: &crate::set_handle::SetHandle| {
                handle.with(|replica| replica.machine().level())
            };
            handle.as_ref().and_then(level) >= Some(ClusterLevel::SIXTH)
        };
        let task = propose_batches(
            group.clone(),
            tenure.term,
            Arc::clone(&hosted.clock),
            batches,
            may_merge,
        );
        InlineExecutor.execute(async move {
            // Batches that were proposed in a tenure that has ended may be lost, so the pipes end even if they are idle.
            tokio::select! {
                _ = task => {}
                _ = leadership.wait_for(|now| now.stopped || now.tenure() != tenure) => {}
            }
        });
        input
    }
}

/// Proposes `batches` in `term`. Returns `None` when they end or one cannot be proposed. `may_merge` is asked until it returns true.
pub(super) async fn propose_batches(
    group: Group,
    term: u64,
    clock: Arc<SharedLeaderClock>,
    mut batches: mpsc::Receiver<Vec<u8>>,
    may_merge: impl Fn() -> bool,
) -> Option<()> {
    let mut in_flight = VecDeque::<ProposalReceipt>::new();
    let (mut waiting, mut merging) = (VecDeque::new(), false);
    loop {
        let mut entry = match waiting.pop_front() {
            Some(batch) => batch,
            None => batches.recv().await?,
        };
        while let Some(outcome) = in_flight.front_mut().and_then(FutureExt::now_or_never) {
            outcome.ok()?;
            in_flight.pop_front();
        }
        if in_flight.len() >= FORWARDED_IN_FLIGHT_MAX && entry.len() < SMALL_BATCH_BYTES {
            merging = merging || may_merge();
            if merging {
                in_flight.pop_front()?.await.ok()?;
            }
        }
        if merging && entry.len() < SMALL_BATCH_BYTES {
            let room = QUEUED_BATCHES_MAX - waiting.len();
            waiting.extend(std::iter::from_fn(|| batches.try_recv().ok()).take(room));
            let all = std::iter::once(&entry).chain(&waiting);
            if let Some((merged, count)) = merge(all.map(Vec::as_slice), MERGED_BYTES_MAX) {
                entry = merged;
                waiting.drain(..count - 1);
            }
        }
        restamp(&mut entry, clock.now()?).then_some(())?;
        let entry = Bytes::from(entry);
        loop {
            match group.propose_in(term, entry.clone()) {
                Ok(receipt) => break in_flight.push_back(receipt),
                // Wait for an earlier proposal to complete, which frees capacity.
                Err(ProposeError::Busy) => match in_flight.pop_front() {
                    Some(receipt) => receipt.await.map(drop).ok()?,
                    None => tokio::task::yield_now().await,
                },
                Err(_) => return None,
            }
        }
    }
}
