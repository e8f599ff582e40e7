//! Figures of other nodes: what each can show of itself, asked for and answered as bytes this floor does not look into.
//!
//! Need: any node answers for the whole cluster. Invariants: a question takes at most [`ANSWER_LIMIT`], however many nodes
//! are silent; one that does not answer is named, and since when it has not is kept. Not here: what the figures are and how
//! they are written.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_base::NodeId;
use leveret_raft::BoxFuture;

use super::start::Cluster;
use crate::flow::peer::control::{Ask, Told};

/// Longest a question waits for its answers.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// A node that has answered nothing for so long is away; one answer may be late.
const AWAY_AFTER: Duration = Duration::from_secs(5);

type FiguresAnswerer = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

/// Who answers for this node, and which others do not answer it.
#[derive(Default)]
pub struct FiguresDesk {
    answer: OnceLock<FiguresAnswerer>,
    /// Since when each has given no answer.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
}

impl FiguresDesk {
    /// This answers from now on; the first that was set stays.
    pub fn answer(&self, answer: impl Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync + 'static) {
        if self.answer.set(Arc::new(answer)).is_err() {
            tracing::debug!("figures are answered for already");
        }
    }

    pub(super) async fn told(&self, question: Bytes) -> Told {
        match self.answer.get() {
            Some(answer) => Told::Figures(answer(question).await),
            None => Told::Refused("the node does not provide statistics yet".to_owned()),
        }
    }

    /// Notes whether a node answered what it was asked at `asked`.
    fn note(&self, node: NodeId, asked: Instant, answered: bool) {
        let mut silent = self.silent.lock();
        if answered {
            silent.remove(&node);
        } else {
            silent.entry(node).or_insert(asked);
        }
    }

    fn away(&self, now: Instant) -> BTreeMap<NodeId, Duration> {
        let silent = self.silent.lock();
        let silent = silent.iter();
        let silent = silent.map(|(node, since)| (*node, now.saturating_duration_since(*since)));
        silent.filter(|(_, long)| *long >= AWAY_AFTER).collect()
    }
}

/// What a node answered.
#[derive(Debug)]
pub struct NodeAnswer {
    /// Which.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Nothing if it did not answer in time.
    pub answer: Option<Bytes>,
}

impl Cluster {
    /// The other members of the cluster: id, name and address.
    #[must_use]
    pub fn others(&self) -> Vec<(NodeId, String, String)> {
        self.topology.read(|topology| {
            let nodes = topology.nodes();
            let others = nodes.filter(|node| node.id != self.pipe.node);
            others
                .map(|node| (node.id, node.name.clone(), node.address.clone()))
                .collect()
        })
    }

    /// Members that have answered this node nothing for [`AWAY_AFTER`] or longer, and how long; known as long as somebody asks
    /// again and again.
    #[must_use]
    pub fn away(&self) -> BTreeMap<NodeId, Duration> {
        let mut away = self.figures.away(Instant::now());
        self.topology
            .read(|topology| away.retain(|node, _| topology.nodes().any(|one| one.id == *node)));
        away
    }

    /// Asks the other members, or only those in `only`.
    pub async fn ask_figures(&self, question: Bytes, only: Option<&[NodeId]>) -> Vec<NodeAnswer> {
        let mut others = self.others();
        others.retain(|(node, ..)| only.is_none_or(|only| only.contains(node)));
        let (ask, asked) = (Ask::Figures(question).encode(), Instant::now());
        let answers = others.into_iter().map(|(node, name, address)| {
            let ask = ask.clone();
            async move {
                let links = &self.options.links;
                let told = tokio::time::timeout(ANSWER_LIMIT, links.figures(&address, ask)).await;
                let answer = match told
                    .ok()
                    .and_then(Result::ok)
                    .map(|told| Told::decode(&told))
                {
                    Some(Ok(Told::Figures(figures))) => Some(figures),
                    _ => None,
                };
                self.figures.note(node, asked, answer.is_some());
                NodeAnswer { node, name, answer }
            }
        });
        futures_util::future::join_all(answers).await
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_node_is_away_from_the_first_question_it_did_not_answer_until_it_answers() {
        let (figures, node, begin) = (FiguresDesk::default(), NodeId(2), Instant::now());
        let after = |seconds| begin + Duration::from_secs(seconds);
        figures.note(node, begin, false);
        figures.note(node, after(3), false);
        assert_eq!(
            figures.away(after(4)),
            BTreeMap::new(),
            "an answer may be late"
        );
        let away = BTreeMap::from([(node, Duration::from_secs(6))]);
        assert_eq!(figures.away(after(6)), away);
        figures.note(node, after(7), true);
        assert_eq!(figures.away(after(60)), BTreeMap::new());
    }
}
