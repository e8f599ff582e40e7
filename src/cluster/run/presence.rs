//! Tracks until when this node may assume that its consumers still hold their leases.
//!
//! A node that was silent for `consumer_disconnected_timeout` has lost its leases, and other consumers have its messages.
//! When it resumes after a pause or a partition, it may still hold deliveries for those leases. It must not send them.
//!
//! The node therefore reports to the controller several times within that timeout. Each answer is valid for half the
//! timeout from the moment of the request. The other half covers a former leader that answered after a new one was elected.
//! Without a valid answer the node sends no deliveries. When the controller answers again, the node first sends
//! [`Command::Return`] to each set. Once that is applied here, any end of its leases has been applied too.
//!
//! While the controller does not answer, for example because the topology has no quorum, the node sends the same command
//! to each set at intervals. Each one is valid for that set for the same time, because [`super::controller`] waits that
//! long after it learns of one. Controllers wait from feature level 6 on.
//!
//! Deliveries that are already in a connection's output buffer are sent in any case. Local sets need no presence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::start::Cluster;
use crate::flow::outbox::Outbox;
use crate::flow::peer::control::{Ask, Told};
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_topology::SetRecord;

/// Times the controller is asked while one answer holds.
const ASKS: u32 = 4;
const ASK_EVERY_MAX: Duration = Duration::from_secs(5);
const ASK_EVERY_MIN: Duration = Duration::from_millis(50);
const RENEW_CHECK_MAX: Duration = Duration::from_millis(500);

/// This node's presence as one broker set has confirmed it.
#[derive(Debug, Default)]
struct SetPresence {
    /// Milliseconds since [`Presence::begin`] until which the last renewal is valid.
    valid_until: AtomicU64,
    renewing: AtomicBool,
}

/// The validity of this node's presence, and on the controller the last reports of all nodes.
#[derive(Debug)]
pub struct Presence {
    begin: Instant,
    holds: Duration,
    /// Milliseconds since `begin` until which this node is sure.
    sure_until: AtomicU64,
    /// How often it was not.
    lapses: AtomicU64,
    /// Renewals in the broker sets, indexed by set id.
    sets: Box<[SetPresence]>,
    /// At the controller: when each node last asked.
    noted: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Presence {
    /// A node that begins now; `patience`: silence after which its leases end.
    #[must_use]
    pub fn new(patience: Duration) -> Self {
        let holds = patience / 2;
        Self {
            begin: Instant::now(),
            holds,
            sure_until: AtomicU64::new(millis(holds)),
            lapses: AtomicU64::new(0),
            sets: (0..=SetRecord::ID_MAX)
                .map(|_| SetPresence::default())
                .collect(),
            noted: Mutex::default(),
        }
    }

    /// Whether what a set gave to this node's consumers is still theirs.
    #[must_use]
    pub fn is_sure<R>(&self, of: &Outbox<R>) -> bool {
        self.is_sure_at(Instant::now(), of)
    }

    fn is_sure_at<R>(&self, now: Instant, of: &Outbox<R>) -> bool {
        let now = self.since_begin(now);
        let renewed = |set: &SetPresence| now < set.valid_until.load(Ordering::Acquire);
        of.set().is_local()
            || (now < self.sure_until.load(Ordering::Acquire)
                && of.known_lapses() == self.lapses.load(Ordering::Acquire))
            || self.in_set(of.set()).is_some_and(renewed)
    }

    /// Returns the time for which an answer of the controller, or a renewal in a set, is valid.
    #[must_use]
    pub const fn validity(&self) -> Duration {
        self.holds
    }

    fn in_set(&self, set: SetId) -> Option<&SetPresence> {
        self.sets.get(set.0 as usize)
    }

    /// Returns true if the caller is to renew this node's presence in a set, and then to call [`Self::end_renewal`].
    fn begin_renewal(&self, set: SetId, now: Instant) -> bool {
        let soon = self.since_begin(now + self.holds / 2);
        let expires_soon = |until: &AtomicU64| until.load(Ordering::Acquire) <= soon;
        expires_soon(&self.sure_until)
            && self.in_set(set).is_some_and(|set| {
                expires_soon(&set.valid_until) && !set.renewing.swap(true, Ordering::AcqRel)
            })
    }

    /// Ends a renewal. `sent` is the time at which it was sent, if the set has applied it.
    fn end_renewal(&self, set: SetId, sent: Option<Instant>) {
        if let Some(set) = self.in_set(set) {
            let until = sent.map_or(0, |sent| self.since_begin(sent + self.holds));
            set.valid_until.fetch_max(until, Ordering::AcqRel);
            set.renewing.store(false, Ordering::Release);
        }
    }

    fn since_begin(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.begin))
    }

    /// How often this node was not sure: a pipe that begins now has nothing from before.
    #[must_use]
    pub fn lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// The controller notes that `node` is there.
    pub fn note(&self, node: NodeId) {
        self.noted.lock().insert(node, Instant::now());
    }

    /// When the controller, if it is here, last heard of `node` this way.
    #[must_use]
    pub fn noted(&self, node: NodeId) -> Option<Instant> {
        self.noted.lock().get(&node).copied()
    }

    /// A controller was known to be there at `at`, and had noted this node. Whether the node was not sure until now.
    fn heard(&self, at: Instant, now: Instant) -> bool {
        let waited = self.sure_until.load(Ordering::Acquire) <= self.since_begin(now);
        let until = self.since_begin(at + self.holds);
        let sure_at = self.since_begin(at);
        let before = self.sure_until.load(Ordering::Acquire);
        if before < sure_at {
            // Before the node is sure again, so that no set counts as asked meanwhile.
            let lapses = self.lapses.fetch_add(1, Ordering::AcqRel) + 1;
            // A start that took long was no silence: nobody consumes here yet.
            if before > millis(self.holds) {
                tracing::warn!(
                    lapses,
                    "this node lost contact with the topology's leader; it delivers from each set once that has confirmed its leases"
                );
            }
        }
        self.sure_until.fetch_max(until, Ordering::AcqRel);
        waited
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Keeps this node sure until it stops.
pub async fn run(cluster: Arc<Cluster>) {
    let every = cluster.presence.holds / ASKS;
    let every = every.clamp(ASK_EVERY_MIN, ASK_EVERY_MAX);
    let mut told = None;
    loop {
        if let Some(at) = cluster.ask_controller(every * 2).await
            && cluster.presence.heard(at, Instant::now())
        {
            // An answer that came late may have left no lapse, and deliveries that wait all the same.
            cluster.resume_deliveries();
        }
        let lapses = cluster.presence.lapses();
        let mut knows = true;
        for (set, outbox) in cluster.table.outboxes() {
            knows &= set.is_local() || outbox.known_lapses() == lapses;
            cluster.ask_set(outbox);
        }
        if knows && *told.get_or_insert(lapses) != lapses {
            told = Some(lapses);
            tracing::info!(lapses, "all sets have confirmed this node's leases");
        }
        tokio::time::sleep(every).await;
    }
}

/// Renews this node's presence in each set that it uses while the controller does not answer, until the node stops.
pub async fn renew_in_sets(cluster: Arc<Cluster>) {
    let every = cluster.presence.holds / (2 * ASKS);
    loop {
        tokio::time::sleep(every.clamp(ASK_EVERY_MIN, RENEW_CHECK_MAX)).await;
        if cluster.topology.read(|topology| topology.level()) < ClusterLevel::SIXTH {
            continue;
        }
        for (set, outbox) in cluster.table.outboxes() {
            let sent = Instant::now();
            if !cluster.presence.begin_renewal(set, sent) {
                continue;
            }
            let (answer, node) = (outbox.ask(&Command::Return), Arc::clone(&cluster));
            cluster.supervisor.spawn_chore("presence", async move {
                let applied = answer.await.is_ok();
                node.presence.end_renewal(set, applied.then_some(sent));
                node.resume_deliveries();
            });
        }
    }
}

impl Cluster {
    fn resume_deliveries(&self) {
        for mailbox in self.registry.mailboxes() {
            mailbox.wake();
        }
    }

    /// Whether what a set gave to this node's consumers is still theirs.
    #[must_use]
    pub fn is_sure(&self, set: SetId) -> bool {
        let handle = self.table.get(set);
        handle.is_none_or(|handle| self.presence.is_sure(handle.outbox()))
    }

    /// When the controller was last known to count this node as there.
    async fn ask_controller(&self, limit: Duration) -> Option<Instant> {
        let now = Instant::now();
        if self.topology_group.is_leader() {
            // Nobody else can be elected before a majority has not heard this leader for a while.
            let silence = self.topology_group.heard().majority?;
            return now.checked_sub(silence);
        }
        let leader = self.topology_group.leader()?;
        let address = self.options.links.address(leader)?;
        let node = self.pipe.node;
        let asked = self
            .options
            .links
            .control(&address, Ask::Here { node }.encode());
        let answer = tokio::time::timeout(limit, asked).await.ok()?.ok()?;
        matches!(Told::decode(&answer), Ok(Told::Noted)).then_some(now)
    }

    /// Answers [`Ask::Here`].
    pub(super) fn note_presence(&self, node: NodeId) -> Told {
        if !self.topology_group.is_leader() {
            return Told::Refused("this node does not lead the topology".to_owned());
        }
        self.presence.note(node);
        Told::Noted
    }

    /// Asks a set whether it ended this node's leases, if the node was not sure since it last did.
    fn ask_set(&self, outbox: &Arc<Outbox<Reply>>) {
        let lapses = self.presence.lapses();
        if outbox.set().is_local() || outbox.known_lapses() == lapses || !outbox.ask_begins(lapses)
        {
            return;
        }
        let answer = outbox.ask(&Command::Return);
        let (outbox, registry) = (Arc::clone(outbox), Arc::clone(&self.registry));
        self.supervisor.spawn_chore("presence", async move {
            match answer.await {
                Ok(_) => {
                    outbox.knows_lapses(lapses);
                    tracing::debug!(set = %outbox.set(), lapses, "deliveries of a set go on");
                    for mailbox in registry.mailboxes() {
                        mailbox.wake();
                    }
                }
                Err(_) => outbox.ask_failed(),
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
    fn a_node_that_was_silent_is_sure_again_only_of_sets_it_asked_since() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let (one, other) = (outbox(SetId(1)), outbox(SetId(2)));
        let local = outbox(SetId::local(NodeId(1)));
        let sure = |at, of: &Outbox<()>| presence.is_sure_at(after(at), of);
        assert!(sure(900, &one) && sure(900, &other));
        assert!(!presence.heard(after(900), after(901)));
        assert!(sure(1_800, &one), "an answer holds for half the time");
        assert!(!sure(1_900, &one) && !sure(1_900, &other));
        assert!(sure(1_900, &local), "its owner ends with the node");
        assert!(presence.heard(after(2_000), after(2_001)));
        assert!(!sure(2_001, &one), "it has not been asked");
        one.knows_lapses(presence.lapses());
        assert!(sure(2_001, &one) && !sure(2_001, &other));
        // An answer to a question from long ago says nothing of now, and what waits is still to wait.
        assert!(presence.heard(after(2_500), after(5_000)));
        assert!(!sure(5_000, &one));
        assert!(presence.heard(after(5_001), after(5_002)));
        assert!(!sure(5_002, &one), "the set was asked in another silence");
    }

    #[test]
    fn without_a_controller_each_set_that_answers_keeps_delivering() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let (one, other) = (outbox(SetId(1)), outbox(SetId(2)));
        let sure = |at, of: &Outbox<()>| presence.is_sure_at(after(at), of);
        let begin = |at| presence.begin_renewal(SetId(1), after(at));
        assert!(!begin(400), "the controller's answer is recent");
        assert!(begin(600) && !begin(700), "one renewal at a time");
        presence.end_renewal(SetId(1), Some(after(600)));
        assert!(sure(1_500, &one) && !sure(1_500, &other));
        assert!(!sure(1_600, &one), "a renewal expires");
        assert!(!begin(1_000) && begin(1_200));
        presence.end_renewal(SetId(1), None);
        assert!(!sure(1_600, &one) && begin(1_600));
    }

    #[test]
    fn an_answer_that_came_late_leaves_no_lapse() {
        let presence = Presence::new(Duration::from_secs(2));
        let after = |millis| presence.begin + Duration::from_millis(millis);
        let one = outbox(SetId(1));
        assert!(!presence.is_sure_at(after(1_050), &one));
        // Asked while the node was sure: the controller has counted it as there all the time.
        assert!(presence.heard(after(950), after(1_100)));
        assert!(presence.is_sure_at(after(1_100), &one));
    }

    #[test]
    fn a_question_that_got_no_answer_is_asked_again() {
        let one = outbox(SetId(1));
        assert!(one.ask_begins(1));
        assert!(!one.ask_begins(1), "it is under way");
        one.ask_failed();
        assert!(one.ask_begins(1));
        one.knows_lapses(1);
        assert_eq!(one.known_lapses(), 1);
    }
}
