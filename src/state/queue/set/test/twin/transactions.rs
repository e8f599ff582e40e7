//! Transactions and forwarding in the reference model.

use proptest::prelude::*;

use super::super::random::outcome;
use super::*;
use crate::set::{
    Commit, CommitConditions, CommitRefusal, LeaseSettlement, PublishOptions, RequiredRoom,
    StagedPublish, StagedTarget,
};
use leveret_base::SetId;

/// Returns a staged publish or a commit. [`ReferenceModel::complete`] makes it fit the earlier ones.
pub(super) fn transaction_step() -> impl Strategy<Value = Command> {
    let options = prop::option::of((prop::option::of(0..3u8), prop::option::of(0..9u64), 0..3u32))
        .prop_map(|options| {
            options.map(|(priority, delay, group)| {
                Box::new(PublishOptions {
                    priority,
                    delay: delay.map(Millis),
                    group,
                    ..PublishOptions::default()
                })
            })
        });
    let target = prop_oneof![
        4 => (prop::collection::btree_set((1..4u64).prop_map(QueueId), 1..3), options)
            .prop_map(|(queues, options)| StagedTarget::Queues(queues.into_iter().collect(), options)),
        1 => (2..4u32).prop_map(|set| StagedTarget::Set(SetId(set))),
    ];
    let stage = (target, 0..4u32).prop_map(|(target, size)| {
        Command::Stage(Box::new(StagedPublish {
            index: 0,
            size,
            target,
            slot: 0,
            whole_size: size,
        }))
    });
    prop_oneof![
        stage,
        commit().prop_map(|commit| Command::Commit(Box::new(commit)))
    ]
}

pub(super) fn settlement() -> impl Strategy<Value = LeaseSettlement> {
    let ends_lease = |outcome: &Outcome| {
        matches!(
            outcome,
            Outcome::Ack | Outcome::Reject | Outcome::Requeue { .. }
        )
    };
    (
        0..6u64,
        0..2u64,
        outcome().prop_filter("no client sends it", ends_lease),
    )
        .prop_map(|(first, more, outcome)| LeaseSettlement {
            queue: QueueId(1),
            consumer: ConsumerId(1),
            first,
            last: more,
            outcome,
        })
}

pub(super) fn commit() -> impl Strategy<Value = Commit> {
    (prop::option::of(settlement()), any::<bool>()).prop_map(|(settlement, needs_queues)| Commit {
        publishes: 0,
        conditions: CommitConditions {
            settlements: settlement.into_iter().collect(),
            needs_queues,
            ..CommitConditions::default()
        },
    })
}

impl ReferenceModel {
    fn staged_by(&self, pipe: PipeId) -> &[(Position, StagedPublish)] {
        self.staged
            .get(&(pipe.node, pipe.incarnation))
            .map_or(&[], Vec::as_slice)
    }

    /// Fills in what a node would, and points a settlement at a lease. With `has_gap`, a publish is missing.
    pub(super) fn complete(&self, pipe: PipeId, command: &mut Command, has_gap: bool) {
        let staged = self.staged_by(pipe);
        let count = staged.len() as u32 + u32::from(has_gap);
        match command {
            Command::Stage(_) | Command::Commit(_) if !self.eighth => *command = Command::Tick,
            // A node never uses a holder again after its channel has closed.
            Command::Get { holder, .. } | Command::Pick { holder, .. }
                if self
                    .consumers
                    .get(holder)
                    .is_some_and(|c| c.getter && c.config.session == SessionId(0)) =>
            {
                *command = Command::Tick
            }
            Command::Create { config, .. } | Command::Configure { config, .. } => {
                config.backs_off = self.ninth && !config.dead_letters
            }
            Command::Stage(publish) => publish.index = count,
            Command::Commit(commit) => self.complete_commit(commit, staged, count),
            Command::Forward(_)
            | Command::FindUnfinished { .. }
            | Command::ForgetSources(_)
            | Command::Decide(_)
            | Command::Prepare(_)
            | Command::AskDecision(_)
            | Command::ChangePart {
                change: PartChange::ImportSources(_) | PartChange::ExportSources,
                ..
            } if !self.ninth => *command = Command::Tick,
            Command::Decide(decision) => self.complete_commit(&mut decision.commit, staged, count),
            Command::Prepare(preparation) => self.point_at_lease(&mut preparation.settlements[0]),
            _ => {}
        }
    }

    fn complete_commit(
        &self,
        commit: &mut Commit,
        staged: &[(Position, StagedPublish)],
        count: u32,
    ) {
        commit.publishes = count;
        for (_, publish) in staged {
            if let StagedTarget::Queues(queues, _) = &publish.target {
                for queue in queues {
                    commit
                        .conditions
                        .room
                        .entry(*queue)
                        .or_default()
                        .add(publish.size, None);
                }
            }
        }
        commit
            .conditions
            .settlements
            .iter_mut()
            .for_each(|one| self.point_at_lease(one));
    }

    fn point_at_lease(&self, one: &mut LeaseSettlement) {
        if let Some(lease) = self
            .leases
            .get(one.first as usize % self.leases.len().max(1))
        {
            (one.queue, one.consumer, one.first) = (lease.queue, lease.consumer, lease.no);
        }
        one.last += one.first;
    }

    pub(super) fn stage(&mut self, pipe: PipeId, publish: StagedPublish) {
        if publish.index as usize == self.staged_by(pipe).len() {
            self.staged
                .entry((pipe.node, pipe.incarnation))
                .or_default()
                .push((Position::new(self.index, 0), publish));
        }
    }

    pub(super) fn drop_staged(&mut self, pipe: PipeId) {
        self.staged
            .retain(|(node, incarnation), _| *node != pipe.node || *incarnation > pipe.incarnation);
    }

    pub(super) fn is_deleted(&self, queue: QueueId) -> bool {
        !self.queues.contains_key(&queue)
            && self.deleted.contains(&queue)
            && !self.moved.contains(&queue)
    }

    /// The number of new messages that the queue's consumers would take at once.
    fn credit_of(&self, queue: QueueId) -> u64 {
        let q = &self.queues[&queue];
        let serving = q
            .attached
            .iter()
            .filter(|id| !q.config.single_active || q.active == Some(**id));
        let is_open = q.ready.is_empty() && !self.is_paused(queue) && !q.is_wholly_held();
        serving
            .filter(|_| is_open)
            .map(|id| self.capacity(*id) as u64)
            .sum()
    }

    pub(super) fn check_commit(&self, conditions: &CommitConditions) -> Result<(), CommitRefusal> {
        for one in &conditions.settlements {
            let is_leased = |no| {
                self.leases.iter().any(|lease| {
                    (lease.consumer, lease.no) == (one.consumer, no) && !lease.is_prepared
                })
            };
            if !(matches!(one.outcome, Outcome::Requeue { .. })
                || (one.first..=one.last).all(is_leased)
                || self.is_deleted(one.queue))
            {
                return Err(CommitRefusal::LeaseEnded(one.queue));
            }
        }
        for (&queue, &RequiredRoom { count, bytes, .. }) in &conditions.room {
            let Some(q) = self.queues.get(&queue).filter(|q| !q.sealed) else {
                if self.is_deleted(queue) && !conditions.needs_queues {
                    continue;
                }
                return Err(CommitRefusal::Misrouted(queue));
            };
            let staying = count.saturating_sub(self.credit_of(queue)).max(1);
            if !q.is_stream()
                && q.config.overflow != Overflow::DropHead
                && q.refuses_all(staying, bytes * staying / count)
            {
                return Err(CommitRefusal::Full(queue));
            }
        }
        Ok(())
    }

    pub(super) fn commit(&mut self, source: Source, commit: &Commit) -> Reply {
        let staged = self.staged_by(source.pipe).to_vec();
        self.drop_staged(source.pipe);
        let is_complete = (staged.len() == commit.publishes as usize)
            .then_some(())
            .ok_or(CommitRefusal::Incomplete);
        if let Err(why) = is_complete.and_then(|()| self.check_commit(&commit.conditions)) {
            return Reply::CommitRefused(why);
        }
        for one in &commit.conditions.settlements {
            self.settle(one.consumer, one.first, one.last, one.outcome);
        }
        for (first, StagedPublish { size, target, .. }) in staged {
            match target {
                StagedTarget::Set(set) => *self.committed.entry(set).or_default() += 1,
                StagedTarget::Queues(queues, options) => {
                    let PublishOptions {
                        ttl,
                        priority,
                        delay,
                        group,
                        fair,
                        ..
                    } = options.map_or_else(PublishOptions::default, |options| *options);
                    self.is_committing = true;
                    for queue in queues {
                        self.enqueue(
                            source,
                            Enqueue {
                                queue,
                                first,
                                count: 1,
                                size,
                                overhead: 0,
                                ttl,
                                priority,
                                delay,
                                group,
                                fair,
                            },
                            None,
                        );
                    }
                    self.is_committing = false;
                }
            }
        }
        Reply::Committed(Vec::new())
    }

    pub(super) fn count_outgoing(&self) -> u64 {
        let lists = self
            .queues
            .values()
            .map(|q| &q.dead)
            .chain(self.detached.values());
        lists.map(|dead| dead.len() as u64).sum::<u64>()
            + self.committed.values().sum::<u64>()
            + self.decisions.len() as u64
    }
}
