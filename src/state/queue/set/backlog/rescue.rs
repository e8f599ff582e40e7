//! A backlog's side of a [rescue](crate::set::machine::rescue).

use super::Backlog;
use super::BacklogContext;
use crate::set::index::{LostPages, Run};

impl Backlog {
    /// Returns whether a history cannot be used without these pages. Its offsets also count the messages of the ready index.
    pub(crate) fn history_needs(&self, lost: &LostPages) -> bool {
        self.levels.iter().any(|level| {
            level.history.as_ref().is_some_and(|history| {
                history
                    .retained
                    .pages()
                    .iter()
                    .any(|page| lost.contains(&page.id))
                    || level
                        .ready
                        .middle
                        .iter()
                        .any(|page| lost.contains(&page.id))
            })
        })
    }

    /// Removes the lost pages, and counts the messages again.
    pub(crate) fn give_up_pages(&mut self, lost: &LostPages, context: &mut BacklogContext<'_>) {
        let (mut count, mut bytes) = (self.replay_count, self.replay_bytes);
        let mut add =
            |run: &Run| (count, bytes) = (count + u64::from(run.count), bytes + run.bytes());
        let store = context.store.get_mut();
        for level in &mut self.levels {
            level.returned.give_up_pages(lost, store);
            level
                .skipped
                .iter_mut()
                .for_each(|skipped| skipped.give_up_pages(lost, store));
            level.ready.give_up_pages(lost, store);
            level.trim(store);
            level
                .sorted()
                .for_each(|runs| runs.visit(store, |_, _| true, |piece| add(&piece.run)));
            level.ready.visit(0, u64::MAX, store, &mut add);
        }
        context.totals.ready -= std::mem::replace(&mut self.count, count) - count;
        context.totals.ready_bytes -= std::mem::replace(&mut self.bytes, bytes) - bytes;
    }
}
