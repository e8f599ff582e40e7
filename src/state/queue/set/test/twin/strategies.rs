//! The random commands with which the state machine is compared to the reference model.

use proptest::prelude::*;

use super::super::random::{command, config, config_with_limits, outcome};
use super::*;
use crate::set::IfMissing::{Create, CreateUnlessDeleted, OnlyReport};
use crate::set::KeyRole::{Delayed, Forwarded, Published, Returning};
use crate::set::{DiscardReason, ForwardReport, ForwardResult, OutgoingList, TargetName};

fn rewind() -> impl Strategy<Value = Rewind> {
    prop_oneof![
        3 => (990..1400u64).prop_map(|at| Rewind::Time(Timestamp(at))),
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
        (990..1400u64, 0..5u128)
            .prop_map(|(at, name)| PartChange::ExportKeys((Timestamp(at), name))),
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

pub(super) fn extra() -> impl Strategy<Value = Command> {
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
        6 => super::transactions::transaction_step(),
        3 => super::prepared::shared_transaction_step(),
        3 => super::sources::forwarding_step(),
        1 => Just(Command::CountOutgoing),
        2 => ((1..4u64).prop_map(QueueId), 0..9u64, 0..4u8).prop_map(|(queue, first, kind)| {
            let waits = ForwardResult::Waits { targets: ["a", "b"].map(TargetName::of).map(|target| (target, target)).into(), is_stored_elsewhere: first % 3 == 0 };
            let discarded = ForwardResult::Discarded(DiscardReason::NoRoute);
            let result = [ForwardResult::Finished, waits, ForwardResult::Unrouted, discarded][usize::from(kind)].clone();
            Command::Forwarded(Box::new(ForwardReport { list: OutgoingList::of(queue), source: 0, first, count: 1, result }))
        }),
        1 => (0..99u64).prop_map(|index| Command::AcknowledgeResults { index }),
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
        1 => prop_oneof![Just(ClusterLevel::SECOND), Just(ClusterLevel::THIRD), Just(ClusterLevel::FOURTH), Just(ClusterLevel::FIFTH), Just(ClusterLevel::SIXTH), Just(ClusterLevel::SEVENTH), Just(ClusterLevel::EIGHTH), Just(ClusterLevel::NINTH)]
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
            Command::publish(run, PublishIdentity { key, sequence, ..PublishIdentity::default() })
        }),
    ]
}

/// A command that is likely to give queue 1 ready, delayed or returned messages, or sometimes any command.
pub(super) fn backlog_step() -> impl Strategy<Value = Command> {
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
        2 => (consumer(), 0..9u64, prop::sample::select(vec![SendState::Sent, SendState::Uncertain, SendState::Unsent]))
            .prop_map(|(consumer, first, state)| Command::Settle { consumer, first, last: u64::MAX, outcome: Outcome::Mark(state) }),
        2 => (consumer(), 0..60u64, outcome()).prop_map(|(consumer, last, outcome)| Command::Settle { consumer, first: 0, last, outcome }),
    ]
}

pub(super) fn job_config() -> impl Strategy<Value = QueueConfig> {
    config_with_limits().prop_map(|config| QueueConfig {
        message_ttl: config.message_ttl.map(|ttl| Millis(ttl.0 * 10)),
        max_length: config.max_length.map(|max| max * 3),
        max_length_bytes: None,
        stream: None,
        pause: PauseState::INITIAL,
        expires: None,
        auto_delete: false,
        ..config
    })
}

/// A command that is likely to use the groups and the keys of queue 1.
pub(super) fn job_step() -> impl Strategy<Value = Command> {
    let queue = QueueId(1);
    // Some keys have the same start.
    let key = || {
        (
            0..14u128,
            prop::sample::select(
                &[
                    Published, Published, Published, Forwarded, Delayed, Returning,
                ][..],
            ),
        )
            .prop_map(|(name, role)| MessageKey {
                role,
                ..MessageKey::new((name / 2) << 64 | name)
            })
    };
    let cached = (0..4u128, 1..4u32, 1..99u64).prop_map(|(name, size, ttl)| CachedKey {
        name,
        cache: ExchangeCache {
            id: size.into(),
            size,
            ttl: Millis(ttl),
        },
    });
    let options = (
        prop::option::weighted(0.8, key()),
        prop::option::weighted(0.2, cached),
        prop::option::weighted(0.3, 1..200u64),
        0..4u32,
    );
    let publish = options.prop_map(move |(message_key, cached, delay, group)| {
        let identity = PublishIdentity {
            message_key,
            cached,
            ..PublishIdentity::default()
        };
        let run = Enqueue {
            queue,
            first: Position(0),
            count: if identity.is_empty() { 4 } else { 1 },
            size: 5,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: delay.map(Millis),
            group,
            fair: false,
        };
        Command::publish(run, identity)
    });
    let change = prop::option::of(0..50u64).prop_map(|delay| {
        delay
            .map(Millis)
            .map_or(KeyChange::Cancel, KeyChange::Reschedule)
    });
    prop_oneof![
        30 => publish,
        10 => (key(), change, prop::option::of(Just(Position(0))))
            .prop_map(move |(key, change, from)| Command::ChangeByKey(queue, key, change, from)),
        4 => (2..5u64, 1..5u32).prop_map(move |(id, prefetch)| {
            let getter = ModelConsumer::getter(queue, SessionId(id), 1).config;
            let config = ConsumerConfig { credit: Credit::Prefetch(prefetch), is_mover: id == 4, ..getter };
            Command::Subscribe { consumer: ConsumerId(id), queue, config }
        }),
        8 => ((2..5u64).prop_map(ConsumerId), 0..20u64, outcome())
            .prop_map(|(consumer, last, outcome)| Command::Settle { consumer, first: 0, last, outcome }),
        15 => backlog_step().prop_filter("no publish", |command| !matches!(command, Command::Enqueue(_))),
        10 => extra(),
        1 => prop_oneof![Just(Command::Purge { queue }), Just(Command::PurgeWaiting { queue })],
        1 => job_config().prop_map(move |config| Command::Configure { queue, config: Box::new(config) }),
    ]
}

/// A command for queue 1 that is likely to use its pool, or sometimes any command.
pub(super) fn pool_step() -> impl Strategy<Value = Command> {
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
