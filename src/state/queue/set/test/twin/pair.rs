//! Runs the state machine and the reference model on the same commands, and compares their effects.

use proptest::prelude::*;

use super::super::paged::TinyPages;
use super::super::random::{command, config, outcome};
use super::*;
use crate::set::IfMissing::{Create, CreateUnlessDeleted, OnlyReport};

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
        self.now += wait;
        if wait == OUTAGE_MS {
            self.machine.resume(Millis(self.now));
            self.model.resume(self.now);
        }
        let meta = Meta {
            index: self.index,
            now: Millis(self.now),
        };
        self.machine.begin(meta, &mut self.effects);
        self.model.index = self.index;
        self.model.begin(self.now);
    }

    fn apply(&mut self, node: usize, command: Command) {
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
        if let Command::DeadLettered { queue, id } = &command {
            let pending = self.machine.pending_dead_letters();
            if let Some(letter) = pending.iter().find(|d| (d.queue, d.id) == (*queue, *id)) {
                let dead = match self.model.queues.get_mut(queue) {
                    Some(q) => &mut q.dead,
                    None => self.model.orphaned.get_mut(queue).unwrap(),
                };
                let same = |d: &(Message, DeathReason)| {
                    (d.0.position, d.1) == (self.second.first(letter.position), letter.reason)
                };
                dead.remove(dead.iter().position(same).unwrap());
            }
        }
        assert_eq!(
            self.machine.apply(
                source,
                self.second.translate_command(command.clone()),
                &mut self.effects
            ),
            Applied::Done
        );
        self.model.apply(source, command);
        self.pipes[node].1 += count;
        self.compare_acceptances();
        self.machine.check();
    }

    /// The model does not number dead letters, so the state machine says which ones are pending.
    fn compare_acceptances(&mut self) {
        let pending = self.machine.pending_dead_letters();
        self.model.accepted.retain(|(queue, id, _)| {
            pending
                .iter()
                .any(|letter| (letter.queue, letter.id) == (*queue, *id))
        });
        let accepted = pending.iter().flat_map(|letter| {
            self.machine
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
            self.machine.queues().collect::<Vec<_>>(),
            self.model.stats()
        );
        for (queue, dead) in &self.model.orphaned {
            let kept = self
                .machine
                .dead_letters_after(*queue, 0, usize::MAX)
                .unwrap();
            assert_eq!(kept.len(), dead.len(), "deleted queue {queue}");
        }
        for ModelLease { queue, message, .. } in &self.model.leases {
            let position = self.second.current(*queue, message.position);
            let stored = self
                .machine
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

fn rewind() -> impl Strategy<Value = Rewind> {
    prop_oneof![
        3 => (990..1400u64).prop_map(|at| Rewind::Time(Millis(at))),
        1 => Just(Rewind::Undo),
    ]
}

fn part_change() -> impl Strategy<Value = PartChange> {
    let entry = (0..5u128, 0..20u64, 0..part::NUMBERS).prop_map(|(name, age, last)| WindowEntry {
        name,
        age: Millis(age),
        last,
        gaps: Vec::new(),
    });
    let channel = ((1..4u64).prop_map(SessionId), 1..3u16);
    prop_oneof![
        Just(PartChange::Hold),
        (990..1400u64, 0..5u128).prop_map(|(at, name)| PartChange::ExportKeys((Millis(at), name))),
        (prop::collection::vec(entry.clone(), 0..3), any::<bool>()).prop_map(
            |(entries, is_partial)| PartChange::ImportKeys {
                keys: part::encode_keys(entries),
                is_partial
            }
        ),
        prop::collection::vec(entry.clone(), 0..3).prop_map(PartChange::Import),
        prop::collection::vec(entry, 0..3).prop_map(PartChange::ImportForwarded),
        prop::option::of(channel).prop_map(|active| PartChange::Release { active }),
        Just(PartChange::Seal),
        (0..3u64, 0..9u64).prop_map(|size| PartChange::CountOthers { size }),
        Just(PartChange::HoldNew),
        Just(PartChange::HoldNew),
        prop_oneof![0..4u64, 0..2000u64]
            .prop_map(|hold| PartChange::ReleaseUpTo { hold, active: None }),
        prop::collection::vec(1..4u32, 0..3).prop_map(PartChange::AwaitGroups),
        Just(PartChange::Abandon),
        Just(PartChange::Survey {
            set: leveret_base::SetId(1),
            active: vec![leveret_base::SetId(2)]
        }),
        Just(PartChange::Open),
    ]
}

fn extra() -> impl Strategy<Value = Command> {
    prop_oneof![
        12 => command(),
        1 => ((1..4u64).prop_map(QueueId), config())
            .prop_map(|(queue, config)| Command::Configure { queue, config: Box::new(config) }),
        1 => ((1..4u64).prop_map(QueueId), any::<bool>())
            .prop_map(|(queue, touch)| Command::Inspect { queue, touch }),
        1 => (1..4u64).prop_map(|queue| Command::Retire { queue: QueueId(queue) }),
        1 => ((0..4u64).prop_map(NodeId), 0..4u64, 0..3u64)
            .prop_map(|(node, incarnation, returns)| Command::CloseNode { node, incarnation, returns }),
        1 => ((0..4u64).prop_map(NodeId), 0..4u64, prop::sample::select(&[NodeFailure::Silent, NodeFailure::Dead][..]))
            .prop_map(|(node, incarnation, failure)| Command::NodeFailed { node, incarnation, failure }),
        1 => Just(Command::NodeReturned),
        1 => ((1..4u64).prop_map(QueueId), 1..4u64, (1..3u64).prop_map(QueueId))
            .prop_map(|(queue, id, target)| Command::DeadLetterAccepted { queue, id, target }),
        2 => (1..4u64).prop_map(|queue| Command::Expire { queue: QueueId(queue) }),
        1 => (0..99u32).prop_map(|shares| Command::ShareIndexBudget { shares }),
        1 => (0..3u64, 0..3u64).prop_map(|(epoch, replaces)| Command::RequireEpoch { epoch, replaces }),
        1 => ((1..4u64).prop_map(QueueId), 0..3u64, config())
            .prop_map(|(queue, epoch, config)| Command::ConfigureAt { queue, epoch, config: Box::new(config) }),
        1 => ((1..4u64).prop_map(QueueId), 0..3u64, proptest::sample::select(&[Create, CreateUnlessDeleted, OnlyReport]), config())
            .prop_map(|(queue, epoch, if_missing, config)| Command::Declare { queue, epoch, if_missing, config: Box::new(config) }),
        3 => ((1..4u64).prop_map(QueueId), 0..3u64, part_change())
            .prop_map(|(queue, epoch, change)| Command::ChangePart { queue, epoch, change }),
        1 => ((1..4u64).prop_map(QueueId), prop::option::of(0..5u128), any::<bool>()).prop_map(|(queue, after, export)| {
            if export { Command::ExportWindow { queue, after } } else { Command::InspectPart { queue } }
        }),
        1 => (1..4u64).prop_map(|queue| Command::ExportForwarded { queue: QueueId(queue) }),
        1 => prop_oneof![Just(ClusterLevel::SECOND), Just(ClusterLevel::THIRD), Just(ClusterLevel::FOURTH), Just(ClusterLevel::FIFTH), Just(ClusterLevel::SIXTH), Just(ClusterLevel::SEVENTH)]
            .prop_map(|level| Command::EnableLevel { level }),
        4 => ((1..7u64).prop_map(ConsumerId), 1..20u64, outcome())
            .prop_map(|(consumer, no, outcome)| Command::SettleByReceipt { consumer, no, outcome, claim: None }),
        2 => ((1..4u64).prop_map(QueueId), rewind(), 0..4u8)
            .prop_map(|(queue, to, dry_run)| Command::Rewind { queue, to, dry_run: dry_run == 0 }),
        2 => ((1..4u64).prop_map(QueueId), 0..6u128, 0..part::NUMBERS, 0..30u32).prop_map(|(queue, name, number, size)| {
            let run = Enqueue {
                queue, first: Position::new(0, 0), count: 1, size, overhead: 0,
                ttl: None, priority: None, delay: None, group: 0, fair: false };
            let key = (name < 3 || name == 5).then_some(DeduplicationKey { name: name % 3, number, first: None });
            let sequence = (name >= 3).then_some(leveret_base::SourceSequence { source: name.min(4), number });
            Command::publish(run, PublishIdentity { key, sequence })
        }),
    ]
}

proptest! {
    #![proptest_config(super::super::proptest_config())]

    #[test]
    fn state_machine_matches_the_reference_model(
        first in prop::collection::vec(config(), 3),
        steps in prop::collection::vec((extra(), 0..14u64, 0..16u8, 0..2usize, 1..4u64), 1..60),
    ) {
        compare_runs(steps.len() % 8, first, steps);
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
            stream: None, groups: false, pause: PauseState::INITIAL, expires: None, auto_delete: false, visibility: Millis(600_000),
            ..first[0].clone()
        };
        compare_runs(level, first, steps);
    }
}

/// A command that is likely to give queue 1 ready, delayed or returned messages, or sometimes any command.
fn backlog_step() -> impl Strategy<Value = Command> {
    let (queue, consumer) = (QueueId(1), || Just(ConsumerId(1)));
    prop_oneof![
        4 => extra(),
        8 => (1..3u32, prop::option::of(1..400u64)).prop_map(move |(count, delay)| Command::Enqueue(Enqueue {
            queue, first: Position::new(0, 0), count, size: 5, overhead: 0,
            ttl: None, priority: None, delay: delay.map(Millis), group: 0, fair: false })),
        1 => (consumer(), 1..20u32).prop_map(move |(consumer, prefetch)| {
            let config = ConsumerConfig { credit: Credit::Prefetch(prefetch), ..ModelConsumer::getter(queue, SessionId(consumer.0), 1).config };
            Command::Subscribe { consumer, queue, config }
        }),
        1 => consumer().prop_map(|consumer| Command::Detach { consumer }),
        2 => (consumer(), 0..60u64, outcome()).prop_map(|(consumer, last, outcome)| Command::Settle { consumer, first: 0, last, outcome }),
    ]
}

/// A command for queue 1 that is likely to use its pool, or sometimes any command.
fn pool_step() -> impl Strategy<Value = Command> {
    let (queue, consumer) = (QueueId(1), || {
        prop::sample::select(&[1, 2, 3, 102][..]).prop_map(ConsumerId)
    });
    prop_oneof![
        3 => extra(),
        4 => (1..9u32).prop_map(move |count| Command::Enqueue(Enqueue {
            queue, first: Position::new(0, 0), count, size: 5, overhead: 0,
            ttl: None, priority: None, delay: None, group: 0, fair: false })),
        2 => (1..4u64, 1..3u32).prop_map(move |(id, prefetch)| {
            let config = ConsumerConfig { credit: Credit::Prefetch(prefetch), ..ModelConsumer::getter(queue, SessionId(id), 1).config };
            Command::Subscribe { consumer: ConsumerId(id), queue, config }
        }),
        2 => any::<bool>().prop_map(move |no_ack| Command::Get { queue, holder: ConsumerId(102), session: SessionId(1), channel: 0, no_ack }),
        4 => (1..6u32).prop_map(move |size| Command::OpenPool { queue, pool: ConsumerId(300), size }),
        1 => (0..3u32).prop_map(move |size| Command::ResizePool { queue, pool: ConsumerId(300), size: size * 3 }),
        6 => (consumer(), 1..20u64, any::<bool>()).prop_map(move |(consumer, no, no_ack)| Command::Claim { queue, consumer, no, no_ack, count: if consumer.0 > 100 { 1 } else { 1 + no as u32 % 3 } }),
        3 => (consumer(), 0..40u64, outcome()).prop_map(|(consumer, last, outcome)| Command::Settle { consumer, first: 0, last, outcome }),
    ]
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
        if has_transfers && roll % 3 == 1 {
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
            pair.model.enqueue(source, also);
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
