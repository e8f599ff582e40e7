//! The commands and the changes of state that only [earlier feature levels](crate::set::model::rules) need.

pub(in crate::set) mod commands;
pub(in crate::set) mod read_ahead;

use crate::set::consumers::InFlightRuns;
use crate::set::machine::SetMachine;
use crate::set::model::Rules;
use leveret_base::ClusterLevel;

impl SetMachine {
    /// The feature level whose rules the state machine follows.
    #[must_use]
    pub fn level(&self) -> ClusterLevel {
        self.context.rules.0
    }

    /// Switches to the rules of a feature level. Outside a command, only a state machine that has no other replica may do so.
    pub fn enable_level(&mut self, level: ClusterLevel) {
        if self.level() < ClusterLevel::SECOND && level >= ClusterLevel::SECOND {
            // Replicas restored from a level 1 snapshot know only the positions of in-flight messages, so all replicas discard the rest.
            for consumer in self.context.consumers.values_mut() {
                consumer.in_flight = InFlightRuns::from_positions(consumer.in_flight.positions());
            }
        }
        if self.level() < ClusterLevel::SEVENTH && level >= ClusterLevel::SEVENTH {
            // Replicas restored from an earlier snapshot do not know any of this.
            self.change_lists().forget_expiry_times();
            self.deleted.clear();
            self.queues
                .values_mut()
                .filter_map(|queue| queue.as_work_mut())
                .for_each(|queue| queue.restart_skipping(&mut self.context));
            // A pool's delivery numbers now start above those of its queue's holders.
            for (id, holder) in self
                .context
                .consumers
                .iter()
                .filter(|(_, one)| one.is_get_holder())
            {
                self.queues
                    .entry(holder.queue)
                    .and_modify(|queue| queue.header_mut().add_holder(*id));
            }
            // The next entry checks the budget.
            self.context.store.get_mut().growth = u64::from(u32::MAX);
        }
        let enables_forwarder =
            self.level() < ClusterLevel::EIGHTH && level >= ClusterLevel::EIGHTH;
        self.context.rules = Rules(self.level().max(level));
        if enables_forwarder {
            self.renew_sources();
        }
    }
}
