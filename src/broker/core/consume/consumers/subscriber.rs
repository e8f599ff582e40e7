//! A consumer as its client knows it, across all partitions of its queue.

use leveret_base::{ConsumerId, SetId};
use leveret_client::ConsumeRequest;

use crate::consume::consumer::LocalConsumer;
use crate::consume::count_consumers;
use crate::node::events::BrokerEvent;
use crate::work::ClientIo;

/// It exists from `basic.consume` until the consumer is cancelled.
#[derive(Debug)]
pub(super) struct Subscriber {
    /// The ID that the front end knows. Its [`LocalConsumer`] stays even if its partition is gone.
    main: ConsumerId,
    /// The sets and IDs under which it is attached.
    parts: Vec<(SetId, ConsumerId)>,
    /// The remaining link credit, if its client grants that.
    pub credit: Option<u32>,
    /// Its `basic.consume`, until that has been answered.
    pub request: Option<Box<ConsumeRequest>>,
    /// The event to emit at its end, if its start was reported to the event exchange.
    deletion_event: Option<BrokerEvent>,
}

impl Subscriber {
    pub fn new(set: SetId, main: ConsumerId, request: Option<&ConsumeRequest>) -> Self {
        Self {
            main,
            parts: vec![(set, main)],
            credit: request.and_then(|request| request.credit),
            request: request.cloned().map(Box::new),
            deletion_event: None,
        }
    }

    pub fn parts(&self) -> &[(SetId, ConsumerId)] {
        &self.parts
    }

    /// Returns the main ID, and those of the further partitions.
    pub fn ids(&self) -> Vec<ConsumerId> {
        let further = self
            .parts
            .iter()
            .map(|(_, id)| *id)
            .filter(|id| *id != self.main);
        std::iter::once(self.main).chain(further).collect()
    }

    pub fn is_attached_to(&self, set: SetId) -> bool {
        self.parts.iter().any(|(known, _)| *known == set)
    }

    pub fn add_part(&mut self, set: SetId, id: ConsumerId) {
        self.parts.push((set, id));
    }

    /// Returns the set in which it was attached under this ID.
    pub fn remove_part(&mut self, id: ConsumerId) -> Option<SetId> {
        let at = self.parts.iter().position(|(_, known)| *known == id)?;
        Some(self.parts.swap_remove(at).0)
    }

    /// Emits `consumer.created`, and keeps what `consumer.deleted` needs.
    pub fn emit_created(&mut self, io: &ClientIo, consumer: &LocalConsumer, tag: &str) {
        if !io.node.has_event_exchange() {
            return;
        }
        let (caller, leases, settings) =
            (&io.context.caller, consumer.leases(), consumer.settings());
        let queue = io.node.record_of(leases.queue()).map(|record| record.name);
        let event = |key| {
            BrokerEvent::new(key)
                .text("consumer_tag", tag)
                .text("queue", queue.as_deref().unwrap_or_default())
                .text("channel", &caller.process_id(leases.channel().0))
        };
        caller.emit(|| {
            event("consumer.created")
                .flag("exclusive", settings.config.exclusive)
                .flag("ack_required", !settings.config.no_ack)
                .number("prefetch_count", settings.prefetch)
                .terms("arguments", &settings.arguments)
        });
        self.deletion_event = Some(event("consumer.deleted"));
    }

    pub fn end(self, io: &ClientIo) {
        count_consumers(io, -1);
        if let Some(event) = self.deletion_event {
            io.context.caller.emit(|| event);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn main_id_outlasts_its_partition() {
        let [main, further] = [1, 2].map(ConsumerId);
        let mut subscriber = Subscriber::new(SetId(1), main, None);
        subscriber.add_part(SetId(2), further);
        assert_eq!(subscriber.ids(), [main, further]);
        assert_eq!(subscriber.remove_part(main), Some(SetId(1)));
        assert!(!subscriber.is_attached_to(SetId(1)) && subscriber.is_attached_to(SetId(2)));
        assert_eq!(subscriber.ids(), [main, further]);
    }
}
