//! The rescue of a state that has lost an index page.

use super::groups::{delivered_entries, publish, publish_delayed};
use super::paged::TinyPages;
use super::script::{Q, TestSet, plain};
use crate::set::*;
use leveret_base::*;

/// Creates a queue with ready, delayed, returned and rejected messages. A stream keeps all of them.
fn filled(config: QueueConfig, pages: &TinyPages) -> TestSet {
    let mut set = TestSet::newest(config, pages);
    for group in 1..=60 {
        publish_delayed(&mut set, group, (group % 4 == 0).then_some(Millis(1000)));
    }
    set.consume(1, 20);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    set.settle(1, 1, 10, Outcome::Reject);
    set.settle(1, 11, 20, Outcome::Requeue { failed: false });
    (0..5).for_each(|_| drop(set.tick(1)));
    set
}

/// Returns the entries of the dead letters, and of all messages that can be delivered.
fn drain(set: &mut TestSet) -> Vec<u64> {
    set.tick(2000);
    let mut entries =
        delivered_entries(&set.consume_as(2, 100, |config| config.start = StreamStart::First));
    let query = StreamQuery::new(Q);
    let (mut next, mut read) = (0, Vec::new());
    while let Some(view) = set
        .machine
        .view()
        .view_stream(&StreamQuery {
            from: Some(ReadFrom::Offset(next)),
            ..query.clone()
        })
        .unwrap()
    {
        if view.runs.is_empty() {
            assert_eq!(read, entries);
            break;
        }
        read.extend(view.runs.iter().map(|run| run.first.index()));
        next = view.next;
    }
    entries.extend(
        set.machine
            .lists()
            .pending_dead_letters()
            .iter()
            .map(|letter| letter.position.index()),
    );
    entries
}

#[test]
fn only_the_reported_messages_are_lost_whichever_page_is() {
    let retain = Some(RetainConfig {
        rewind: Millis(60_000),
        retention: None,
    });
    let stream = Some(StreamRules::default());
    for config in [
        plain(),
        QueueConfig {
            groups: true,
            ..plain()
        },
        QueueConfig { retain, ..plain() },
        QueueConfig { stream, ..plain() },
    ] {
        let all = drain(&mut filled(config.clone(), &TinyPages::default()));
        let intact = TinyPages::default();
        let original = filled(config, &intact);
        let restore = |bytes: &[u8], pages: &TinyPages| {
            SetMachine::restore(bytes, Box::new(pages.clone())).unwrap()
        };
        let snapshot = original.machine.snapshot();
        assert!(
            restore(&snapshot, &intact)
                .without_lost_pages(original.index)
                .unwrap()
                .is_none()
        );
        assert!(all.len() == 60 && intact.ids().len() > 15);
        for id in intact.ids() {
            let pages = intact.without(id);
            let rescued = restore(&snapshot, &pages)
                .without_lost_pages(original.index)
                .unwrap()
                .unwrap();
            let machine = restore(&rescued.snapshot, &pages);
            assert!(
                machine.skips_after_rescue(&Command::Purge { queue: Q }),
                "page {id}"
            );
            let left = drain(&mut TestSet {
                machine,
                ..original
            });
            let lost = rescued.losses[&Q].messages as usize;
            assert!(
                lost <= 3 && left.len() + lost == all.len(),
                "page {id}: {lost}, {left:?}"
            );
            assert!(
                all.iter().filter(|index| left.contains(index)).eq(&left),
                "page {id}"
            );
        }
    }
}

#[test]
fn replayed_acknowledgements_of_lost_messages_remove_no_others() {
    replay_after_rescue(Overflow::RejectPublish);
}

#[test]
fn consumed_messages_that_return_push_out_no_others() {
    replay_after_rescue(Overflow::DropHead);
}

fn replay_after_rescue(overflow: Overflow) {
    let pages = TinyPages::default();
    let config = QueueConfig {
        max_length: Some(10),
        overflow,
        ..plain()
    };
    let mut set = TestSet::newest(config, &pages);
    let first = publish(&mut set, &[0; 10]);
    let pages = pages.without(*pages.ids().first().unwrap());
    let machine = SetMachine::restore(&set.machine.snapshot(), Box::new(pages.clone())).unwrap();
    let rescued = machine.without_lost_pages(set.index + 8).unwrap().unwrap();
    set.machine = SetMachine::restore(&rescued.snapshot, Box::new(pages.clone())).unwrap();
    // In the eight entries after the snapshot, a client consumed the first ten messages, and published five more.
    set.consume(1, 10);
    let later = publish(&mut set, &[0; 5]);
    set.run(Command::Unsubscribe {
        consumer: ConsumerId(1),
    });
    set.settle(1, 1, 10, Outcome::Ack);
    set.tick(1);
    set.restart_with(&pages);
    let left = drain(&mut set);
    assert!(
        left[0] == first && left.ends_with(&Vec::from_iter(later..later + 5)),
        "{left:?}"
    );
}
