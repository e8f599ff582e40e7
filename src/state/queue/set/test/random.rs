//! Random command sequences: runs must behave like single messages, and a state machine restored at random points like an uninterrupted
//! one.

use proptest::prelude::*;

use super::paged::TinyPages;
use super::twin::{claim_one, received, split_runs};
use crate::Meta;
use crate::set::*;
use leveret_base::*;

const QUEUES: u64 = 3;

fn pipe() -> PipeId {
    PipeId {
        node: NodeId(1),
        incarnation: 1,
    }
}

fn timeout_action(choice: u8) -> TimeoutAction {
    match choice {
        0 => TimeoutAction::Cancel,
        1 => TimeoutAction::Close,
        _ => TimeoutAction::Nothing,
    }
}

pub(super) fn config() -> impl Strategy<Value = QueueConfig> {
    prop_oneof![2 => config_without_limits(), 1 => config_with_limits()].boxed()
}

pub(super) fn config_with_limits() -> impl Strategy<Value = QueueConfig> {
    let limit = || {
        let rate = (1..4u32, 1..60u64, 1..4u32).prop_map(|(count, period, burst)| DeliveryRate {
            count,
            period: Millis(period),
            burst,
        });
        (
            prop::option::weighted(0.4, 1..4u32),
            prop::option::weighted(0.3, rate),
        )
            .prop_map(|(in_flight, rate)| DeliveryLimit { in_flight, rate })
    };
    let keys = prop::option::weighted(
        0.7,
        prop::sample::select(
            &[
                KeyMode::KeepFirst,
                KeyMode::KeepLatest,
                KeyMode::KeepAll,
                KeyMode::RefuseDuplicates,
            ][..],
        ),
    );
    (config_without_limits(), limit(), limit(), keys)
        .prop_map(|(config, queue, group, keys)| QueueConfig {
            limits: DeliveryLimits { queue, group },
            keys,
            ..config
        })
        .boxed()
}

fn config_without_limits() -> impl Strategy<Value = QueueConfig> {
    let limits = (
        prop::option::of(0..12u64),
        prop::option::of(0..200u64),
        0..3u8,
        any::<bool>(),
    );
    let times = (
        prop::option::of(0..40u64),
        prop::option::of(1..90u64),
        1..60u64,
        any::<bool>(),
    );
    let rules = (
        prop::option::of(1..4u8),
        any::<bool>(),
        prop::option::of(0..3u32),
        any::<bool>(),
        any::<bool>(),
        (
            0..6u8,
            any::<bool>(),
            any::<bool>(),
            prop::option::of(1..4u32),
        ),
    );
    let stream = (
        prop::option::of(5..200u64),
        prop::option::of(0..200u64),
        0..4u8,
        (
            prop::option::of(1..90u64),
            prop::option::of(1..200u64),
            prop::option::of(1..60u64),
        ),
    );
    let pause = prop_oneof![3 => Just(0), 2 => 0..7u64].prop_map(PauseState);
    (limits, times, rules, stream, pause, any::<bool>(), 0..3u8).prop_map(
        |(l, t, r, s, pause, fair, default_priority)| QueueConfig {
            pause,
            message_ttl: t.0.map(Millis),
            expires: t.1.filter(|at| *at > 60).map(Millis),
            max_length: l.0,
            max_length_bytes: l.1,
            overflow: [
                Overflow::DropHead,
                Overflow::RejectPublish,
                Overflow::RejectPublishDlx,
            ][usize::from(l.2)],
            dead_letters: l.3,
            at_least_once: r.5.1,
            max_priority: r.0,
            default_priority,
            single_active: r.1,
            active_by_priority: r.5.2,
            delivery_limit: r.2,
            receive_limit: r.5.3,
            count_every_return: r.3,
            visibility: Millis(t.2),
            timeout_action: timeout_action(r.5.0),
            auto_delete: r.4,
            stream: (s.2 == 0).then_some(StreamRules {
                max_age: s.0.map(Millis),
                max_bytes: s.1,
            }),
            retain: s.3.0.map(|rewind| RetainConfig {
                rewind: Millis(rewind),
                retention: s.3.1.map(Millis),
            }),
            deduplication: s.3.2.map(Millis),
            groups: s.2 == 1,
            limits: DeliveryLimits::default(),
            keys: None,
            backs_off: false,
            fair,
            delayed_retry: t.3.then_some(DelayedRetry {
                failed: true,
                returned: r.3,
                min: Millis(3),
                max: Millis(7),
            }),
        },
    )
}

fn queue() -> impl Strategy<Value = QueueId> {
    (1..=QUEUES).prop_map(QueueId)
}

fn consumer() -> impl Strategy<Value = ConsumerId> {
    (1..7u64).prop_map(ConsumerId)
}

pub(super) fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        3 => Just(Outcome::Ack),
        2 => any::<bool>().prop_map(|failed| Outcome::Requeue { failed }),
        1 => Just(Outcome::Reject),
        1 => (0..50u64).prop_map(|at| Outcome::Extend { visibility: Millis(at) }),
    ]
}

fn received_outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![2 => Just(Outcome::Delete), 1 => outcome()]
}

fn tracking_action() -> impl Strategy<Value = TrackingAction> {
    prop_oneof![
        1 => any::<u64>().prop_map(TrackingAction::StoreOffset),
        1 => prop::sample::select(&[TrackingAction::QueryOffset, TrackingAction::DeleteOffset, TrackingAction::NamePublisher][..]),
        3 => (consumer(), 0..3u32).prop_map(|(member, partition)| TrackingAction::Join(member, partition)),
        4 => consumer().prop_map(TrackingAction::Activate),
        1 => consumer().prop_map(TrackingAction::Resign),
    ]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    let credit = prop_oneof![
        (1..6u32).prop_map(Credit::Prefetch),
        (0..9u32).prop_map(Credit::Window)
    ];
    let start = prop_oneof![
        Just(StreamStart::First),
        Just(StreamStart::Last),
        Just(StreamStart::Next),
        (0..60u64).prop_map(StreamStart::Offset),
        (990..1400u64).prop_map(|at| StreamStart::Time(Timestamp(at))),
        (0..100u64).prop_map(|span| StreamStart::Ago(Millis(span))),
    ];
    let how = (
        1..4u64,
        0..2u16,
        any::<bool>(),
        0..12u8,
        0..2i32,
        credit,
        start,
    );
    let subscriber = how.prop_map(
        |(session, channel, no_ack, exclusive, priority, credit, start)| ConsumerConfig {
            session: SessionId(session),
            channel,
            no_ack,
            until_sent: exclusive % 2 == 0,
            keep_leases: exclusive % 3 == 1,
            is_mover: exclusive % 5 == 2,
            read_only: exclusive % 4 < 2
                && matches!(start, StreamStart::Time(_) | StreamStart::Ago(_)),
            exclusive: exclusive == 0,
            priority,
            credit,
            visibility: None,
            timeout_action: (exclusive > 8).then(|| timeout_action(exclusive - 9)),
            start,
        },
    );
    let options = (
        prop::option::of(0..30u64),
        prop::option::of(0..5u8),
        prop::option::of(0..9u64),
        0..4u32,
        any::<bool>(),
    );
    prop_oneof![
        12 => (queue(), 1..9u32, 0..30u32, options).prop_map(|(queue, count, size, (ttl, priority, delay, group, fair))| {
            Command::Enqueue(Enqueue {
                queue, first: Position::new(0, 0), count, size, overhead: 0, ttl: ttl.map(Millis), priority,
                delay: delay.filter(|at| *at > 5).map(Millis), group, fair,
            })
        }),
        5 => (consumer(), queue(), subscriber)
            .prop_map(|(consumer, queue, config)| Command::Subscribe { consumer, queue, config }),
        12 => (consumer(), 1..20u64, 0..8u64, outcome()).prop_map(|(consumer, first, more, outcome)| {
            Command::Settle { consumer, first, last: first + more, outcome }
        }),
        3 => (consumer(), 0..9u32).prop_map(|(consumer, add)| Command::Grant { consumer, add }),
        3 => (consumer(), 0..20u64, any::<bool>()).prop_map(|(consumer, until, drain)| Command::SetCredit { consumer, until, drain }),
        3 => (consumer(), 1..6u64, "[ab]", any::<u8>())
            .prop_map(|(consumer, no, name, value)| Command::Annotate { consumer, no, annotations: [(name, vec![value])].into() }),
        5 => (consumer(), 1..6u64, (0..60u64).prop_map(Millis))
            .prop_map(|(consumer, no, delay)| Command::DelayRequeue { consumer, no, delay }),
        5 => (queue(), "[ab]", tracking_action()).prop_map(|(queue, name, action)| Command::TrackStream {
            queue, change: Box::new((name, action)),
        }),
        4 => (consumer(), 0..9u32).prop_map(|(consumer, count)| Command::ReadAhead { consumer, count }),
        3 => (queue(), 0..6u32).prop_map(|(queue, size)| Command::OpenPool { queue, pool: ConsumerId(300), size }),
        1 => (queue(), 0..6u32).prop_map(|(queue, size)| Command::ResizePool { queue, pool: ConsumerId(300), size }),
        2 => (queue(), consumer(), 1..4u64).prop_map(|(queue, consumer, no)| Command::Claim { count: 1, queue, consumer, no, no_ack: false }),
        2 => (consumer(), 1..20u64).prop_map(|(consumer, first)| Command::Recall { consumer, first }),
        1 => consumer().prop_map(|consumer| Command::Detach { consumer }),
        2 => (consumer(), 1..20u64).prop_map(|(consumer, until)| Command::AnnounceSend { consumer, until }),
        3 => (queue(), 1..4u64, 0..2u16, any::<bool>()).prop_map(|(queue, session, channel, no_ack)| Command::Get {
            queue, holder: ConsumerId(100 + session * 2 + u64::from(channel)), session: SessionId(session), channel,
            no_ack,
        }),
        6 => (queue(), 0..6u32, 0..90u64, prop::option::of(0..50u64), any::<bool>())
            .prop_map(|(queue, count, bytes, visibility, wait)| {
                let visibility = visibility.map(Millis);
                // A receive of zero messages never waits.
                let wait = wait && count > 0;
                Command::Receive { queue, options: ReceiveOptions { count, bytes, visibility, wait } }
            }),
        5 => (queue(), 1..4u64, 0..5u8, prop::collection::vec((2..70u64, 0..6u32), 1..40))
            .prop_map(|(queue, session, take, positions)| {
                let positions = positions.into_iter().map(|(index, slot)| Position::new(index, slot));
                let holder = ConsumerId(200 + session * 10 + queue.0);
                let session = SessionId(session);
                Command::Pick { queue, holder, session, take: take > 0, positions: positions.collect() }
            }),
        6 => (queue(), 1..12u64, 2..70u64, 0..4u32, received_outcome()).prop_map(|(queue, no, index, slot, outcome)| {
            let claim = ReceiptClaim { position: Position::new(index, slot), at: Timestamp(1200) };
            Command::SettleByReceipt { consumer: receiver_of(queue), no, outcome, claim: Some(claim) }
        }),
        2 => (queue(), config()).prop_map(|(queue, config)| Command::Create { queue, config: Box::new(config) }),
        1 => (1..4u64, prop::option::of(0..2u16))
            .prop_map(|(s, channel)| Command::CloseSession { session: SessionId(s), channel }),
        1 => consumer().prop_map(|consumer| Command::Unsubscribe { consumer }),
        1 => (1..4u64, 0..2u16, 0..5u32)
            .prop_map(|(s, channel, limit)| Command::LimitChannel { session: SessionId(s), channel, limit }),
        1 => queue().prop_map(|queue| Command::Purge { queue }),
        1 => queue().prop_map(|queue| Command::PurgeAll { queue }),
        1 => queue().prop_map(|queue| Command::PurgeWaiting { queue }),
        1 => (queue(), any::<bool>(), any::<bool>())
            .prop_map(|(queue, if_unused, if_empty)| Command::Delete { queue, if_unused, if_empty }),
        2 => (queue(), 1..9u64).prop_map(|(queue, id)| Command::DeadLettered { queue, id }),
        4 => Just(Command::Tick),
    ]
}

/// Expands effects message by message, and sorts them into groups between which no order is guaranteed: the pipe's effects, each stream
/// consumer's deliveries, and the broker set's effects.
fn expand(effects: &[Effect]) -> Vec<String> {
    let mut out = Vec::new();
    for effect in effects {
        if let Effect::Deliver(d) = effect {
            for i in 0..d.count {
                let one = Delivery {
                    first_no: d.first_no + u64::from(i),
                    first: d.first.plus(i),
                    count: 1,
                    offset: d.offset.map(|offset| offset + u64::from(i)),
                    ..*d
                };
                let group = if d.offset.is_some() { d.consumer.0 } else { 0 };
                out.push((group, format!("{one:?}")));
            }
        } else if let Effect::Reply(source, reply) = effect {
            out.push((0, format!("{source:?} {:?}", split_runs(reply.clone()))));
        } else if let Effect::Cancelled(id) = effect {
            out.push((id.0, format!("{effect:?}")));
        } else {
            let dead = matches!(effect, Effect::DeadLetter(_));
            out.push((if dead { u64::MAX } else { 0 }, format!("{effect:?}")));
        }
    }
    out.sort_by_key(|(group, _)| *group);
    out.into_iter().map(|(_, line)| line).collect()
}

struct Driver {
    machine: SetMachine,
    seq: u64,
    effects: Vec<Effect>,
}

impl Driver {
    fn new(machine: SetMachine) -> Self {
        Self {
            machine,
            seq: 0,
            effects: Vec::new(),
        }
    }

    fn apply(&mut self, command: Command) {
        let count = if let Command::Enqueue(run) = &command {
            u64::from(run.count)
        } else {
            1
        };
        let source = Source {
            pipe: pipe(),
            seq: self.seq + 1,
        };
        assert_eq!(
            self.machine.apply(source, command, &mut self.effects),
            Applied::Done
        );
        self.seq += count;
        self.machine.check();
    }

    fn begin(&mut self, index: u64, now: u64) {
        self.machine.begin(
            Meta {
                index,
                now: Timestamp(now),
            },
            &mut self.effects,
        );
        self.machine.check();
    }
}

proptest! {
    #![proptest_config(super::proptest_config())]

    #[test]
    fn settlements_in_steps_keep_the_invariants_and_snapshots_change_nothing(
        first in prop::collection::vec(config(), QUEUES as usize),
        steps in prop::collection::vec((command(), 0..2u64), 1..150),
    ) {
        let pages = [TinyPages::settling_in_steps(), TinyPages::settling_in_steps()];
        let mut drivers = pages.clone().map(|pages| Driver::new(SetMachine::new(Box::new(pages))));
        let create = (1..).zip(first).map(|(id, config)| Command::Create { queue: QueueId(id), config: Box::new(config) });
        let setup = [Command::OpenPipe, Command::EnableLevel { level: ClusterLevel::NEWEST }].into_iter().chain(create);
        let mut now = 1000;
        for (index, (mut command, wait)) in (1..).zip(setup.map(|command| (command, 0)).chain(steps)) {
            now += wait;
            if let Command::Enqueue(run) = &mut command {
                run.first = Position::new(index, 0);
            }
            for driver in &mut drivers {
                driver.effects.clear();
                driver.begin(index, now);
                driver.apply(command.clone());
            }
            let bytes = drivers[0].machine.snapshot();
            prop_assert_eq!((&drivers[0].effects, &bytes), (&drivers[1].effects, &drivers[1].machine.snapshot()));
            drivers[0].machine = SetMachine::restore(&bytes, Box::new(pages[0].clone())).unwrap();
        }
    }

    #[test]
    fn runs_behave_like_single_messages_and_snapshots_change_nothing(
        first in prop::collection::vec(config(), QUEUES as usize),
        steps in prop::collection::vec((command(), 0..12u64, 0..10u8), 1..70),
    ) {
        let pages = || Box::new(MemoryPages::default());
        let mut batched = Driver::new(SetMachine::new(pages()));
        let mut single = Driver::new(SetMachine::new(pages()));
        for driver in [&mut batched, &mut single] {
            driver.begin(1, 1000);
            driver.apply(Command::OpenPipe);
            let level = ClusterLevel(1 + steps.len() as u8 % ClusterLevel::NEWEST.0);
            if level >= ClusterLevel::FIFTH {
                driver.apply(Command::EnableLevel { level });
            }
            for (at, config) in first.iter().enumerate() {
                let queue = QueueId(at as u64 + 1);
                driver.apply(Command::Create { queue, config: Box::new(config.clone()) });
            }
            driver.apply(Command::EnableLevel { level });
        }
        let mut now = 1000;
        let mut got = Vec::new();
        for (at, (mut command, wait, stop)) in steps.into_iter().enumerate() {
            let index = at as u64 + 2;
            now += wait;
            batched.begin(index, now);
            single.begin(index, now);
            claim_one(&mut command, &got);
            if let Command::Enqueue(run) = command {
                let run = Enqueue { first: Position::new(index, 0), ..run };
                batched.apply(Command::Enqueue(run));
                for slot in 0..run.count {
                    single.apply(Command::Enqueue(Enqueue { first: run.first.plus(slot), count: 1, ..run }));
                }
            } else {
                batched.apply(command.clone());
                single.apply(command);
            }
            prop_assert_eq!(expand(&batched.effects), expand(&single.effects));
            got.extend(received(&batched.effects));
            batched.effects.clear();
            single.effects.clear();
            prop_assert_eq!(batched.machine.totals(), single.machine.totals());
            prop_assert_eq!(batched.machine.live(), single.machine.live());
            if stop == 0 {
                let bytes = batched.machine.snapshot();
                let digest = batched.machine.digest();
                batched.machine = SetMachine::restore(&bytes, pages()).unwrap();
                prop_assert_eq!(batched.machine.digest(), digest);
                batched.machine.check();
                if single.machine.level() < ClusterLevel::SEVENTH {
                    single.machine.deleted.clear();
                }
            }
        }
    }
}
