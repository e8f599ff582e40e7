//! Runs the state machine and the reference model on the same commands, and compares their effects.

use proptest::prelude::*;

use super::super::paged::TinyPages;
use super::super::random::config;
use super::prepared::shared_transaction_step;
use super::sources::{forwarding_step, normalize};
use super::strategies::{backlog_step, extra, job_config, job_step, pool_step};
use super::*;
use crate::set::{ForwardResult, OutgoingList};

/// A wait of this length counts as an outage.
const OUTAGE_MS: u64 = 12;

/// The state machine and the reference model, fed by the pipes of two nodes.
struct Pair {
    machine: SetMachine,
    model: ReferenceModel,
    pipes: [(u64, u64); 2],
    index: u64,
    now: u64,
    effects: Vec<Effect>,
    /// The messages leased by HTTP receives so far.
    received: Vec<Delivery>,
    second: super::transfers::SecondSet,
    /// Whether the last command was `ExportForwarded`.
    exports_forwarded: bool,
    /// For each dead letter that has waited for targets, the number of those that have stored it or may still do so.
    targets: std::collections::BTreeMap<(QueueId, u64), usize>,
}

/// Points a command with a claim at a message that was really received.
pub fn claim_one(command: &mut Command, received: &[Delivery]) {
    if let Command::SettleByReceipt {
        consumer,
        no,
        claim: Some(claim),
        ..
    } = command
        && let Some(one) = received.iter().rev().nth(*no as usize)
    {
        (*consumer, *no, claim.position) = (one.consumer, one.first_no, one.first);
    }
}

/// The messages received, one by one.
pub fn received(effects: &[Effect]) -> Vec<Delivery> {
    let mut received = Vec::new();
    for effect in effects {
        if let Effect::Reply(_, reply) = effect
            && let Reply::Received { runs, .. } = split_runs(reply.clone())
        {
            received.extend(runs.iter().map(|run| run.delivery));
        }
    }
    received
}

impl Pair {
    fn source(&self, node: usize) -> Source {
        let (incarnation, last) = self.pipes[node];
        let pipe = PipeId {
            node: NodeId(node as u64 + 1),
            incarnation,
        };
        Source {
            pipe,
            seq: last + 1,
        }
    }

    fn begin(&mut self, wait: u64) {
        self.index += 1;
        // The order of late deadlines is not specified once a rate is among them.
        let has_rates = self.model.queues.values().any(|q| {
            q.config
                .limits
                .queue
                .rate
                .or(q.config.limits.group.rate)
                .is_some()
        });
        if has_rates && wait > 1 {
            (0..wait.min(30)).for_each(|_| self.advance(1));
        } else {
            self.advance(wait);
        }
    }

    fn advance(&mut self, wait: u64) {
        self.now += wait;
        if wait == OUTAGE_MS {
            self.machine.resume(Timestamp(self.now));
            self.model.resume(self.now);
        }
        let meta = Meta {
            index: self.index,
            now: Timestamp(self.now),
        };
        self.machine.begin(meta, &mut self.effects);
        self.model.index = self.index;
        self.model.begin(self.now);
    }

    fn apply(&mut self, node: usize, mut command: Command) {
        if let Command::Configure { queue, config } | Command::ConfigureAt { queue, config, .. } =
            &mut command
            && let Some(q) = self
                .model
                .queues
                .get(queue)
                .filter(|q| !q.limiter.is_sorted)
            && !(q.delayed.is_empty()
                && self.model.staged.is_empty()
                && q.ready.is_sorted_by_key(|m| m.position))
        {
            // Messages that were delayed or staged earlier have no specified place in the publish order.
            (config.limits.group, config.keys) = Default::default();
        }
        let is_sorted = |queue| {
            self.model
                .queues
                .get(&queue)
                .is_some_and(|q| q.limiter.is_sorted)
        };
        let rewinds_sorted = matches!(command, Command::Rewind { queue, .. } if is_sorted(queue));
        let source = self.source(node);
        let count = match &command {
            Command::Enqueue(run) => u64::from(run.count),
            _ => 1,
        };
        if let Command::DeadLetterAccepted { queue, id, target } = command
            && self.model.seventh
            && self.model.queues.contains_key(&queue)
        {
            self.model.accepted.insert((queue, id, target));
        }
        self.forward(&mut command);
        self.exports_forwarded = matches!(command, Command::ExportForwarded { .. });
        assert_eq!(
            self.machine.apply(
                source,
                self.second.translate_command(command.clone()),
                &mut self.effects
            ),
            Applied::Done
        );
        self.model.apply(source, command);
        if rewinds_sorted
            && let (
                Some(Effect::Reply(_, Reply::Rewound(real))),
                Some((_, Reply::Rewound(expected))),
            ) = (self.effects.last(), self.model.seen.replies.last_mut())
        {
            // The range includes skipped messages, which the model does not have.
            expected.last = real.last;
        }
        self.pipes[node].1 += count;
        self.compare_acceptances();
        self.machine.check();
    }

    /// Points a report at a pending dead letter, and gives the model that dead letter's new number of copies.
    fn forward(&mut self, command: &mut Command) {
        let (letter, copies) = match command {
            Command::DeadLettered { queue, id } => {
                let pending = self
                    .machine
                    .lists()
                    .outgoing_after(OutgoingList::of(*queue), 0);
                (pending.into_iter().find(|letter| letter.id == *id), 0)
            }
            Command::Forwarded(report) => {
                let lists: Vec<_> = self
                    .machine
                    .lists()
                    .outgoing_of(report.list.queue)
                    .collect();
                report.list = lists
                    .get(report.first as usize % lists.len().max(1))
                    .map_or(report.list, |(list, _)| *list);
                let batch = self
                    .machine
                    .lists()
                    .outgoing_batch(report.list, report.first, 1)
                    .unwrap();
                let letter = batch.source.and(batch.messages.first().copied());
                (report.source, report.first) = (
                    batch.source.unwrap_or(0),
                    letter.map_or(0, |letter| letter.id),
                );
                let mut unused = 0;
                let targets = letter.map_or(&mut unused, |letter| {
                    self.targets.entry((letter.queue, letter.id)).or_default()
                });
                let copies = match (&report.result, report.list.target) {
                    (ForwardResult::Finished | ForwardResult::Discarded(_), _) => 0,
                    (
                        ForwardResult::Waits {
                            targets: all,
                            is_stored_elsewhere,
                        },
                        None,
                    ) => {
                        *targets = all.len() + usize::from(*is_stored_elsewhere);
                        all.len()
                    }
                    (ForwardResult::Unrouted, Some(_)) => {
                        *targets -= usize::from(letter.is_some());
                        usize::from(*targets == 0)
                    }
                    _ => return,
                };
                (letter, copies)
            }
            _ => return,
        };
        let Some(letter) = letter else { return };
        self.model
            .accepted
            .retain(|(queue, id, _)| (*queue, *id) != (letter.queue, letter.id));
        let dead = match self.model.queues.get_mut(&letter.queue) {
            Some(q) => &mut q.dead,
            None => self.model.detached.get_mut(&letter.queue).unwrap(),
        };
        let same = |d: &(Message, DeathReason)| {
            (d.0.position, d.1) == (self.second.first(letter.position), letter.reason)
        };
        let removed = dead.remove(dead.iter().position(same).unwrap());
        dead.extend(std::iter::repeat_n(removed, copies));
    }

    /// The model does not number dead letters, so the state machine says which ones are pending.
    fn compare_acceptances(&mut self) {
        let lists = self
            .machine
            .lists()
            .outgoing()
            .filter(|(list, _)| list.target.is_none());
        let pending: Vec<_> = lists
            .flat_map(|(list, _)| self.machine.lists().outgoing_after(list, 0))
            .collect();
        self.model.accepted.retain(|(queue, id, _)| {
            pending
                .iter()
                .any(|letter| (letter.queue, letter.id) == (*queue, *id))
        });
        let accepted = pending.iter().flat_map(|letter| {
            self.machine
                .lists()
                .dead_letter_accepted_by(letter)
                .into_iter()
                .map(|target| (letter.queue, letter.id, target))
        });
        assert_eq!(accepted.collect::<BTreeSet<_>>(), self.model.accepted);
    }

    /// Checks that a command changes nothing with a duplicate number, after a gap, or from an old incarnation.
    fn assert_ignored(&mut self, node: usize, command: &Command) {
        let next = self.source(node);
        let before = self.machine.digest();
        let mut effects = Vec::new();
        let mut try_at = |source| self.machine.apply(source, command.clone(), &mut effects);
        assert_eq!(
            try_at(Source {
                seq: next.seq + 1,
                ..next
            }),
            Applied::Gap
        );
        if !matches!(command, Command::Enqueue(run) if u64::from(run.count) >= next.seq) {
            assert_eq!(try_at(Source { seq: 1, ..next }), Applied::Duplicate);
        }
        let older = PipeId {
            incarnation: next.pipe.incarnation - 1,
            ..next.pipe
        };
        assert_eq!(
            try_at(Source {
                pipe: older,
                seq: 1
            }),
            Applied::Gap
        );
        assert_eq!((effects, self.machine.digest()), (Vec::new(), before));
    }

    fn compare(&mut self) {
        self.effects
            .iter_mut()
            .for_each(|effect| self.second.translate_effect(effect));
        for effect in &mut self.effects {
            match effect {
                Effect::Reply(_, Reply::Sources(sources)) => normalize(sources),
                // The model exports sources only in the form of level 9.
                Effect::Reply(_, Reply::Window(entries)) if self.model.ninth => {
                    entries.retain(|entry| entry.gaps.is_empty() || !self.exports_forwarded)
                }
                _ => {}
            }
        }
        self.received.extend(received(&self.effects));
        let mut seen = ObservedEffects::of(&self.effects);
        self.effects.clear();
        for id in std::mem::take(&mut self.model.readers) {
            // The reference model has no history offsets.
            let read = seen.deliveries.get_mut(&id).into_iter().flatten();
            read.for_each(|delivery| delivery.offset = None);
        }
        assert_eq!(seen, std::mem::take(&mut self.model.seen).normalized());
        assert_eq!(
            self.machine
                .view()
                .queues()
                .map(|(id, stats)| (
                    id,
                    QueueStats {
                        reached_limit: None,
                        limit_filled_at: None,
                        ..stats
                    }
                ))
                .collect::<Vec<_>>(),
            self.model.stats()
        );
        for (queue, dead) in &self.model.detached {
            let kept = self
                .machine
                .lists()
                .outgoing_of(*queue)
                .map(|(_, count)| count)
                .sum::<u64>();
            assert_eq!(kept, dead.len() as u64, "deleted queue {queue}");
        }
        for ModelLease { queue, message, .. } in &self.model.leases {
            let position = self.second.current(*queue, message.position);
            let stored = self
                .machine
                .view()
                .annotations()
                .of(*queue, position, 1)
                .remove(&position)
                .unwrap_or_default();
            assert!(
                message
                    .annotations
                    .iter()
                    .all(|(name, value)| stored.get(name) == Some(value)),
                "{message:?} has {stored:?}"
            );
        }
    }
}

proptest! {
    #![proptest_config(super::super::proptest_config())]

    #[test]
    fn state_machine_matches_the_reference_model(
        first in prop::collection::vec(config(), 3),
        steps in prop::collection::vec((extra(), 0..14u64, 0..16u8, 0..2usize, 1..4u64), 1..60),
    ) {
        compare_runs(steps.len() % 9, first, steps);
    }

    #[test]
    fn forwarding_and_prepared_leases_match_the_reference_model(
        first in prop::collection::vec(config(), 3),
        steps in prop::collection::vec(
            (prop_oneof![3 => extra(), 1 => forwarding_step(), 1 => shared_transaction_step()], 0..14u64, 0..16u8, 0..2usize, 1..4u64),
            1..120,
        ),
    ) {
        compare_runs(8, first, steps);
    }

    /// Short random sequences rarely have enough delayed and returned messages for a page.
    #[test]
    fn paged_indexes_match_the_reference_model(
        first in prop::collection::vec(config(), 3),
        steps in prop::collection::vec((backlog_step(), 0..14u64, 0..16u8, 0..2usize, 1..4u64), 1..150),
    ) {
        let mut first = first;
        first[0] = QueueConfig {
            message_ttl: first[0].message_ttl.map(|ttl| Millis(ttl.0 * 20)),
            max_length: None, max_length_bytes: None, expires: None, auto_delete: false, delivery_limit: None,
            ..first[0].clone()
        };
        compare_runs(7, first, steps);
    }

    #[test]
    fn limits_and_keys_match_the_reference_model(
        config in job_config(),
        steps in prop::collection::vec((job_step(), 0..5u64, 0..16u8, 0..2usize, 1..3u64), 1..150),
    ) {
        compare_runs(if steps.len() % 4 == 0 { 6 } else { 7 }, vec![config], steps);
    }

    /// Most random queues and consumers cannot have a pool, so this test starts with ones that can.
    #[test]
    fn pools_match_the_reference_model(
        first in prop::collection::vec(config(), 3),
        steps in prop::collection::vec((pool_step(), 0..14u64, 0..16u8, prop::sample::select(&[0, 0, 1][..]), 1..4u64), 1..120),
        (level, only_polls) in (5..10usize, prop::bool::weighted(0.3)),
    ) {
        let (mut first, mut steps) = (first, steps);
        steps.retain(|step| !(only_polls && matches!(step.0, Command::Subscribe { .. })));
        first[0] = QueueConfig {
            message_ttl: first[0].message_ttl.filter(|ttl| ttl.0 > 30).map(|ttl| Millis(limits::RECALL_WAIT_MS + ttl.0)),
            max_length: first[0].max_length.map(|max| max * 16), max_length_bytes: first[0].max_length_bytes.map(|max| max * 16),
            stream: None, groups: false,
            limits: DeliveryLimits::default(),
            keys: None, pause: PauseState::INITIAL, expires: None, auto_delete: false, visibility: Millis(600_000),
            ..first[0].clone()
        };
        compare_runs(level, first, steps);
    }
}

/// A command, the time before it, a choice of special events, the node that sends it, and a second queue for a publish.
type Step = (Command, u64, u8, usize, u64);

fn compare_runs(level: usize, first: Vec<QueueConfig>, steps: Vec<Step>) {
    let stored = TinyPages::default();
    let pages = || Box::new(stored.clone());
    let machine = SetMachine::new(pages());
    let mut pair = Pair {
        machine,
        model: ReferenceModel::default(),
        pipes: [(1, 0), (1, 0)],
        index: 0,
        now: 1000,
        effects: Vec::new(),
        received: Vec::new(),
        second: super::transfers::SecondSet::new(2),
        exports_forwarded: false,
        targets: Default::default(),
    };
    pair.begin(0);
    pair.apply(0, Command::OpenPipe);
    pair.apply(1, Command::OpenPipe);
    let level = ClusterLevel(level as u8 + 1).min(ClusterLevel::NEWEST);
    pair.apply(0, Command::EnableLevel { level });
    for (at, config) in first.into_iter().enumerate() {
        pair.apply(
            0,
            Command::Create {
                queue: QueueId(at as u64 + 1),
                config: Box::new(config),
            },
        );
    }
    let has_transfers = level >= ClusterLevel::SEVENTH && !steps.len().is_multiple_of(3);
    for (mut command, wait, roll, node, other) in steps {
        // A transfer waits for the commands that nodes have sent, so it never interrupts a transaction.
        if has_transfers && roll % 3 == 1 && pair.model.staged.is_empty() {
            pair.second
                .interfere(&mut pair.machine, QueueId(other), wait);
            pair.index = pair.machine.index;
        }
        if let (true, Command::ChangePart { epoch, .. }) = (has_transfers, &mut command) {
            // A handover ends all earlier epochs.
            *epoch = pair.index * 10 + 5;
        }
        pair.begin(match (roll, wait) {
            (1, 13) => limits::RECALL_WAIT_MS,
            (1, _) => wait * 10,
            _ => wait,
        });
        match &mut command {
            Command::Enqueue(run) => run.first = Position::new(pair.index, 0),
            Command::EnqueueDeduplicated(publish) => publish.0.first = Position::new(pair.index, 0),
            _ => {}
        }
        if let Command::Create { queue, config } = &mut command
            && pair.model.detached.contains_key(queue)
        {
            // A queue that a move brings back has kept its type.
            config.stream = None;
        }
        if let Command::OpenPool { pool, .. } | Command::ResizePool { pool, .. } = &mut command {
            pool.0 += node as u64;
        }
        if let Command::Claim { no_ack, .. } = &mut command {
            // Only nodes of release 0.3 claim without acknowledgements.
            *no_ack &= !pair.model.seventh;
        }
        claim_one(&mut command, &pair.received);
        if let Command::Claim { queue, no, .. } = &mut command
            && roll != 4
        {
            let pool = pair.model.queues.get(queue).and_then(|q| {
                q.pools
                    .iter()
                    .find(|pool| pool.pipe == pair.source(node).pipe)
            });
            *no = pool
                .and_then(|pool| pool.messages.front())
                .map_or(*no, |(first, _)| *first);
        }
        if roll == 2 {
            pair.assert_ignored(node, &command);
        }
        if roll == 3 {
            pair.pipes[node] = (pair.pipes[node].0 + 1, 0);
            pair.apply(node, Command::OpenPipe);
        }
        if roll > 11
            && let Command::Enqueue(run) = &mut command
        {
            run.count = 1;
        }
        let source = pair.source(node);
        pair.model.complete(source.pipe, &mut command, roll == 4);
        pair.apply(node, command.clone());
        if let Command::Enqueue(run) = command
            && roll > 11
            && run.queue != QueueId(other)
        {
            let also = Enqueue {
                queue: QueueId(other),
                ..run
            };
            pair.machine
                .enqueue_also(source, also, PublishIdentity::default(), &mut pair.effects);
            pair.model.enqueue(source, also, None);
        }
        pair.compare();
        assert_eq!(
            pair.machine.page_ids().collect::<BTreeSet<_>>(),
            stored.ids()
        );
        if roll == 0 {
            let bytes = pair.machine.snapshot();
            pair.machine = SetMachine::restore(&bytes, pages()).unwrap();
            if !pair.model.seventh {
                pair.model.deleted.clear();
            }
        }
    }
}
