//! Which of the other members are there, told by name on every node, from the beginning of a start on.
//!
//! Need: whoever reads a log at night wants to know which node is lost, and when it is back; and why a start waits: for whom, or
//! because this node cannot be a member as it is. Shape: each node says to each other, once a second, who it is
//! ([`Ask::Meet`]). The one that is asked compares that with the records, so both know what is wrong with a node that was taken
//! out, or was started with an old copy of its folder, and both log it. A node that stops says so, and is not missed.
//! Invariants: nothing is told of a single look, which may have met a node half-way. A change is told once.
//! Limits: a release that does not know the question only shows that it is there.
//! Not here: what follows from silence ([`super::controller`]), who leads ([`super::elections`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::start::ClusterOptions;
use crate::flow::peer::control::{Ask, Told};
use crate::flow::peer::{Links, STARTS};
use crate::flow::topology_replica::SharedTopology;
use leveret_base::{NodeId, PipeId};
use leveret_runtime::Supervisor;
use leveret_topology::{NodeRecord, Topology};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Until a second look at somebody who gave no answer.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// A node that stops does not wait for longer until the others know.
const PART_LIMIT: Duration = Duration::from_millis(300);

/// Parts of errors that somebody must do something about, and what.
const ADVICE: &[(&str, &str)] = &[
    (
        "shared secret",
        "give both nodes the same leveret.cluster.secret (or RABBITMQ_ERLANG_COOKIE) and restart the one that was wrong",
    ),
    (
        "belongs to cluster",
        "one of the two nodes uses another cluster's data directory; restart it with its own",
    ),
    (
        "failed to lookup address",
        "its host name does not resolve here; restore the name until that node has started and announced its new address",
    ),
];

/// What to do about an error, if it does not go away by itself.
pub(super) fn advice(reason: &str) -> Option<&'static str> {
    let known = ADVICE.iter().find(|(part, _)| reason.contains(part));
    known.map(|(_, advice)| *advice)
}

/// Who this node says it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Card {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Counts the starts of its data folder.
    pub incarnation: u64,
    /// The cluster may know of this start.
    pub entered: bool,
    /// It stops.
    pub leaves: bool,
}

/// How one look at a member ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Seen {
    #[default]
    Nothing,
    Here,
    /// No answer, and what can be done about it.
    Silent(Option<&'static str>),
    /// It says that this node cannot be a member as it is.
    Complains(String),
}

/// What is worth a line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum News {
    /// It has not answered since this node started.
    Missing,
    Lost,
    Back,
    Complains(String),
}

#[derive(Debug, Default)]
struct Neighbour {
    name: String,
    seen: Seen,
    told: Seen,
    /// The start that said that it ends.
    left: Option<u64>,
}

impl Neighbour {
    fn look(&mut self, now: Seen) -> Option<News> {
        let twice = std::mem::replace(&mut self.seen, now.clone()) == now;
        let news = match (&now, &self.told) {
            (Seen::Here, Seen::Silent(_)) => Some(News::Back),
            (Seen::Here, _) => None,
            _ if !twice || now == self.told => return None,
            // Another way to be silent.
            (Seen::Silent(None), Seen::Silent(_)) => return None,
            (Seen::Silent(None), _) if self.left.is_some() => None,
            (Seen::Silent(_), Seen::Nothing | Seen::Silent(_)) => Some(News::Missing),
            (Seen::Silent(_), _) => Some(News::Lost),
            (Seen::Complains(what), _) => Some(News::Complains(what.clone())),
            (Seen::Nothing, _) => None,
        };
        if news == Some(News::Back) {
            self.left = None;
        }
        self.told = now;
        news
    }

    /// Whether a second look is to say if it is lost.
    const fn doubts(&self) -> bool {
        matches!(self.seen, Seen::Silent(_)) && !matches!(self.told, Seen::Silent(_))
    }

    /// It says who it is: whether it has stopped, or is back, since it was last heard of.
    fn meet(&mut self, card: &Card) -> Option<News> {
        match self.left {
            None if card.leaves => {
                self.left = Some(card.incarnation);
                Some(News::Lost)
            }
            Some(left) if card.incarnation > left => {
                self.left = None;
                // It may have been away for too short a time to be missed.
                self.told = Seen::Here;
                Some(News::Back)
            }
            _ => None,
        }
    }
}

/// Why a node cannot be a member as it is, by what the records say, and what to do.
fn fault(topology: &Topology, card: &Card) -> Option<String> {
    let remedy =
        "stop it, empty its data directory and start it again, so that it joins as a new member";
    if topology.has_left(card.node) {
        return Some(format!("it was removed from the cluster; {remedy}"));
    }
    let (known, own) = (topology.node(card.node)?.incarnation, card.incarnation);
    let old = known > own || (known == own && !card.entered);
    old.then(|| format!("its data directory is an outdated copy; {remedy}"))
}

/// See the module's head.
pub struct Neighbours {
    own: PipeId,
    name: String,
    links: Links,
    topology: Arc<SharedTopology>,
    /// The members as they were when this node became one.
    first: Vec<NodeRecord>,
    entered: AtomicBool,
    known: Mutex<BTreeMap<NodeId, Neighbour>>,
    /// What was wrong with who asked last, and whether it was told. No more than were ever members.
    wrong: Mutex<BTreeMap<NodeId, (String, bool)>>,
}

impl Neighbours {
    pub(super) fn new(options: &ClusterOptions, topology: Arc<SharedTopology>) -> Arc<Self> {
        Arc::new(Self {
            own: options.pipe,
            name: options.name.clone(),
            links: options.links.clone(),
            topology,
            first: options.membership.formation.nodes.clone(),
            entered: AtomicBool::new(false),
            known: Mutex::default(),
            wrong: Mutex::default(),
        })
    }

    /// The cluster is about to hear of this start.
    pub(super) fn enters(&self) {
        self.entered.store(true, Ordering::Release);
    }

    fn others(&self) -> Vec<NodeRecord> {
        let others = |node: &&NodeRecord| node.id != self.own.node;
        let known: Vec<NodeRecord> = self
            .topology
            .read(|topology| topology.nodes().filter(others).cloned().collect());
        match known.is_empty() {
            true => self.first.iter().filter(others).cloned().collect(),
            false => known,
        }
    }

    /// Names of the members that give no answer.
    #[must_use]
    pub fn silent(&self) -> Vec<String> {
        let silent = self.silent_nodes();
        let others = self.others().into_iter();
        let others = others.filter(|node| silent.contains(&node.id));
        others.map(|node| node.name).collect()
    }

    /// The members that give no answer.
    pub(super) fn silent_nodes(&self) -> BTreeSet<NodeId> {
        let known = self.known.lock();
        let silent = known
            .iter()
            .filter(|(_, neighbour)| matches!(neighbour.told, Seen::Silent(_)));
        silent.map(|(node, _)| *node).collect()
    }

    /// The same, as the end of a sentence.
    pub(super) fn silent_shown(&self) -> String {
        match self.silent() {
            silent if silent.is_empty() => String::new(),
            silent => format!("; unreachable nodes: {}", silent.join(", ")),
        }
    }

    /// Looks until the node stops, and says then that it does.
    pub(super) async fn run(self: Arc<Self>, supervisor: Supervisor) {
        loop {
            let look = async { tokio::time::sleep(self.look().await).await };
            tokio::select! {
                () = look => {}
                () = supervisor.stopping() => break,
            }
        }
        let others = self.others();
        let parting = others.iter().map(|node| self.ask(node, true));
        let parting = futures_util::future::join_all(parting);
        // Whoever does not hear it will miss this node.
        drop(tokio::time::timeout(PART_LIMIT, parting).await);
    }

    async fn ask(&self, node: &NodeRecord, leaves: bool) -> (Seen, String) {
        let card = Card {
            node: self.own.node,
            name: self.name.clone(),
            incarnation: self.own.incarnation,
            entered: self.entered.load(Ordering::Acquire),
            leaves,
        };
        let address = self.links.address(node.id);
        let address = address.as_deref().unwrap_or(&node.address);
        let asked = self.links.control(address, Ask::Meet(card).encode());
        let reason = match tokio::time::timeout(ANSWER_LIMIT, asked).await {
            Ok(Ok(answer)) => {
                let seen = match Told::decode(&answer) {
                    Ok(Told::Text(complaint)) => Seen::Complains(complaint),
                    _ => Seen::Here,
                };
                return (seen, String::new());
            }
            Ok(Err(error)) if error.0.contains(STARTS) => return (Seen::Here, String::new()),
            Ok(Err(error)) => error.0,
            Err(_) => "timed out".to_owned(),
        };
        (Seen::Silent(advice(&reason)), reason)
    }

    /// Looks at every other member; how soon to look again.
    pub(super) async fn look(&self) -> Duration {
        let others = self.others();
        let asked = others.iter().map(|node| self.ask(node, false));
        let answers = futures_util::future::join_all(asked).await;
        let mut known = self.known.lock();
        known.retain(|id, neighbour| {
            let stays = others.iter().any(|node| node.id == *id);
            // One that lost its data comes back under its name.
            let named = others.iter().any(|node| node.name == neighbour.name);
            if !stays && !named && !neighbour.name.is_empty() {
                tracing::info!(node = neighbour.name, "a node has left the cluster");
            }
            stays
        });
        let mut again = LOOK_EVERY;
        for (node, (seen, reason)) in others.iter().zip(answers) {
            let neighbour = known.entry(node.id).or_default();
            neighbour.name.clone_from(&node.name);
            let advice = match seen {
                Seen::Silent(advice) => advice,
                _ => None,
            };
            if let Some(news) = neighbour.look(seen) {
                tell(&node.name, &news, &reason, advice);
            }
            if neighbour.doubts() {
                again = LOOK_AGAIN;
            }
        }
        again
    }

    /// Answers [`Ask::Meet`].
    pub(super) fn meet(&self, card: &Card) -> Told {
        let name = &card.name;
        if card.node == self.own.node {
            return Told::Noted;
        }
        let Some(fault) = self.topology.read(|topology| fault(topology, card)) else {
            self.wrong.lock().remove(&card.node);
            let news = self.known.lock().entry(card.node).or_default().meet(card);
            match news {
                Some(News::Back) => tracing::info!(node = name, "a node is reachable again"),
                Some(_) => tracing::info!(node = name, "a node is shutting down"),
                None => {}
            }
            return Told::Noted;
        };
        let mut wrong = self.wrong.lock();
        let last = wrong.entry(card.node).or_default();
        if last.0 != fault {
            *last = (fault.clone(), false);
        } else if !last.1 {
            last.1 = true;
            tracing::error!(node = name, "a node cannot rejoin the cluster: {fault}");
        }
        Told::Text(fault)
    }
}

fn tell(node: &str, news: &News, reason: &str, advice: Option<&str>) {
    match (news, advice) {
        (News::Back, _) => tracing::info!(node, "a node is reachable again"),
        (News::Missing, None) => tracing::info!(node, reason, "a node is not reachable yet"),
        (News::Missing, Some(advice)) => {
            tracing::warn!(node, reason, "a node cannot be reached: {advice}");
        }
        (News::Lost, _) => {
            let advice = advice.map_or_else(String::new, |advice| format!(": {advice}"));
            tracing::warn!(node, reason, "a node has become unreachable{advice}");
        }
        (News::Complains(what), _) => {
            tracing::error!(by = node, "this node cannot rejoin the cluster: {what}");
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SILENT: Seen = Seen::Silent(None);

    fn card(incarnation: u64, leaves: bool) -> Card {
        Card {
            node: NodeId(2),
            name: "rabbit@b".to_owned(),
            incarnation,
            entered: true,
            leaves,
        }
    }

    #[test]
    fn a_node_is_lost_after_two_looks_and_back_after_one() {
        let mut node = Neighbour::default();
        let looks = [
            (Seen::Here, None),
            (SILENT, None),
            (Seen::Here, None),
            (SILENT, None),
            (SILENT, Some(News::Lost)),
            (SILENT, None),
            (Seen::Here, Some(News::Back)),
            (Seen::Here, None),
        ];
        for (at, (seen, want)) in looks.into_iter().enumerate() {
            assert_eq!(node.look(seen), want, "look {at}");
        }
    }

    #[test]
    fn a_node_that_said_that_it_stops_is_not_missed_and_its_next_start_is_told_once() {
        let mut node = Neighbour::default();
        assert_eq!(node.look(Seen::Here), None);
        assert_eq!(node.meet(&card(3, true)), Some(News::Lost));
        // It answers until it has ended.
        assert_eq!(node.look(Seen::Here), None);
        assert_eq!([node.look(SILENT), node.look(SILENT)], [None, None]);
        assert_eq!(node.meet(&card(4, false)), Some(News::Back));
        assert_eq!(node.look(Seen::Here), None);
        assert_eq!(
            [node.look(SILENT), node.look(SILENT)],
            [None, Some(News::Lost)]
        );
    }

    #[test]
    fn why_a_node_is_silent_is_told_when_somebody_can_do_something_about_it() {
        let mut node = Neighbour::default();
        assert_eq!(
            [node.look(SILENT), node.look(SILENT)],
            [None, Some(News::Missing)]
        );
        let secret = Seen::Silent(advice("the shared secret is not this cluster's"));
        assert_ne!(secret, SILENT);
        let looks = [secret.clone(), secret].map(|seen| node.look(seen));
        assert_eq!(looks, [None, Some(News::Missing)]);
        assert_eq!([node.look(SILENT), node.look(SILENT)], [None, None]);
        assert_eq!(node.look(Seen::Here), Some(News::Back));
    }
}
