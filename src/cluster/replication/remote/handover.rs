//! Switches a node's clients between a watch and a replica on this node, in both directions and any number of times.
//!
//! Every replica produces the same events for each entry. A switch therefore happens at an entry index: one source has reported all
//! entries up to it, and the other reports all later ones.
//!
//! Invariant: at most one source reports events at any time. The watch does so only while it holds the lock on its progress.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::Guard;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use leveret_raft::Group;

use super::{RemoteSet, WatchProgress};
use crate::set_handle::SetHandle;

/// The watch is paused for a replica that is at most this many entries behind it.
const LAG_MAX: u64 = 256;
/// The watch continues if the replica has not reached it after this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const CATCH_UP_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// A replica that runs on this node.
pub struct AttachedReplica {
    /// Its [`SetHandle::Replica`].
    pub handle: Arc<SetHandle>,
    /// The task that sends the outbox to its leader.
    pub proposer: JoinHandle<()>,
}

impl RemoteSet {
    /// Returns the replica on this node, once it has taken over.
    #[must_use]
    #[inline]
    pub fn serving_replica(&self) -> Guard<Option<Arc<SetHandle>>> {
        self.serving.load()
    }

    /// Returns the Raft group of the replica on this node, whether or not it has taken over.
    #[must_use]
    pub fn attached_group(&self) -> Option<Group> {
        self.attached.lock().as_ref()?.handle.group()
    }

    /// Returns whether a watch is open.
    #[must_use]
    pub fn is_watching(&self) -> bool {
        self.watched().is_some()
    }

    /// Returns whether a replica is attached.
    #[must_use]
    pub fn has_replica(&self) -> bool {
        self.attached.lock().is_some()
    }

    /// Attaches a muted replica. It sends the outbox to the leader from now on, while it catches up.
    pub fn attach_replica(&self, replica: AttachedReplica) {
        self.tasks.send_modify(|tasks| tasks.forward = false);
        *self.attached.lock() = Some(replica);
    }

    /// Attaches a replica that is not muted. The tasks must not have started yet.
    pub fn begin_with_replica(&self, replica: AttachedReplica) {
        self.tasks.send_modify(|tasks| tasks.watch = false);
        self.serving.store(Some(Arc::clone(&replica.handle)));
        self.attach_replica(replica);
    }

    /// Switches from the watch to the attached replica, if that has caught up. Returns whether this call has switched.
    pub async fn take_over(&self) -> bool {
        if self.serving.load().is_some() {
            return false;
        }
        let handle = self
            .attached
            .lock()
            .as_ref()
            .map(|one| Arc::clone(&one.handle));
        let Some(SetHandle::Replica { replica, group, .. }) = handle.as_deref() else {
            return false;
        };
        let applied = || replica.lock().machine().applied_index();
        // The entries that the watch has reported may then be lost, and their indexes reused.
        let was_recovered = || group.epoch() > self.owner.load(Ordering::Acquire);
        // If the watch has received nothing, the replica has nothing to catch up with.
        let received = self.last_received.load(Ordering::Acquire);
        if received > 0 && !was_recovered() {
            // An open watch may still deliver events that the replica skipped with a snapshot.
            let has_events = !self.is_watching() || replica.lock().has_own_events_after(received);
            if !has_events || applied() == 0 || applied() + LAG_MAX < received {
                return false;
            }
        }
        self.tasks.send_modify(|tasks| tasks.watch = false);
        let _watch_stopped = self.progress.lock().await;
        let received = self.last_received.load(Ordering::Acquire);
        let caught_up = async {
            while applied() < received && !was_recovered() {
                sleep(CATCH_UP_CHECK_INTERVAL).await;
            }
        };
        if timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err() {
            self.tasks.send_modify(|tasks| tasks.watch = true);
            return false;
        }
        // From here on, deliveries are read from this node's log.
        self.serving.store(handle.clone());
        let mut replica = replica.lock();
        let starts_afresh = received > 0 && was_recovered();
        let reported = match starts_afresh {
            true => replica.machine().applied_index(),
            false => received,
        };
        for event in replica.unmute(reported) {
            self.handle_event(event, None);
        }
        if starts_afresh {
            self.reopen_pipe();
        }
        true
    }

    /// Switches from the attached replica to a watch. The replica keeps running, and takes over again once it has caught up.
    pub async fn fall_back(&self) {
        let serving = self.serving.swap(None);
        if let Some(SetHandle::Replica { replica, group, .. }) = serving.as_deref() {
            let mut progress = self.progress.lock().await;
            let reported = replica.lock().mute();
            *progress = WatchProgress::new(Some(reported));
            progress.owner = group.epoch();
            self.owner.store(progress.owner, Ordering::Release);
            self.last_received.store(reported, Ordering::Release);
            self.set_leader(None);
        }
        self.tasks.send_modify(|tasks| tasks.watch = true);
    }

    /// Switches from the attached replica to a watch, and detaches the replica. Returns its Raft group, which the caller must stop.
    pub async fn detach_replica(&self) -> Option<Group> {
        let AttachedReplica { handle, proposer } = self.attached.lock().take()?;
        // Two senders could interleave their batches.
        proposer.abort();
        drop(proposer.await);
        self.fall_back().await;
        self.tasks.send_modify(|tasks| tasks.forward = true);
        handle.group()
    }
}
