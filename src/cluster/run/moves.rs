//! Queues that move from set to set, are spread over several and gathered again, unseen by their clients.
//!
//! Shape: the topology's leader decides where queues live, one change of a queue at a time, each from the record as it
//! stands; a node that is asked hands the wish on. A part that drains is ended there too. Every node tells its connections
//! when queues came to live elsewhere, so that consumers follow theirs also where nothing else happens.
//! Invariant: a part ends only once it is empty and every node that may have clients knows that it takes no more.
//! Not here: what a connection does about it ([`crate::broker`]).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::start::Cluster;
use crate::base::{HashMap, NodeId, QueueId, SetId};
use crate::cluster::flow::outbox::Refusal;
use crate::cluster::flow::peer::control::{Ask, Told};
use crate::cluster::flow::set_handle::SetHandle;
use crate::model::set::{Command, Reply};
use crate::model::topology::{MembersCommand, Part, PartState, QueueRecord, TopologyCommand};
use crate::raft::Group;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a part drains at least: until then those who did not know that it takes no more sent what they had.
const DRAINS: Duration = Duration::from_secs(2);
/// A part that is empty for this long is left to its set's leader by a topology's leader of an older version.
const FORSAKEN: Duration = Duration::from_secs(30);
/// A node that does not answer within this time is asked again at the next look.
const REPORT_LIMIT: Duration = Duration::from_secs(2);
/// The topology's leader takes no longer to place a queue, unless a set gives no answer.
const PLACE_LIMIT: Duration = Duration::from_secs(30);

type Lock = Arc<tokio::sync::Mutex<()>>;

/// Queues of which the parts are being changed here.
#[derive(Default)]
pub(super) struct Moves(Mutex<HashMap<QueueId, Lock>>);

impl Moves {
    fn lock(&self, queue: QueueId) -> Lock {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(queue).or_default())
    }

    /// Waits until nobody else changes where the queue lives.
    pub(super) async fn begin(&self, queue: QueueId) -> OwnedMutexGuard<()> {
        self.lock(queue).lock_owned().await
    }
}

/// A part that drains.
struct Drain {
    since: Instant,
    /// Since when it is empty, as far as is known here.
    empty: Instant,
    /// The entry of the topology by which all who know it know of the draining.
    told: Option<u64>,
}

/// Wakes the connections whenever queues came to live elsewhere, until the node stops.
pub async fn tell(cluster: Arc<Cluster>) {
    let topology = &cluster.topology;
    let mut changed = topology.changes();
    let mut known = topology.parts_version();
    while changed.changed().await.is_ok() {
        let now = topology.parts_version();
        if std::mem::replace(&mut known, now) != now {
            for mailbox in cluster.registry.mailboxes() {
                mailbox.wake();
            }
        }
    }
}

/// Ends parts that have drained, until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut drains = HashMap::default();
    loop {
        cluster.end_drained(&mut drains).await;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn drains_in(record: &QueueRecord, set: SetId) -> bool {
    let mut parts = record.parts.iter();
    parts.any(|part| part.set == set && part.state == PartState::Draining)
}

/// Whether a part holds anything; not known if it is elsewhere.
fn holds(handle: &SetHandle, queue: QueueId) -> Option<bool> {
    handle.with(|replica| {
        let stats = replica.machine().queue_stats(queue);
        stats.is_some_and(|of| of.ready + of.unsettled + of.delayed + of.dead_letters > 0)
    })
}

impl Cluster {
    async fn end_drained(self: &Arc<Self>, drains: &mut HashMap<(QueueId, SetId), Drain>) {
        let found: Vec<(QueueId, SetId)> = self.topology.read(|topology| {
            let records = topology.draining();
            let parts = records.flat_map(|record| {
                let draining = record.sets().filter(|set| drains_in(record, *set));
                draining.map(|set| (record.id, set))
            });
            parts.collect()
        });
        drains.retain(|key, _| found.contains(key));
        let mut silent = None;
        for (queue, set) in found {
            let now = Instant::now();
            let drain = drains.entry((queue, set)).or_insert(Drain {
                since: now,
                empty: now,
                told: None,
            });
            let Some(handle) = self.set(set) else {
                continue;
            };
            if holds(handle, queue) == Some(true) {
                drain.empty = now;
                continue;
            }
            let leads = handle.group().is_some_and(Group::is_leader);
            let forsaken = leads && drain.empty.elapsed() >= FORSAKEN;
            let here = self.topology_group.is_leader() || forsaken;
            if !here || drain.since.elapsed() < DRAINS {
                continue;
            }
            let applied = || self.topology_group.metrics().applied.unwrap_or(0);
            let told = *drain.told.get_or_insert_with(applied);
            if silent.is_none() {
                silent = Some(self.topology_known().await);
            }
            let ignorant = silent.iter().flatten().find(|(node, known)| {
                let ends = *known == 0 && self.has_lost_clients(*node, drain.since);
                *known < told && !ends
            });
            if let Some((node, _)) = ignorant {
                tracing::debug!(%queue, %set, %node, "a part waits for a node to know that it drains");
                continue;
            }
            let lock = self.moves.lock(queue);
            let Ok(one) = lock.try_lock_owned() else {
                continue;
            };
            let cluster = Arc::clone(self);
            self.supervisor.spawn_chore("end part", async move {
                let _one = one;
                if let Err(error) = cluster.end_part(queue, set).await {
                    tracing::warn!(%queue, %set, %error, "a drained part stays in the records");
                }
            });
        }
    }

    /// Ends a part if it still drains and is empty.
    async fn end_part(&self, queue: QueueId, set: SetId) -> Result<(), Refusal> {
        self.topology_barrier().await?;
        let record = self.topology.read(|topology| {
            let record = topology.queue_by_id(queue);
            record.filter(|record| drains_in(record, set)).cloned()
        });
        let (Some(record), Some(handle)) = (record, self.set(set)) else {
            return Ok(());
        };
        let retired = handle.ask(&Command::Retire { queue }).await?;
        if !matches!(retired, Reply::Count(_) | Reply::NoQueue) {
            return Ok(());
        }
        let parts = record.parts.iter().filter(|part| part.set != set);
        let parts: Vec<Part> = parts.copied().collect();
        let command = MembersCommand::SetParts { queue, parts };
        self.ask_topology(&TopologyCommand::Members(command))
            .await?;
        tracing::info!(queue = %record.title(), %set, "a part has drained");
        Ok(())
    }

    /// Up to which entry each node knows the topology; 0 if it does not answer.
    async fn topology_known(&self) -> Vec<(NodeId, u64)> {
        let nodes: Vec<(NodeId, String)> = self.topology.read(|topology| {
            let others = topology.nodes().filter(|node| node.id != self.pipe.node);
            others.map(|node| (node.id, node.address.clone())).collect()
        });
        let asked = nodes.into_iter().map(|(node, address)| async move {
            let asked = self.options.links.control(&address, Ask::Report.encode());
            let answer = tokio::time::timeout(REPORT_LIMIT, asked).await;
            let told = answer.ok().and_then(Result::ok);
            let known = match told.map(|bytes| Told::decode(&bytes)) {
                Some(Ok(Told::Text(report))) => applied_in(&report),
                _ => None,
            };
            (node, known.unwrap_or(0))
        });
        futures_util::future::join_all(asked).await
    }

    /// Whether a node was silent for so long that its clients' leases ended.
    fn has_lost_clients(&self, node: NodeId, since: Instant) -> bool {
        let patience = self.options.patience.leases;
        let age = self.topology_group.heard().members.get(&node).copied();
        age.flatten().is_some_and(|age| age >= patience) || since.elapsed() >= patience
    }

    /// Lets the topology's leader answer a wish where a queue is to live; `None` if that is this node, or nobody who answers.
    pub(super) async fn leader_places(&self, ask: &Ask) -> Option<Told> {
        let leader = self.topology_group.leader()?;
        if leader == self.pipe.node {
            return None;
        }
        let address = self.options.links.address(leader)?;
        let asked = self.options.links.control(&address, ask.encode());
        match tokio::time::timeout(PLACE_LIMIT, asked).await {
            Ok(answer) => Told::decode(&answer.ok()?).ok(),
            Err(_) => Some(Told::Refused(
                "a broker set gives no answer; the queue may move later".to_owned(),
            )),
        }
    }
}

/// How far the topology is applied at a node that reports so.
fn applied_in(report: &str) -> Option<u64> {
    let topology = SetId::TOPOLOGY.to_string();
    report.lines().find_map(|line| {
        let fields: Vec<&str> = line.split('\t').collect();
        let found = fields.first() == Some(&"replica") && fields.get(1) == Some(&&*topology);
        fields.get(7).filter(|_| found)?.parse().ok()
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_report_says_how_far_its_node_knows_the_topology() {
        let report = "replica\t1\t2\tfollower\t3\t10\t10\t9\t1,2,3\nreplica\t0\t2\tleader\t3\t12\t11\t8\t2,4\n";
        assert_eq!(applied_in(report), Some(8));
        assert_eq!(applied_in("replica\t1\t2\tfollower\t3\t10\t10\t9\t1"), None);
    }

    #[tokio::test]
    async fn a_queue_is_changed_by_one_at_a_time() {
        let moves = Moves::default();
        let one = moves.begin(QueueId(1)).await;
        assert!(moves.lock(QueueId(1)).try_lock_owned().is_err());
        assert!(moves.lock(QueueId(2)).try_lock_owned().is_ok());
        drop(one);
        assert!(moves.lock(QueueId(1)).try_lock_owned().is_ok());
    }
}
