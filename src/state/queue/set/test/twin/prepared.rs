//! Transactions with several broker sets in the reference model (feature level 9).

use proptest::prelude::*;

use super::transactions::{commit, settlement};
use super::*;

pub(super) fn shared_transaction_step() -> impl Strategy<Value = Command> {
    let id = || {
        (1..3u64, 0..3u64).prop_map(|(node, number)| TransactionId {
            node: NodeId(node),
            incarnation: 1,
            number,
        })
    };
    let prepare = (id(), settlement()).prop_map(|(id, mut settlement)| {
        if matches!(settlement.outcome, Outcome::Requeue { .. }) {
            settlement.outcome = Outcome::Ack;
        }
        let (deciding_set, settlements) = (SetId(2), vec![settlement]);
        Command::Prepare(Box::new(Preparation {
            id,
            deciding_set,
            settlements,
        }))
    });
    let resolution = prop::sample::select(&[
        Resolution::Committed,
        Resolution::RolledBack,
        Resolution::Unknown,
    ]);
    let placements = prop::collection::vec(
        ((1..3u64).prop_map(QueueId), (1..4u32).prop_map(SetId)),
        0..2,
    );
    let decide =
        (commit(), placements, prop::option::of(id())).prop_map(|(commit, placements, id)| {
            let prepared = id.map(|id| (id, vec![SetId(2)]));
            Command::Decide(Box::new(CommitRequest {
                commit,
                placements,
                prepared,
            }))
        });
    prop_oneof![
        4 => prepare,
        4 => (id(), resolution).prop_map(|(id, resolution)| Command::Resolve(id, resolution)),
        3 => decide,
        1 => id().prop_map(Command::AskDecision),
        1 => id().prop_map(Command::ForgetDecision),
    ]
}

impl ReferenceModel {
    pub(super) fn prepare(&mut self, preparation: Preparation) -> Reply {
        if self.prepared.contains_key(&preparation.id) {
            return Reply::Done;
        }
        let conditions = CommitConditions {
            settlements: preparation.settlements.clone(),
            ..CommitConditions::default()
        };
        if let Err(why) = self.check_commit(&conditions) {
            return Reply::CommitRefused(why);
        }
        self.set_prepared(&preparation.settlements[0], true);
        self.prepared
            .insert(preparation.id, (preparation.settlements[0], false));
        Reply::Done
    }

    fn set_prepared(&mut self, one: &LeaseSettlement, is_prepared: bool) {
        let is_named = |l: &&mut ModelLease| {
            l.consumer == one.consumer && (one.first..=one.last).contains(&l.no)
        };
        self.leases
            .iter_mut()
            .filter(is_named)
            .for_each(|l| l.is_prepared = is_prepared);
    }

    pub(super) fn awaits_decision(&self, queue: QueueId) -> bool {
        let is_in_doubt = |l: &ModelLease| {
            l.is_prepared && self.consumers[&l.consumer].config.session == SessionId(0)
        };
        self.queues[&queue].config.single_active && self.leases_of(queue).any(is_in_doubt)
    }

    pub(super) fn resolve(&mut self, id: TransactionId, resolution: Resolution) -> Reply {
        if resolution == Resolution::Unknown {
            self.prepared.entry(id).and_modify(|one| one.1 = true);
            return Reply::Done;
        }
        let Some((one, was_in_doubt)) = self.prepared.remove(&id) else {
            return Reply::Done;
        };
        let Some(config) = self.consumers.get(&one.consumer).map(|c| c.config) else {
            return Reply::Done;
        };
        self.set_prepared(&one, false);
        if resolution == Resolution::Committed {
            self.settle(one.consumer, one.first, one.last, one.outcome);
        } else if was_in_doubt || (config.session == SessionId(0) && !config.keep_leases) {
            self.settle(
                one.consumer,
                one.first,
                one.last,
                Outcome::Requeue { failed: false },
            );
        }
        Reply::Done
    }

    pub(super) fn decide(&mut self, source: Source, decision: CommitRequest) -> Reply {
        let is_refused = |(id, _): &(TransactionId, _)| {
            self.asked
                .iter()
                .any(|asked| asked.node == id.node && id <= asked)
        };
        let mut placements = decision.placements.iter();
        let overtaking = placements
            .find(|(queue, set)| self.committed_to.get(queue).is_some_and(|list| list != set));
        let refusal = match decision.prepared.as_ref().is_some_and(is_refused) {
            true => Some(CommitRefusal::Incomplete),
            false => overtaking.map(|(queue, _)| CommitRefusal::WouldOvertake(*queue)),
        };
        if let Some(why) = refusal {
            self.drop_staged(source.pipe);
            return Reply::CommitRefused(why);
        }
        let reply = self.commit(source, &decision.commit);
        if matches!(reply, Reply::Committed(_)) {
            let waiting = decision.placements.into_iter();
            self.committed_to
                .extend(waiting.filter(|(_, set)| self.committed.contains_key(set)));
            self.decisions.extend(decision.prepared.map(|(id, _)| id));
        }
        reply
    }

    pub(super) fn ask_decision(&mut self, id: TransactionId) -> Reply {
        if self.decisions.contains(&id) {
            return Reply::Done;
        }
        self.asked.push(id);
        Reply::CommitRefused(CommitRefusal::Incomplete)
    }
}
