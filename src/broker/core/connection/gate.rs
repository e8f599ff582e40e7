//! The reasons why a connection may not publish, or may not start further requests.

use std::sync::Arc;
use std::task::Context;

use tokio::time::Instant;

use leveret_base::ChannelId;
use leveret_client::{ChannelRequest, PublishRequest, Settlement};
use leveret_control::Outbox;
use leveret_queue::set::Reply;
use leveret_runtime::BoxedTask;

use crate::node::limits::alarm::Alarm;

/// The condition under which a paused request resumes.
pub(super) enum ResumeWhen {
    /// The topology is no longer at this version, in which a queue was being switched or had no disk space.
    TopologyChanges(u64),
    /// This wait for an authentication backend or for the topology has ended.
    Fetched(BoxedTask),
    /// This wait for the topology's lease has ended. From the given time on, the request is dropped if its client has left.
    Leased(BoxedTask, Instant),
    /// Nothing.
    Now,
}

/// A request that waits, and those behind it.
pub(super) struct PausedRequest {
    pub channel: ChannelId,
    pub publishes: Vec<PublishRequest>,
    /// The settlements of a tx.commit; `None` outside a transaction.
    pub settlements: Option<Vec<Settlement>>,
    /// Requests that the front end made before it noticed the pause.
    pub later: Vec<(ChannelId, ChannelRequest)>,
}

impl PausedRequest {
    pub fn new(channel: ChannelId, publishes: Vec<PublishRequest>) -> Self {
        Self {
            channel,
            publishes,
            settlements: None,
            later: Vec::new(),
        }
    }
}

/// Holds back a connection's requests.
#[derive(Default)]
pub(super) struct Gate {
    paused: Option<Box<(PausedRequest, ResumeWhen)>>,
    /// Whether an alarm or an operator blocks publishes.
    is_blocked: bool,
    /// Whether the paused request waits for a queue whose disks are full.
    waits_for_disk: bool,
    /// The outbox that was full when the front end last asked.
    full_outbox: Option<Arc<Outbox<Reply>>>,
}

impl Gate {
    #[inline]
    pub fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    #[inline]
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns whether the front end must stop reading.
    #[inline]
    pub fn is_backpressured(&self) -> bool {
        self.full_outbox.is_some() || self.is_paused()
    }

    #[inline]
    pub fn set_full_outbox(&mut self, outbox: Option<Arc<Outbox<Reply>>>) {
        self.full_outbox = outbox;
    }

    pub fn full_outbox(&self) -> Option<Arc<Outbox<Reply>>> {
        self.full_outbox.clone()
    }

    /// Blocks or unblocks publishes, and returns the reason for the client. `held` is an operator's reason.
    pub fn update_blocked<'a>(
        &mut self,
        held: Option<&'a str>,
        mut alarm: Alarm,
    ) -> Option<&'a str> {
        alarm.disk |= self.waits_for_disk;
        let reason = held.or(alarm.reason());
        self.is_blocked = reason.is_some();
        reason
    }

    /// Notes that the paused request has no disk space.
    pub fn wait_for_disk(&mut self) {
        self.waits_for_disk = true;
    }

    pub fn waits_for_disk(&self) -> bool {
        self.waits_for_disk
    }

    /// Ends the wait for disk space unless a request is paused. Returns whether there was such a wait.
    pub fn end_wait_for_disk(&mut self) -> bool {
        !self.is_paused() && std::mem::take(&mut self.waits_for_disk)
    }

    #[inline]
    pub fn abandonable_at(&self) -> Option<Instant> {
        match self.paused.as_deref()? {
            (_, ResumeWhen::Leased(_, at)) => Some(*at),
            _ => None,
        }
    }

    pub fn pause(&mut self, request: PausedRequest, when: ResumeWhen) {
        self.paused = Some(Box::new((request, when)));
    }

    /// Makes further requests wait until the connection next resumes.
    pub fn pause_next_request(&mut self) {
        if !self.is_paused() {
            self.pause(
                PausedRequest::new(ChannelId(0), Vec::new()),
                ResumeWhen::Now,
            );
        }
    }

    /// Returns the list of the requests behind the paused one.
    #[inline]
    pub fn later(&mut self) -> Option<&mut Vec<(ChannelId, ChannelRequest)>> {
        self.paused
            .as_deref_mut()
            .map(|(request, _)| &mut request.later)
    }

    /// Returns the topology version whose end the paused request waits for.
    pub fn awaited_version(&self) -> Option<u64> {
        match self.paused.as_deref()? {
            (_, ResumeWhen::TopologyChanges(version)) => Some(*version),
            (_, ResumeWhen::Now) => Some(u64::MAX),
            (_, ResumeWhen::Fetched(_) | ResumeWhen::Leased(..)) => None,
        }
    }

    /// Lets a request that waits for the topology run again, although that has not changed.
    pub fn retry_routing(&mut self) {
        if let Some((_, when @ ResumeWhen::TopologyChanges(_))) = self.paused.as_deref_mut() {
            *when = ResumeWhen::Now;
        }
    }

    /// Returns whether the fetch that the paused request waits for has just ended.
    pub fn poll_fetch(&mut self, context: &mut Context<'_>) -> bool {
        let Some((_, when)) = self.paused.as_deref_mut() else {
            return false;
        };
        let has_ended = match when {
            ResumeWhen::Fetched(fetch) | ResumeWhen::Leased(fetch, _) => {
                fetch.as_mut().poll(context).is_ready()
            }
            _ => false,
        };
        if has_ended {
            *when = ResumeWhen::Now;
        }
        has_ended
    }

    /// Takes the paused request if it may run at this topology version. A node that is stopping does not wait.
    pub fn take_resumable(&mut self, version: u64, is_stopping: bool) -> Option<PausedRequest> {
        let may_resume = is_stopping
            || self
                .awaited_version()
                .is_some_and(|awaited| awaited != version);
        self.paused.take_if(|_| may_resume).map(|paused| paused.0)
    }
}

#[cfg(test)]
mod test {
    use std::task::Waker;

    use super::*;

    fn paused(when: ResumeWhen) -> Gate {
        let request = PausedRequest::new(ChannelId(1), Vec::new());
        let mut gate = Gate::default();
        gate.pause(request, when);
        gate
    }

    #[test]
    fn request_resumes_when_the_topology_or_an_alarm_changes() {
        assert!(
            paused(ResumeWhen::TopologyChanges(7))
                .take_resumable(8, false)
                .is_some()
        );
        let mut gate = paused(ResumeWhen::TopologyChanges(7));
        assert!(gate.take_resumable(7, false).is_none() && gate.is_backpressured());
        gate.retry_routing();
        assert!(gate.take_resumable(7, false).is_some() && !gate.is_backpressured());
    }

    #[test]
    fn request_waits_for_its_fetch_unless_the_node_is_stopping() {
        let fetch = || ResumeWhen::Fetched(Box::pin(async {}));
        assert!(paused(fetch()).take_resumable(1, true).is_some());
        let mut gate = paused(fetch());
        gate.retry_routing();
        assert!(gate.take_resumable(1, false).is_none());
        assert!(gate.poll_fetch(&mut Context::from_waker(Waker::noop())));
        assert!(gate.take_resumable(1, false).is_some());
    }

    #[test]
    fn full_disks_of_one_queue_block_only_while_a_request_waits() {
        let mut gate = paused(ResumeWhen::Now);
        gate.wait_for_disk();
        assert!(gate.update_blocked(None, Alarm::default()).is_some() && !gate.end_wait_for_disk());
        gate.take_resumable(1, false);
        assert!(gate.end_wait_for_disk());
        assert_eq!(gate.update_blocked(None, Alarm::default()), None);
        assert_eq!(
            gate.update_blocked(Some("held"), Alarm::default()),
            Some("held")
        );
    }
}
