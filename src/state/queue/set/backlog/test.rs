//! Tests of a backlog without its queue.

use super::*;
use crate::set::MemoryPages;
use crate::set::index::{NEVER, Run};
use crate::set::queue::QueueContext;
use crate::set::test::script::plain;
use leveret_base::Position;

fn context() -> QueueContext {
    QueueContext::new(Box::new(MemoryPages::default()))
}

/// Appends `count` messages of ten bytes from one log entry.
fn push(
    backlog: &mut Backlog,
    (entry, count): (u64, u32),
    level: u8,
    group: u32,
    context: &mut QueueContext,
) {
    let run = Run {
        first: Position::new(entry, 0),
        count,
        size: 10,
        expires_at: NEVER,
        group,
        key: 0,
    };
    let mut piece = Piece::new(run, level);
    context.live.add(run.first, count.into());
    backlog.assign_lane(&mut piece, context.rules);
    backlog.push(piece, &mut context.backlog());
}

fn take_one(
    backlog: &mut Backlog,
    config: &QueueConfig,
    context: &mut QueueContext,
) -> Option<Piece> {
    backlog.take_next(
        backlog.next_level(config)?,
        1,
        config,
        &mut context.backlog(),
    )
}

fn entries(backlog: &mut Backlog, config: &QueueConfig, context: &mut QueueContext) -> Vec<u64> {
    let taken = std::iter::from_fn(|| take_one(backlog, config, context));
    taken.map(|piece| piece.run.first.index()).collect()
}

#[test]
fn returned_message_is_next_within_its_priority() {
    let (config, mut context) = (
        QueueConfig {
            max_priority: Some(1),
            ..plain()
        },
        context(),
    );
    let mut backlog = Backlog::new(&config);
    push(&mut backlog, (1, 1), 0, 0, &mut context);
    push(&mut backlog, (2, 1), 0, 0, &mut context);
    let first = take_one(&mut backlog, &config, &mut context).unwrap();
    push(&mut backlog, (3, 1), 1, 0, &mut context);
    backlog.put_back(first, &mut context.backlog());
    assert_eq!(
        (backlog.len(), backlog.bytes(), backlog.oldest()),
        (3, 30, Some(1))
    );
    assert_eq!(entries(&mut backlog, &config, &mut context), [3, 1, 2]);
}

#[test]
fn lanes_take_turns() {
    let (config, mut context) = (
        QueueConfig {
            fair: true,
            ..plain()
        },
        context(),
    );
    let mut backlog = Backlog::new(&config);
    push(&mut backlog, (1, 3), 0, 7, &mut context);
    push(&mut backlog, (2, 1), 0, 8, &mut context);
    assert_eq!(entries(&mut backlog, &config, &mut context), [1, 2, 1, 1]);
}

#[test]
fn locked_group_is_skipped_until_it_is_unlocked() {
    let (config, mut context) = (
        QueueConfig {
            groups: true,
            ..plain()
        },
        context(),
    );
    let mut backlog = Backlog::new(&config);
    push(&mut backlog, (1, 2), 0, 7, &mut context);
    push(&mut backlog, (2, 1), 0, 8, &mut context);
    let leased = take_one(&mut backlog, &config, &mut context).unwrap();
    backlog.lock_group(&leased);
    assert_eq!(entries(&mut backlog, &config, &mut context), [2]);
    assert!(backlog.head(0, &mut context.backlog()).is_none());
    backlog.unlock_group(&leased);
    assert_eq!(entries(&mut backlog, &config, &mut context), [1]);
}

#[test]
fn purge_resets_the_totals_and_reports_the_returned_messages() {
    let (config, mut context) = (plain(), context());
    let mut backlog = Backlog::new(&config);
    push(&mut backlog, (1, 3), 0, 0, &mut context);
    let first = take_one(&mut backlog, &config, &mut context).unwrap();
    backlog.put_back(first, &mut context.backlog());
    let returned = backlog.purge(&mut context.backlog());
    assert!(
        returned
            .iter()
            .flat_map(SortedRuns::in_memory)
            .eq([(AT_ONCE, first)])
    );
    assert_eq!(
        (
            backlog.len(),
            context.totals.ready,
            context.totals.ready_bytes
        ),
        (0, 0, 0)
    );
}
