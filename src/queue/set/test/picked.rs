//! Messages that somebody chose, wherever they stand in the queue.

use super::script::{Q, Set, delivered, plain};
use crate::Meta;
use crate::set::*;
use leveret_base::*;

const HOLDER: ConsumerId = ConsumerId(9);

fn new(config: QueueConfig) -> Set {
    let mut set = Set::new(config);
    let level = ClusterLevel::FOURTH;
    set.run(Command::Raise { level });
    set
}

fn reply(effects: &[Effect]) -> Reply {
    let mut replies = effects.iter().filter_map(|effect| match effect {
        Effect::Reply(_, reply) => Some(reply.clone()),
        _ => None,
    });
    replies.next_back().unwrap()
}

fn pick(set: &mut Set, take: bool, places: &[Position]) -> Vec<Position> {
    let pick = Command::Pick {
        queue: Q,
        holder: HOLDER,
        session: SessionId(9),
        take,
        places: places.to_vec(),
    };
    match reply(&set.run(pick)) {
        Reply::Picked(picked) => picked.iter().map(|one| one.first).collect(),
        other => panic!("{other:?}"),
    }
}

/// Publishes one message of one entry, so that each is a run of its own.
fn publish(set: &mut Set) -> Position {
    set.publish(1);
    Position::new(set.index, 0)
}

/// So many, without a look at all of the state after each.
fn publish_many(set: &mut Set, count: u64) -> Vec<Position> {
    let mut effects = Vec::new();
    let publish = |_| {
        (set.index, set.seq) = (set.index + 1, set.seq + 1);
        let (index, now) = (set.index, Millis(set.now));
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
            ttl: None,
            priority: None,
            delay: None,
            group: 0,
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
fn what_is_chosen_leaves_the_others_as_they_are_also_on_cold_pages() {
    let mut set = new(plain());
    let all = publish_many(&mut set, 20_000);
    assert!(set.machine.page_ids().count() > 2);
    let chosen = [all[0], all[1], all[5_000], all[5_001], all[19_999]];
    assert_eq!(pick(&mut set, false, &chosen), chosen);
    assert_eq!(set.machine.totals().ready, 20_000, "they are only named");
    assert_eq!(pick(&mut set, true, &chosen), chosen);
    assert_eq!(pick(&mut set, true, &chosen), []);
    set.settle(HOLDER.0, 1, 5, Outcome::Ack);
    assert_eq!(set.machine.totals().ready, 19_995);
    assert_eq!(set.machine.totals().ready_bytes, 199_950);
    assert_eq!(set.machine.live().total(), 19_995);

    let (seen, left) = set.machine.look(Q, State::Ready, 4_997, 3).unwrap();
    let seen: Vec<_> = seen.iter().map(|seen| seen.first).collect();
    assert_eq!((seen, left), (vec![all[4_999], all[5_002], all[5_003]], 0));
    let live = set
        .machine
        .live_positions(all[5_000].index(), all[5_002].index());
    assert_eq!(live, [(all[5_002], 1)]);

    let mut left: Vec<Position> = all.clone();
    left.retain(|place| !chosen.contains(place));
    let given = set.consume(1, 30_000);
    let given: Vec<_> = delivered(&given)
        .iter()
        .map(|d| Position::new(d.2.0, d.2.1))
        .collect();
    assert!(given == left, "in their order");
}

#[test]
fn what_comes_back_is_served_first_and_what_was_delayed_waits_on() {
    let mut set = new(plain());
    let first = publish(&mut set);
    let second = publish(&mut set);
    let delayed = Position::new(set.index + 1, 0);
    set.run(Command::Enqueue(Enqueue {
        queue: Q,
        first: delayed,
        count: 3,
        size: 10,
        ttl: None,
        priority: None,
        delay: Some(Millis(50)),
        group: 0,
    }));
    let chosen = [second, delayed.plus(1)];
    assert_eq!(pick(&mut set, true, &chosen), chosen);
    assert_eq!(set.machine.queue_stats(Q).unwrap().delayed, 2);
    set.run(Command::CloseSession {
        session: SessionId(9),
        channel: None,
    });
    assert_eq!(set.machine.queue_stats(Q).unwrap().delayed, 3);
    let given = set.consume(1, 9);
    let places: Vec<_> = delivered(&given).iter().map(|d| d.2.0).collect();
    assert_eq!(places, [second.index(), first.index()]);
    let later: u32 = delivered(&set.tick(50)).iter().map(|d| d.3).sum();
    assert_eq!(later, 3);
}

#[test]
fn no_more_is_taken_out_of_the_middle_than_is_remembered() {
    let mut set = new(plain());
    set.publish(1);
    let count = limits::STRUCK_MAX as u32;
    let first = Position::new(set.index + 1, 0);
    set.publish(count + 1);
    let all: Vec<Position> = (0..count).map(|slot| first.plus(slot)).collect();
    assert_eq!(pick(&mut set, true, &all).len(), all.len());
    let one_more = Command::Pick {
        queue: Q,
        holder: HOLDER,
        session: SessionId(9),
        take: true,
        places: vec![first.plus(count)],
    };
    assert_eq!(reply(&set.run(one_more.clone())), Reply::Full);
    // Once the head has passed them there is room again.
    set.consume(1, 1);
    assert!(matches!(reply(&set.run(one_more)), Reply::Picked(picked) if picked.len() == 1));
}
