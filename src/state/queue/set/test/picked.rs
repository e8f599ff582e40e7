//! Tests of picking messages from anywhere in a queue.

use super::script::{Q, TestSet, delivered, plain};
use crate::Meta;
use crate::set::*;
use leveret_base::*;

const HOLDER: ConsumerId = ConsumerId(9);

fn new(config: QueueConfig) -> TestSet {
    let mut set = TestSet::new(config);
    let level = ClusterLevel::FOURTH;
    set.run(Command::EnableLevel { level });
    set
}

fn reply(effects: &[Effect]) -> Reply {
    let mut replies = effects.iter().filter_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply.clone()),
        _ => None,
    });
    replies.next_back().unwrap()
}

fn pick(set: &mut TestSet, take: bool, positions: &[Position]) -> Vec<Position> {
    let pick = Command::Pick {
        queue: Q,
        holder: HOLDER,
        session: SessionId(9),
        take,
        positions: positions.to_vec(),
    };
    match reply(&set.run(pick)) {
        Reply::Picked(picked) => picked.iter().map(|one| one.first).collect(),
        other => panic!("{other:?}"),
    }
}

/// Publishes one message in its own entry, so that it is a separate run.
fn publish(set: &mut TestSet) -> Position {
    set.publish(1);
    Position::new(set.index, 0)
}

/// Publishes `count` messages, without checking the invariants after each.
fn publish_many(set: &mut TestSet, count: u64) -> Vec<Position> {
    let mut effects = Vec::new();
    let publish = |_| {
        (set.index, set.seq) = (set.index + 1, set.seq + 1);
        let (index, now) = (set.index, Timestamp(set.now));
        set.machine.begin(Meta { index, now }, &mut effects);
        let pipe = PipeId {
            node: NodeId(1),
            incarnation: 1,
        };
        let source = Source { pipe, seq: set.seq };
        let run = Enqueue {
            queue: Q,
            first: Position::new(index, 0),
            count: 1,
            size: 10,
            overhead: 0,
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
            fair: false,
        };
        let applied = set
            .machine
            .apply(source, Command::Enqueue(run), &mut effects);
        assert_eq!(applied, Applied::Done);
        run.first
    };
    (0..count).map(publish).collect()
}

#[test]
fn picking_leaves_other_messages_intact_even_in_cold_pages() {
    let mut set = new(plain());
    let all = publish_many(&mut set, 20_000);
    assert!(set.machine.page_ids().count() > 2);
    let chosen = [all[0], all[1], all[5_000], all[5_001], all[19_999]];
    assert_eq!(pick(&mut set, false, &chosen), chosen);
    assert_eq!(set.machine.totals().ready, 20_000, "they are only reported");
    assert_eq!(pick(&mut set, true, &chosen), chosen);
    assert_eq!(pick(&mut set, true, &chosen), []);
    set.settle(HOLDER.0, 1, 5, Outcome::Ack);
    assert_eq!(set.machine.totals().ready, 19_995);
    assert_eq!(set.machine.totals().ready_bytes, 199_950);
    assert_eq!(set.machine.live().total(), 19_995);

    let (seen, left) = set
        .machine
        .view()
        .browse(Q, MessageState::Ready, 4_997, 3)
        .unwrap()
        .unwrap();
    let seen: Vec<_> = seen.iter().map(|seen| seen.first).collect();
    assert_eq!((seen, left), (vec![all[4_999], all[5_002], all[5_003]], 0));
    let live = set
        .machine
        .messages()
        .live_runs(all[5_000].index(), all[5_002].index());
    assert_eq!(live, [(all[5_002], 1)]);

    let mut left: Vec<Position> = all.clone();
    left.retain(|position| !chosen.contains(position));
    let deliveries = set.consume(1, 30_000);
    let deliveries: Vec<_> = delivered(&deliveries)
        .iter()
        .map(|d| Position::new(d.2.0, d.2.1))
        .collect();
    assert!(deliveries == left, "in their order");
}

#[test]
fn requeued_pick_is_delivered_first_and_a_delayed_one_keeps_waiting() {
    let mut set = new(plain());
    let first = publish(&mut set);
    let second = publish(&mut set);
    let delayed = Position::new(set.index + 1, 0);
    set.run(Command::Enqueue(Enqueue {
        queue: Q,
        first: delayed,
        count: 3,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay: Some(Millis(50)),
        group: 0,
        fair: false,
    }));
    let chosen = [second, delayed.plus(1)];
    assert_eq!(pick(&mut set, true, &chosen), chosen);
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().delayed, 2);
    set.run(Command::CloseSession {
        session: SessionId(9),
        channel: None,
    });
    assert_eq!(set.machine.view().queue_stats(Q).unwrap().delayed, 3);
    let deliveries = set.consume(1, 9);
    let positions: Vec<_> = delivered(&deliveries).iter().map(|d| d.2.0).collect();
    assert_eq!(positions, [second.index(), first.index()]);
    let later: u32 = delivered(&set.tick(50)).iter().map(|d| d.3).sum();
    assert_eq!(later, 3);
}

#[test]
fn pick_is_refused_at_the_tombstone_limit() {
    let mut set = new(plain());
    set.publish(1);
    let count = limits::REMOVED_AHEAD_MAX as u32;
    let first = Position::new(set.index + 1, 0);
    set.publish(count + 1);
    let all: Vec<Position> = (0..count).map(|slot| first.plus(slot)).collect();
    assert_eq!(pick(&mut set, true, &all).len(), all.len());
    let one_more = Command::Pick {
        queue: Q,
        holder: HOLDER,
        session: SessionId(9),
        take: true,
        positions: vec![first.plus(count)],
    };
    assert_eq!(reply(&set.run(one_more.clone())), Reply::Full);
    // Once the head has passed the tombstones, picks succeed again.
    set.consume(1, 1);
    assert!(matches!(reply(&set.run(one_more)), Reply::Picked(picked) if picked.len() == 1));
}
