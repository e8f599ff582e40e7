//! The acknowledgements of a transaction in the broker sets that do not decide it (feature level 9). This is a two-phase commit.
//!
//! 1. The client's node *prepares* them: each further set checks the leases, and keeps anything else from ending them.
//! 2. The deciding set commits, and records its decision.
//! 3. The node *resolves* the prepared leases, and then lets the deciding set forget the decision.
//!
//! If the client or its node fails in between, the leases are *in doubt*, and their set's leader asks the deciding set.
//!
//! Invariant: once the deciding set has answered that a transaction is not committed, it refuses the commit.

use std::collections::BTreeMap;

use super::SetMachine;
use crate::set::index::Timer;
use crate::set::machine::parts::Deliveries;
use crate::set::model::{
    CommitConditions, CommitRefusal, Effects, LeaseSettlement, Outcome, Preparation, Reply,
    Resolution, TransactionId,
};
use leveret_base::{NodeId, QueueId, SetId, fields};

struct PreparedTransaction {
    preparation: Preparation,
    /// Whether its node does not know the decision.
    is_in_doubt: bool,
}

fields!(PreparedTransaction {
    preparation,
    is_in_doubt
});

/// The state of the transactions that acknowledge messages in several broker sets.
#[derive(Default)]
pub(super) struct SharedTransactions {
    /// Those that another set decides.
    prepared: BTreeMap<TransactionId, PreparedTransaction>,
    /// Those that this set has committed, each with the sets that may not know that yet.
    committed: BTreeMap<TransactionId, Vec<SetId>>,
    /// For each node, the last transaction that was asked for before its commit. The earlier ones have waited even longer, so they are
    /// refused too.
    refused_up_to: BTreeMap<NodeId, TransactionId>,
}

fields!(SharedTransactions {
    prepared,
    committed,
    refused_up_to
});

impl SharedTransactions {
    pub fn may_commit(&self, id: TransactionId) -> bool {
        self.refused_up_to
            .get(&id.node)
            .is_none_or(|last| id > *last)
    }

    pub fn record_commit(&mut self, id: TransactionId, sets: Vec<SetId>) {
        self.committed.insert(id, sets);
    }

    pub fn forget_commit(&mut self, id: TransactionId) {
        self.committed.remove(&id);
    }

    pub fn commits(&self) -> usize {
        self.committed.len()
    }

    /// Answers a set that has leases in doubt.
    pub fn report_decision(&mut self, id: TransactionId) -> Reply {
        if self.committed.contains_key(&id) {
            return Reply::Done;
        }
        let last = self.refused_up_to.entry(id.node).or_insert(id);
        *last = id.max(*last);
        Reply::CommitRefused(CommitRefusal::Incomplete)
    }

    /// Forgets a node that has left the cluster.
    pub fn forget_node(&mut self, node: NodeId) {
        self.refused_up_to.remove(&node);
    }

    pub fn has_leases_of(&self, queue: QueueId) -> bool {
        let all = self.prepared.values();
        all.flat_map(|prepared| &prepared.preparation.settlements)
            .any(|one| one.queue == queue)
    }
}

impl SetMachine {
    pub(super) fn prepare(&mut self, preparation: Preparation) -> Reply {
        if self.shared.prepared.contains_key(&preparation.id) {
            return Reply::Done;
        }
        let conditions = CommitConditions {
            settlements: preparation.settlements.clone(),
            ..CommitConditions::default()
        };
        if let Err(why) = self.check_commit(&conditions) {
            return Reply::CommitRefused(why);
        }
        for one in &preparation.settlements {
            if let Some(consumer) = self.context.consumers.get_mut(&one.consumer) {
                consumer.leases.prepare(one.first, one.last);
            }
        }
        let prepared = PreparedTransaction {
            preparation,
            is_in_doubt: false,
        };
        self.shared
            .prepared
            .insert(prepared.preparation.id, prepared);
        Reply::Done
    }

    pub(super) fn resolve(
        &mut self,
        id: TransactionId,
        resolution: Resolution,
        effects: &mut Effects,
    ) {
        if resolution == Resolution::Unknown {
            let prepared = self.shared.prepared.entry(id);
            prepared.and_modify(|prepared| prepared.is_in_doubt = true);
        } else if let Some(prepared) = self.shared.prepared.remove(&id) {
            for one in &prepared.preparation.settlements {
                self.deliveries()
                    .resolve_leases(one, resolution, prepared.is_in_doubt, effects);
            }
        }
    }

    /// Lets the deletion or the purge of a queue end its prepared leases too.
    pub(super) fn unprepare(&mut self, queue: QueueId) {
        let all = self.shared.prepared.values();
        let settlements = all.flat_map(|prepared| &prepared.preparation.settlements);
        for one in settlements.filter(|one| one.queue == queue) {
            if let Some(consumer) = self.context.consumers.get_mut(&one.consumer) {
                consumer.leases.unprepare(one.first, one.last);
            }
        }
    }

    /// Returns the prepared transactions that their node will not resolve, each with its deciding set.
    pub fn transactions_in_doubt(&self) -> impl Iterator<Item = (TransactionId, SetId)> + '_ {
        let has_ended = |one: &LeaseSettlement| {
            let consumer = self.context.consumers.get(&one.consumer);
            consumer.is_none_or(|consumer| consumer.session.is_none())
        };
        let prepared = self.shared.prepared.values();
        prepared
            .filter(move |one| one.is_in_doubt || one.preparation.settlements.iter().any(has_ended))
            .map(|one| (one.preparation.id, one.preparation.deciding_set))
    }

    /// Returns the committed transactions whose further sets may not know the decision yet, each with those sets.
    #[must_use]
    pub fn recorded_commits(&self) -> &BTreeMap<TransactionId, Vec<SetId>> {
        &self.shared.committed
    }
}

impl Deliveries<'_> {
    /// A rollback returns the leases to their consumer, unless it has ended, or its client has given them up with an unknown outcome.
    fn resolve_leases(
        &mut self,
        one: &LeaseSettlement,
        resolution: Resolution,
        was_in_doubt: bool,
        effects: &mut Effects,
    ) {
        let Some(consumer) = self.context.consumers.get_mut(&one.consumer) else {
            return;
        };
        let outcome = if resolution == Resolution::Committed {
            one.outcome
        } else if was_in_doubt || (consumer.session.is_none() && !consumer.keep_leases) {
            Outcome::Requeue { failed: false }
        } else {
            if let Some(deadline) = consumer.leases.unprepare(one.first, one.last) {
                let timer = Timer::Leases(one.consumer);
                (self.context.deadlines).arm(&mut consumer.armed, deadline, timer);
            }
            return;
        };
        let taken = consumer.leases.take_prepared(one.first, one.last);
        self.apply_outcome(one.consumer, &taken, outcome, effects);
    }
}
