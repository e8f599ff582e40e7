//! Tracks until when this node may assume that its consumers still hold their leases.
//!
//! A node that was unreachable for `consumer_disconnected_timeout` has lost its leases, and other consumers have its messages. When it
//! resumes after a pause or a network partition, it may still hold deliveries for those leases. It must not send them.
//!
//! The node therefore checks in with the controller several times within that timeout. Each response is valid for half the timeout from the
//! moment of the request. The other half covers a former leader that responded after a new one was elected. Without a valid response, which
//! is called a lapse, the node sends no deliveries. When the controller responds again, the node first sends [`Command::NodeReturned`] to
//! each broker set. Once that is applied here, any revocation of its leases has been applied too.
//!
//! While the controller does not respond, for example because the topology has no quorum, the node sends the same command to each broker
//! set at intervals. Each such renewal is valid in that set for the same time, because [`crate::controller`] waits that long after it
//! learns of one.
//!
//! Deliveries that are already in a connection's output buffer are sent in any case. Local sets need no presence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::sets::Cluster;
use crate::sets::services::CheckIns;
use leveret_base::{NodeId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_replication::outbox::Outbox;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::table::slots::Slots;
use leveret_topology::SetRecord;

/// The number of check-ins within the validity period of one response.
const CHECK_INS_PER_VALIDITY: u32 = 4;
const CHECK_IN_INTERVAL_MAX: Duration = Duration::from_secs(5);
const CHECK_IN_INTERVAL_MIN: Duration = Duration::from_millis(50);
const RENEW_CHECK_MAX: Duration = Duration::from_millis(500);

/// This node's presence as one broker set has confirmed it.
#[derive(Debug, Default)]
struct SetPresence {
    /// Milliseconds since [`Presence::begin`] until which the last renewal is valid.
    valid_until: AtomicU64,
    renewing: AtomicBool,
}

/// The validity of this node's presence, and on the controller the last check-ins of all nodes.
#[derive(Debug)]
pub struct Presence {
    begin: Instant,
    validity: Duration,
    /// Milliseconds since `begin` until which the controller's last response is valid.
    controller_valid_until: AtomicU64,
    /// The number of times that the validity has lapsed.
    lapses: AtomicU64,
    /// Renewals in the broker sets, indexed by set id.
    sets: Slots<SetPresence>,
    /// On the controller, the time of each node's last check-in.
    check_ins: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Presence {
    /// Creates the presence of a node that starts now. `lease_timeout` is the time after which an unreachable node loses its leases.
    #[must_use]
    pub fn new(lease_timeout: Duration) -> Self {
        let validity = lease_timeout / 2;
        Self {
            begin: Instant::now(),
            validity,
            controller_valid_until: AtomicU64::new(millis(validity)),
            lapses: AtomicU64::new(0),
            sets: Slots::new(SetRecord::ID_MAX as usize),
            check_ins: Mutex::default(),
        }
    }

    /// Returns whether this node's consumers certainly still hold their leases in the outbox's set.
    #[must_use]
    pub fn leases_valid<R>(&self, outbox: &Outbox<R>) -> bool {
        self.leases_valid_at(Instant::now(), outbox)
    }

    fn leases_valid_at<R>(&self, now: Instant, outbox: &Outbox<R>) -> bool {
        let now = self.since_begin(now);
        let renewed = |set: &SetPresence| now < set.valid_until.load(Ordering::Acquire);
        outbox.set().is_local()
            || (now < self.controller_valid_until.load(Ordering::Acquire)
                && outbox.checked_lapses() == self.lapses.load(Ordering::Acquire))
            || self.in_set(outbox.set()).is_some_and(renewed)
    }

    /// Returns the time for which a response of the controller, or a renewal in a broker set, is valid.
    #[must_use]
    pub const fn validity(&self) -> Duration {
        self.validity
    }

    fn in_set(&self, set: SetId) -> Option<&SetPresence> {
        self.sets.get_or_allocate(set.0 as usize)
    }

    /// Returns true if the caller is to renew this node's presence in a set, and then to call [`Self::end_renewal`].
    fn begin_renewal(&self, set: SetId, now: Instant) -> bool {
        let soon = self.since_begin(now + self.validity / 2);
        let expires_soon = |until: &AtomicU64| until.load(Ordering::Acquire) <= soon;
        expires_soon(&self.controller_valid_until)
            && self.in_set(set).is_some_and(|set| {
                expires_soon(&set.valid_until) && !set.renewing.swap(true, Ordering::AcqRel)
            })
    }

    /// Ends a renewal. `sent` is the time at which it was sent, if the set has applied it.
    fn end_renewal(&self, set: SetId, sent: Option<Instant>) {
        if let Some(set) = self.in_set(set) {
            let until = sent.map_or(0, |sent| self.since_begin(sent + self.validity));
            set.valid_until.fetch_max(until, Ordering::AcqRel);
            set.renewing.store(false, Ordering::Release);
        }
    }

    fn since_begin(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.begin))
    }

    /// Returns the number of lapses so far. A pipe that is opened now is not affected by them.
    #[must_use]
    pub fn lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// Records a check-in from `node` on the controller.
    pub fn record_check_in(&self, node: NodeId) {
        self.check_ins.lock().insert(node, Instant::now());
    }

    /// Drops the check-ins of all nodes except those for which `keep` is true.
    pub fn retain_check_ins(&self, keep: impl Fn(NodeId) -> bool) {
        self.check_ins.lock().retain(|node, _| keep(*node));
    }

    /// Returns the time of the last check-in that this node, as the controller, received from `node`.
    #[must_use]
    pub fn last_check_in(&self, node: NodeId) -> Option<Instant> {
        self.check_ins.lock().get(&node).copied()
    }

    /// Records that the controller counted this node as present at `at`. Returns whether the presence had expired by `now`.
    fn confirm(&self, at: Instant, now: Instant) -> bool {
        let was_expired =
            self.controller_valid_until.load(Ordering::Acquire) <= self.since_begin(now);
        let until = self.since_begin(at + self.validity);
        let confirmed_at = self.since_begin(at);
        let before = self.controller_valid_until.load(Ordering::Acquire);
        if before < confirmed_at {
            // Count the lapse before extending the validity, so that no broker set appears checked in between.
            let lapses = self.lapses.fetch_add(1, Ordering::AcqRel) + 1;
            // A slow startup is not worth a warning, because the node has no consumers yet.
            if before > millis(self.validity) {
                tracing::warn!(
                    lapses,
                    "this node lost contact with the topology's leader; it delivers from each set once that has confirmed its leases"
                );
            }
        }
        self.controller_valid_until
            .fetch_max(until, Ordering::AcqRel);
        was_expired
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Checks in with the controller periodically, until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let interval = cluster.presence.validity / CHECK_INS_PER_VALIDITY;
    let interval = interval.clamp(CHECK_IN_INTERVAL_MIN, CHECK_IN_INTERVAL_MAX);
    let mut logged_lapses = None;
    loop {
        if let Some(at) = cluster.check_ins().check_in(interval * 2).await
            && cluster.presence.confirm(at, Instant::now())
        {
            // Deliveries may be waiting after a late response, even if it caused no lapse.
            cluster.check_ins().resume_deliveries();
        }
        let lapses = cluster.presence.lapses();
        let mut all_checked = true;
        for (set, outbox) in cluster.table.outboxes() {
            all_checked &= set.is_local() || outbox.checked_lapses() == lapses;
            cluster.check_ins().check_leases_in_set(outbox);
        }
        if all_checked && *logged_lapses.get_or_insert(lapses) != lapses {
            logged_lapses = Some(lapses);
            tracing::info!(lapses, "all sets have confirmed this node's leases");
        }
        tokio::time::sleep(interval).await;
    }
}

/// Renews this node's presence in each broker set that it uses while the controller does not respond, until the node stops.
pub async fn renew_in_sets(cluster: Arc<Cluster>) {
    let interval = cluster.presence.validity / (2 * CHECK_INS_PER_VALIDITY);
    loop {
        tokio::time::sleep(interval.clamp(CHECK_IN_INTERVAL_MIN, RENEW_CHECK_MAX)).await;
        if cluster.monitor().is_stalled() {
            continue;
        }
        for (set, outbox) in cluster.table.outboxes() {
            let sent = Instant::now();
            if !cluster.presence.begin_renewal(set, sent) {
                continue;
            }
            let (reply, node) = (outbox.request(&Command::NodeReturned), Arc::clone(&cluster));
            cluster
                .supervisor
                .spawn_cancellable("presence", async move {
                    let applied = reply.await.is_ok();
                    node.presence.end_renewal(set, applied.then_some(sent));
                    node.check_ins().resume_deliveries();
                });
        }
    }
}

impl CheckIns<'_> {
    fn resume_deliveries(self) {
        for mailbox in self.cluster.registry.mailboxes() {
            mailbox.notify();
        }
    }

    /// Returns whether this node's consumers certainly still hold their leases in `set`.
    #[must_use]
    #[inline]
    pub fn leases_valid(self, set: SetId) -> bool {
        let handle = self.cluster.table.get(set);
        handle.is_none_or(|handle| self.presence.leases_valid(handle.outbox()))
    }

    /// Checks in with the controller. Returns the latest time at which it is known to have counted this node as present.
    pub(crate) async fn check_in(self, limit: Duration) -> Option<Instant> {
        let now = Instant::now();
        if self.cluster.monitor().is_stalled() {
            return None;
        }
        if self.cluster.topology_group.is_leader() {
            // No other node can be elected until a majority has not heard from this leader for an election timeout.
            let silence = self.cluster.topology_group.last_contact().majority?;
            return now.checked_sub(silence);
        }
        let leader = self.cluster.topology_group.leader()?;

        let node = self.cluster.pipe.node;
        let links = &self.cluster.options.links;
        let response = links
            .ask(leader, PeerRequest::CheckIn { node }, limit)
            .await;
        matches!(response, Ok(PeerResponse::Acknowledged)).then_some(now)
    }

    /// Handles [`PeerRequest::CheckIn`].
    pub(crate) fn handle_check_in(self, node: NodeId) -> PeerResponse {
        if !self.cluster.topology_group.is_leader() {
            return PeerResponse::Refused("this node does not lead the topology".to_owned());
        }
        self.presence.record_check_in(node);
        PeerResponse::Acknowledged
    }

    /// Checks whether a broker set has revoked this node's leases, if there was a lapse since the last check.
    fn check_leases_in_set(self, outbox: &Arc<Outbox<Reply>>) {
        let lapses = self.presence.lapses();
        if outbox.set().is_local()
            || outbox.checked_lapses() == lapses
            || !outbox.begin_lapse_check(lapses)
        {
            return;
        }
        let reply = outbox.request(&Command::NodeReturned);
        let (outbox, registry) = (Arc::clone(outbox), Arc::clone(&self.cluster.registry));
        self.cluster.supervisor.spawn_cancellable("presence", async move {
            match reply.await {
                Ok(_) => {
                    outbox.mark_lapses_checked(lapses);
                    tracing::debug!(set = %outbox.set(), lapses, "resuming deliveries from a broker set");
                    for mailbox in registry.mailboxes() {
                        mailbox.notify();
                    }
                }
                Err(_) => outbox.lapse_check_failed(),
            }
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::PipeId;

    fn outbox(set: SetId) -> Outbox<()> {
        let pipe = PipeId {
            node: NodeId(1),
            incarnation: 1,
        };
        Outbox::new(set, pipe)
    }

    #[test]
    fn after_a_lapse_leases_are_valid_only_in_checked_sets() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let (one, other) = (outbox(SetId(1)), outbox(SetId(2)));
        let local = outbox(SetId::local(NodeId(1)));
        let valid = |at, of: &Outbox<()>| presence.leases_valid_at(after(at), of);
        assert!(valid(900, &one) && valid(900, &other));
        assert!(!presence.confirm(after(900), after(901)));
        assert!(
            valid(1_800, &one),
            "a response is valid for half the timeout"
        );
        assert!(!valid(1_900, &one) && !valid(1_900, &other));
        assert!(valid(1_900, &local), "its owner ends with the node");
        assert!(presence.confirm(after(2_000), after(2_001)));
        assert!(!valid(2_001, &one), "the set has not been checked");
        one.mark_lapses_checked(presence.lapses());
        assert!(valid(2_001, &one) && !valid(2_001, &other));
        // A response to an old request does not make the presence valid now, so deliveries keep waiting.
        assert!(presence.confirm(after(2_500), after(5_000)));
        assert!(!valid(5_000, &one));
        assert!(presence.confirm(after(5_001), after(5_002)));
        assert!(
            !valid(5_002, &one),
            "the set was checked after an earlier lapse"
        );
    }

    #[test]
    fn without_a_controller_each_set_that_answers_keeps_delivering() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let (one, other) = (outbox(SetId(1)), outbox(SetId(2)));
        let valid = |at, of: &Outbox<()>| presence.leases_valid_at(after(at), of);
        let begin = |at| presence.begin_renewal(SetId(1), after(at));
        assert!(!begin(400), "the controller's answer is recent");
        assert!(begin(600) && !begin(700), "one renewal at a time");
        presence.end_renewal(SetId(1), Some(after(600)));
        assert!(valid(1_500, &one) && !valid(1_500, &other));
        assert!(!valid(1_600, &one), "a renewal expires");
        assert!(!begin(1_000) && begin(1_200));
        presence.end_renewal(SetId(1), None);
        assert!(!valid(1_600, &one) && begin(1_600));
    }

    #[test]
    fn late_response_is_not_a_lapse() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let one = outbox(SetId(1));
        assert!(!presence.leases_valid_at(after(1_050), &one));
        // The request was sent while the presence was valid, so the controller counted the node as present throughout.
        assert!(presence.confirm(after(950), after(1_100)));
        assert!(presence.leases_valid_at(after(1_100), &one));
    }

    #[test]
    fn failed_lapse_check_is_retried() {
        let one = outbox(SetId(1));
        assert!(one.begin_lapse_check(1));
        assert!(!one.begin_lapse_check(1), "it is under way");
        one.lapse_check_failed();
        assert!(one.begin_lapse_check(1));
        one.mark_lapses_checked(1);
        assert_eq!(one.checked_lapses(), 1);
    }
}
