//! The progress of each node's pipe, by which a broker set applies every command once and in order.

use std::collections::{BTreeMap, BTreeSet};

use super::Applied;
use crate::set::model::Source;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{NodeId, PipeId, fields};

/// The progress of a node's pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pipe {
    incarnation: u64,
    last_seq: u64,
    /// How often the node was unreachable and returned.
    returns: u64,
}

fields!(Pipe {
    incarnation,
    last_seq,
    returns
});

/// The pipes of all nodes.
#[derive(Default)]
pub(super) struct Pipes {
    progress: BTreeMap<NodeId, Pipe>,
    /// For each node that was declared lost: its incarnation, and how often that has happened.
    epochs: BTreeMap<NodeId, (u64, u64)>,
}

// The epochs are in a later section of the snapshot.
fields!(Pipes { progress } + { epochs });

impl Pipes {
    fn current(&self, pipe: PipeId) -> Option<&Pipe> {
        self.progress
            .get(&pipe.node)
            .filter(|known| known.incarnation == pipe.incarnation)
    }

    /// Records a command that takes `count` sequence numbers. Returns how many of them were applied before, because a node may split a
    /// resent run differently. An error is the reason why the command must not be applied.
    #[inline]
    pub fn admit(&mut self, source: Source, count: u64, opens_pipe: bool) -> Result<u32, Applied> {
        let (PipeId { node, incarnation }, before) = (source.pipe, source.seq.saturating_sub(1));
        let (last, returns) = match self.progress.get(&node) {
            Some(known) if known.incarnation > incarnation => return Err(Applied::Gap),
            Some(known) if known.incarnation == incarnation => match opens_pipe {
                true => (known.last_seq.max(before), known.returns),
                false => (known.last_seq, known.returns),
            },
            _ if opens_pipe => (before, 0),
            _ => return Err(Applied::Gap),
        };
        let last_seq = source.seq.checked_add(count - 1).ok_or(Applied::Gap)?;
        if last_seq <= last {
            return Err(Applied::Duplicate);
        }
        if source.seq > last + 1 {
            return Err(Applied::Gap);
        }
        self.progress.insert(
            node,
            Pipe {
                incarnation,
                last_seq,
                returns,
            },
        );
        Ok((last + 1 - source.seq) as u32)
    }

    pub fn last_seq(&self, pipe: PipeId) -> u64 {
        self.current(pipe).map_or(0, |known| known.last_seq)
    }

    /// Returns how often this incarnation of the node was unreachable and returned.
    pub fn returns(&self, pipe: PipeId) -> u64 {
        self.current(pipe).map_or(0, |known| known.returns)
    }

    pub fn count_return(&mut self, node: NodeId) {
        if let Some(pipe) = self.progress.get_mut(&node) {
            pipe.returns = pipe.returns.saturating_add(1);
        }
    }

    pub fn epoch(&self, pipe: PipeId) -> u64 {
        match self.epochs.get(&pipe.node) {
            Some((incarnation, epoch)) if *incarnation == pipe.incarnation => *epoch,
            _ => 0,
        }
    }

    /// Begins a new epoch, unless a later incarnation of the node has been fenced.
    pub fn fence(&mut self, pipe: PipeId) {
        let next = (pipe.incarnation, self.epoch(pipe) + 1);
        let epoch = self.epochs.entry(pipe.node).or_default();
        *epoch = next.max(*epoch);
    }

    /// Forgets a node that has left the cluster.
    pub fn forget(&mut self, node: NodeId) {
        self.progress.remove(&node);
        self.epochs.remove(&node);
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.progress
            .keys()
            .chain(self.epochs.keys())
            .copied()
            .collect()
    }

    pub fn put_epochs(&self, out: &mut Vec<u8>) {
        self.epochs.put(out);
    }

    pub fn get_epochs(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.epochs = Stored::get(from)?;
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn pipe(incarnation: u64) -> PipeId {
        PipeId {
            node: NodeId(1),
            incarnation,
        }
    }

    #[test]
    fn each_sequence_number_is_admitted_once_and_in_order() {
        let mut pipes = Pipes::default();
        let mut admit = |incarnation, seq, count, opens| {
            pipes.admit(
                Source {
                    pipe: pipe(incarnation),
                    seq,
                },
                count,
                opens,
            )
        };
        assert_eq!(
            admit(2, 1, 1, false),
            Err(Applied::Gap),
            "the pipe is not open"
        );
        assert_eq!(admit(2, 1, 1, true), Ok(0));
        assert_eq!(admit(2, 2, 3, false), Ok(0));
        assert_eq!(admit(2, 3, 2, false), Err(Applied::Duplicate));
        assert_eq!(admit(2, 3, 4, false), Ok(2));
        assert_eq!(admit(2, 8, 1, false), Err(Applied::Gap));
        assert_eq!(
            admit(1, 7, 1, true),
            Err(Applied::Gap),
            "the incarnation is older"
        );
        assert_eq!(admit(3, 1, 1, true), Ok(0));
        assert_eq!((pipes.last_seq(pipe(2)), pipes.last_seq(pipe(3))), (0, 1));
    }

    #[test]
    fn late_loss_of_an_earlier_incarnation_does_not_fence_the_current_one() {
        let mut pipes = Pipes::default();
        for incarnation in [2, 2, 1] {
            pipes.fence(pipe(incarnation));
        }
        assert_eq!(
            [1, 2, 3].map(|incarnation| pipes.epoch(pipe(incarnation))),
            [0, 2, 0]
        );
        pipes.forget(NodeId(1));
        assert!(pipes.nodes().is_empty());
    }
}
