//! Removes lost index pages from a state, so that a broker set's only replica can start again.
//!
//! Nothing else records which messages a page held. They are given up, and all counts are corrected. This is not a command: it changes a
//! snapshot while the node is stopped.
//!
//! The node then replays the log after that snapshot. Its settlements name delivery numbers, which would now be those of other messages.
//! A queue that has lost messages therefore gives up no others during that replay: it delivers nothing, refuses nothing, and ignores
//! purges. The messages that were consumed since the snapshot are delivered again.

use std::collections::BTreeMap;

use super::SetMachine;
use crate::set::index::{LiveMap, LostPages, PageError, decode_page};
use crate::set::machine::parts::LiveMessages;
use crate::set::model::{Command, Effects, QueueLoss};
use leveret_base::QueueId;

/// The result of [`SetMachine::without_lost_pages`].
#[derive(Debug)]
pub struct RescuedState {
    /// The new snapshot.
    pub snapshot: Vec<u8>,
    /// The number of lost pages.
    pub pages: usize,
    /// The queues that have lost messages.
    pub losses: BTreeMap<QueueId, QueueLoss>,
}

impl SetMachine {
    /// Reads every page, and gives up those that are corrupt or missing. Returns `None` if all are intact. The log ends at `last_index`.
    ///
    /// # Errors
    /// [`PageError::Unreadable`], because a read error does not prove that a page is lost.
    pub fn without_lost_pages(
        mut self,
        last_index: u64,
    ) -> Result<Option<RescuedState>, PageError> {
        let lost = self.find_lost_pages()?;
        if lost.is_empty() {
            return Ok(None);
        }
        let (context, mut losses) = (&mut self.context, BTreeMap::new());
        for (id, queue) in &mut self.queues {
            losses.insert(*id, queue.give_up_pages(&lost, context));
        }
        self.detached.retain(|id, letters| {
            let messages = letters.give_up_pages(&lost, context.store.get_mut());
            losses.insert(
                *id,
                QueueLoss {
                    messages,
                    retained: 0,
                },
            );
            !letters.is_empty()
        });
        losses.retain(|_, loss| *loss != QueueLoss::default());
        context.garbage.give_up_pages(&lost);
        self.rescued_until = Some(last_index);
        self.context.live = self.messages().count_live()?;
        Ok(Some(RescuedState {
            snapshot: self.snapshot(),
            pages: lost.len(),
            losses,
        }))
    }

    /// Returns whether the replay after a rescue must skip this command. A deleted queue may have been rescued, and left dead letters.
    pub(crate) fn skips_after_rescue(&self, command: &Command) -> bool {
        self.rescued_until.is_some()
            && match command {
                Command::Get { queue, .. }
                | Command::Purge { queue }
                | Command::PurgeAll { queue }
                | Command::PurgeWaiting { queue }
                | Command::DeadLetterAccepted { queue, .. }
                | Command::DeadLettered { queue, .. } => self
                    .queues
                    .get(queue)
                    .is_none_or(|queue| queue.header().is_rescued()),
                Command::Forwarded(report) => self
                    .queues
                    .get(&report.list.queue)
                    .is_none_or(|queue| queue.header().is_rescued()),
                _ => false,
            }
    }

    /// Lets the rescued queues deliver again, once the replay is over.
    pub(super) fn end_rescue(&mut self, effects: &mut Effects) {
        if self
            .rescued_until
            .take_if(|until| *until < self.index)
            .is_some()
        {
            self.replace_sources();
            for queue in self
                .queues
                .values_mut()
                .filter(|queue| queue.header().is_rescued())
            {
                queue.end_rescue(&mut self.context, effects);
            }
        }
    }

    fn find_lost_pages(&mut self) -> Result<LostPages, PageError> {
        let mut lost = LostPages::new();
        for id in self.page_ids().collect::<Vec<_>>() {
            let read = self.context.store.get_mut().pages.read(id);
            match read.and_then(|bytes| decode_page(id, &bytes).map(drop)) {
                Ok(()) => {}
                Err(PageError::Damaged { .. } | PageError::Missing { .. }) => _ = lost.insert(id),
                Err(error @ PageError::Unreadable { .. }) => return Err(error),
            }
        }
        Ok(lost)
    }
}

impl LiveMessages<'_> {
    fn count_live(self) -> Result<LiveMap, PageError> {
        self.lists.context.store.query(|store| {
            let mut live = LiveMap::default();
            self.visit_live(0, u64::MAX, store, &mut |_, run, _| {
                live.add(run.first, run.count.into())
            });
            self.visit_garbage(0, u64::MAX, store, |run| {
                live.add(run.first, run.count.into())
            });
            live
        })
    }
}
