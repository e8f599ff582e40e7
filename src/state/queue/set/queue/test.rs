//! Tests of the three kinds of queue, without a state machine around them.

use std::sync::Arc;

use super::{Queue, QueueContext, QueueSection, QueueTimer};
use crate::set::*;
use leveret_base::coding::{Reader, Stored};
use leveret_base::*;

fn new(config: QueueConfig) -> (Queue, QueueContext) {
    let mut context = QueueContext::new(Box::new(MemoryPages::default()));
    context.rules = crate::set::model::Rules::at(ClusterLevel::NEWEST);
    context.totals.queues = 1;
    (
        Queue::new(QueueId(1), Arc::new(config), Timestamp(0)),
        context,
    )
}

fn stream() -> QueueConfig {
    QueueConfig {
        stream: Some(StreamRules {
            max_age: None,
            max_bytes: Some(30),
        }),
        ..QueueConfig::default()
    }
}

/// Publishes two messages of ten bytes in this entry.
fn publish(queue: &mut Queue, index: u64, delay: Option<Millis>, context: &mut QueueContext) {
    let run = Enqueue {
        queue: queue.id(),
        first: Position::new(index, 0),
        count: 2,
        size: 10,
        overhead: 0,
        ttl: None,
        priority: None,
        delay,
        group: 0,
        fair: false,
    };
    queue.enqueue(Source::LEADER, 0, (run, None), context, &mut Effects::new());
}

fn section_of(queue: &Queue, section: QueueSection) -> Vec<u8> {
    let mut bytes = Vec::new();
    queue.put_section(section, &mut bytes);
    bytes
}

#[test]
fn work_queue_and_stream_delay_messages_keep_their_own_limit_and_release_everything_when_deleted() {
    let work = QueueConfig {
        max_length: Some(5),
        ..QueueConfig::default()
    };
    for (config, ready) in [(work, 5), (stream(), 3)] {
        let (mut queue, mut context) = new(config);
        publish(&mut queue, 1, Some(Millis(5)), &mut context);
        assert_eq!((queue.stats().ready, queue.stats().delayed), (0, 2));
        context.now = Timestamp(5);
        let (at, _) = context.deadlines.take_due(context.now).unwrap();
        queue.on_timer(
            QueueTimer::Delayed,
            at,
            &mut 10,
            &mut context,
            &mut Effects::new(),
        );
        (2..4).for_each(|index| publish(&mut queue, index, None, &mut context));
        assert_eq!(
            (
                queue.stats().ready,
                context.totals.ready,
                context.live.total()
            ),
            (ready, ready, ready)
        );
        assert_eq!(queue.close(&mut context, &mut Effects::new()), ready);
        assert_eq!(
            (
                context.totals.ready,
                context.live.total(),
                context.deadlines.earliest()
            ),
            (0, 0, None)
        );
    }
}

#[test]
fn only_an_unused_work_queue_becomes_a_shard() {
    let (mut used, mut context) = new(QueueConfig::default());
    publish(&mut used, 1, None, &mut context);
    assert!(used.become_shard().is_none() && new(stream()).0.become_shard().is_none());
    let (mut unused, _) = new(QueueConfig::default());
    assert!(unused.become_shard().is_some());
    assert_eq!((unused.id(), unused.takes_publishes()), (QueueId(1), false));
}

#[test]
fn stream_stores_the_shared_sections_as_a_work_queue_does() {
    let [(work, _), (stream, context)] = [QueueConfig::default(), stream()].map(|config| {
        let (mut queue, context) = new(QueueConfig {
            deduplication: Some(Millis(9)),
            receive_limit: Some(2),
            ..config
        });
        let header = queue.header_mut();
        header.part.set_sealed(true);
        header.is_rescued = true;
        let entry = WindowEntry {
            name: 7,
            last: 1,
            gaps: Gaps::new(),
            age: Millis(0),
        };
        header.import_window(&[entry], context.now);
        (queue, context)
    });
    let mut restored = Queue::from_bytes(&stream.to_bytes()).unwrap();
    for section in [
        QueueSection::RetentionAndDeduplication,
        QueueSection::Received,
        QueueSection::Partition,
        QueueSection::Rescued,
    ] {
        let bytes = section_of(&stream, section);
        assert!(stream.has_section(section) && !restored.has_section(section));
        assert_eq!(bytes, section_of(&work, section));
        let mut from = Reader::new(&bytes);
        restored.get_section(section, &context, &mut from).unwrap();
        assert!(from.is_empty());
        assert_eq!(section_of(&restored, section), bytes);
    }
    assert!(restored.as_stream().is_some());
}
