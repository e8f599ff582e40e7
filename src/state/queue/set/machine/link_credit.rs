//! Absolute credit, for protocols in which a consumer says how many more messages it wants (feature level 6).

use crate::set::machine::parts::Deliveries;
use crate::set::model::LateReason;
use crate::set::model::{Credit, Effects, Reply};
use leveret_base::ConsumerId;

impl Deliveries<'_> {
    fn set_window(&mut self, id: ConsumerId, until: u64) {
        if let Some(consumer) = self.context.consumers.get_mut(&id)
            && let Credit::Window(window) = &mut consumer.credit
        {
            *window = u32::try_from(until.saturating_sub(consumer.next_no - 1)).unwrap_or(u32::MAX);
        }
    }

    pub(super) fn set_credit(
        &mut self,
        id: ConsumerId,
        until: u64,
        drain: bool,
        effects: &mut Effects,
    ) -> Reply {
        let queue = self
            .context
            .consumers
            .get(&id)
            .map(|consumer| consumer.queue);
        let Some(queue) = queue else {
            return Reply::NoQueue;
        };
        self.set_window(id, until);
        self.grant(id, 0, effects);
        if drain {
            self.set_window(id, 0);
            if self.context.unfinished.requeues_to(queue) {
                return Reply::Late(LateReason::Withheld);
            }
        }
        self.inspect(queue, false)
    }
}
