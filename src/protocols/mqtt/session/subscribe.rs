//! SUBSCRIBE and UNSUBSCRIBE. Each filter becomes the requests that an AMQP client would make, so the same permissions apply.
//!
//! The bindings of consecutive filters, also from several packets, change together.

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::BrokerError;
use leveret_client::{BindingRequest, ChannelRequest, ConsumeRequest, QueueDeclaration};
use leveret_core::{BindingChange, SEQUENCE_HEADER_ARGUMENT};
use leveret_topology::mqtt_client_id_argument;
use leveret_transport::SessionRequest;

use super::deliver::SEQUENCE_HEADER;
use super::{Awaited, MAIN, MqttRequest, MqttSession, MqttStep};
use crate::codec::{SubscriptionOptions, encode, reason};
use crate::subscription::{MqttSubscription, SessionQueue};
use crate::tasks::MqttTask;
use crate::topic::SHARE_PREFIX;

const SUBSCRIPTIONS_MAX: usize = 10_000;
pub(super) const CONSUMER_TAG: &str = "mqtt";
/// The most filters and acknowledgements that wait for one change of the bindings.
const PENDING_MAX: usize = 512;

/// The change of one subscription.
pub(super) struct FilterChange {
    name: Box<str>,
    /// The reason code if it succeeds.
    code: u8,
    /// The subscription that it replaces or removes.
    before: Option<MqttSubscription>,
    bindings: BindingChange,
}

pub(super) enum PendingChange {
    Filter(Box<FilterChange>),
    /// The reason code of a filter that changes nothing.
    Code(u8),
    /// SUBACK, or else UNSUBACK.
    Acknowledge(u16, bool),
}

/// The SUBSCRIBE and UNSUBSCRIBE packets in progress.
#[derive(Default)]
pub(super) struct FilterChanges {
    pub pending: Vec<PendingChange>,
    /// The reason codes for the next SUBACK or UNSUBACK.
    codes: Vec<u8>,
    /// The numbers of the last subscription, and of the last whose messages need not wait for a SUBACK.
    pub last_number: u64,
    pub acknowledged_number: u64,
}

fn request(request: ChannelRequest) -> MqttStep {
    MqttStep::Request(Box::new(request))
}

impl MqttSession {
    fn queue_name(&self, queue: &SessionQueue) -> String {
        queue.name(&self.client_id)
    }

    pub(super) fn binding(&self, subscription: &MqttSubscription) -> BindingRequest {
        BindingRequest {
            source: self.settings.exchange_name(),
            destination: self.queue_name(&subscription.queue()),
            routing_key: self.settings.mapping.key(subscription.filter()),
            arguments: subscription.arguments(self.version(), self.settings.mapping),
        }
    }

    fn share_step(&self, subscription: &MqttSubscription, joins: bool) -> MqttStep {
        MqttStep::Task(Box::new(MqttTask::Share(
            self.queue_name(&subscription.queue()),
            joins.then(|| subscription.encode()),
        )))
    }

    /// Stops consuming from a queue. The deliveries in flight can still be acknowledged.
    fn cancel_step(&mut self, queue: &SessionQueue) -> Option<MqttStep> {
        let at = self
            .consumers
            .iter()
            .position(|consumer| consumer.queue == *queue)?;
        Some(request(ChannelRequest::Cancel {
            consumer: self.consumers.remove(at).id,
        }))
    }

    pub(super) fn use_queue(&mut self, queue: SessionQueue, qos: u8) {
        // The queues of a session that ends with its connection are not replicated.
        let exclusive = matches!(queue, SessionQueue::Own(_)) && !self.is_persistent;
        let is_quorum =
            self.settings.uses_quorum_queues && !exclusive && queue != SessionQueue::Own(0);
        let limit = Some(self.settings.qos0_backlog_max)
            .filter(|limit| *limit > 0 && exclusive && qos == 0);
        let limit = limit.map(|limit| ("x-max-length", AMQPValue::LongLongInt(limit.into())));
        let arguments = table(
            [(
                "x-queue-type",
                long_string(if is_quorum { "quorum" } else { "classic" }),
            )]
            .into_iter()
            .chain(limit)
            .chain(
                mqtt_client_id_argument(&self.client_id)
                    .filter(|_| matches!(queue, SessionQueue::Own(_))),
            ),
        );
        let exists = matches!(queue, SessionQueue::Own(index) if self.has_queue[index]);
        let declaration = QueueDeclaration {
            queue: self.queue_name(&queue),
            passive: false,
            durable: true,
            exclusive,
            auto_delete: false,
            arguments,
        };
        self.steps.run_first([MqttStep::Consume(queue, qos)]);
        if !exists {
            self.steps
                .run_first([request(ChannelRequest::DeclareQueue(declaration))]);
        }
    }

    pub(super) fn consume(&mut self, queue: SessionQueue, qos: u8) -> MqttRequest {
        let needs_identity = self.is_persistent && qos > 0;
        let request = ConsumeRequest {
            queue: self.queue_name(&queue),
            tag: CONSUMER_TAG.to_owned(),
            no_ack: qos == 0,
            arguments: table(
                needs_identity.then(|| (SEQUENCE_HEADER_ARGUMENT, long_string(SEQUENCE_HEADER))),
            ),
            prefetch: if qos == 0 { 0 } else { self.outbound.window },
            ..ConsumeRequest::default()
        };
        self.steps.await_answer(Awaited::Consumer(queue, qos));
        SessionRequest::Channel(MAIN, ChannelRequest::Consume(request))
    }

    fn closes_after_acknowledgement(&self) -> bool {
        self.settings.disconnects_unauthorized
            && self.filters.codes.contains(&reason::NOT_AUTHORIZED)
    }

    /// Returns whether the next step must wait for the pending changes. Only a filter that needs no other request can join them.
    pub(super) fn must_bind_first(&self) -> bool {
        let pending = &self.filters.pending;
        // A shared subscription that fails is left before its SUBACK, which may close the connection.
        if matches!(pending.last(), Some(PendingChange::Filter(change)) if change.name.starts_with(SHARE_PREFIX))
        {
            return true;
        }
        let name = match self.steps.waiting().front().filter(|_| !pending.is_empty()) {
            None | Some(MqttStep::ChangeBindings(_) | MqttStep::Acknowledge(..)) => return false,
            Some(MqttStep::Subscribe(filter))
                if self.consumes(&SessionQueue::Own(filter.1.qos.min(1).into())) =>
            {
                &filter.0
            }
            Some(MqttStep::Unsubscribe(name)) => name,
            Some(_) => return true,
        };
        let has_name = |change: &PendingChange| matches!(change, PendingChange::Filter(change) if *change.name == **name);
        pending.len() >= PENDING_MAX
            || name.starts_with(SHARE_PREFIX)
            || pending.iter().any(has_name)
    }

    fn consumes(&self, queue: &SessionQueue) -> bool {
        self.consumers
            .iter()
            .any(|consumer| consumer.queue == *queue)
    }

    fn skip_filter(&mut self, code: u8) {
        self.filters.pending.push(PendingChange::Code(code));
    }

    /// The subscription applies from now on, so that a message which overtakes the binding's answer gets its options.
    pub(super) fn subscribe(&mut self, name: &str, mut options: SubscriptionOptions) {
        options.no_local |= self.is_bridge && !name.starts_with(SHARE_PREFIX);
        options.retain_as_published |= self.is_bridge;
        let mut subscription = match MqttSubscription::new(name, options, self.settings.mapping) {
            _ if self.closes_after_acknowledgement() => {
                return self.skip_filter(reason::NOT_AUTHORIZED);
            }
            None => return self.skip_filter(reason::TOPIC_FILTER_INVALID),
            Some(new) if new.is_shared() && options.no_local => {
                return self.fail(reason::PROTOCOL_ERROR, "a shared subscription has No Local");
            }
            Some(new) => new,
        };
        let before = self.subscriptions.take(name);
        if self.subscriptions.all().len() >= SUBSCRIPTIONS_MAX {
            return self.skip_filter(reason::QUOTA_EXCEEDED);
        }
        let (queue, qos) = (subscription.queue(), subscription.options.qos);
        let mut steps = Vec::from_iter(
            subscription
                .is_shared()
                .then(|| self.share_step(&subscription, true)),
        );
        if subscription.is_shared() && before.as_ref().is_some_and(|old| old.options.qos != qos) {
            steps.extend(self.cancel_step(&queue));
        }
        steps.extend((!self.consumes(&queue)).then_some(MqttStep::UseQueue(queue, qos)));
        let new = self.binding(&subscription);
        let old = before
            .as_ref()
            .map(|old| self.binding(old))
            .filter(|old| old.destination != new.destination || old.arguments != new.arguments);
        let bindings = [(new, true)]
            .into_iter()
            .chain(old.map(|old| (old, false)))
            .collect();
        steps.push(MqttStep::ChangeBindings(Box::new(FilterChange {
            name: name.into(),
            code: qos,
            before,
            bindings,
        })));
        self.filters.last_number += 1;
        subscription.number = self.filters.last_number;
        self.subscriptions
            .insert(subscription, self.settings.mapping);
        self.outbound.begin_subscribing();
        self.steps.run_first(steps);
    }

    pub(super) fn unsubscribe(&mut self, name: &str) {
        let Some(subscription) = self.subscriptions.take(name) else {
            return self.skip_filter(reason::NO_SUBSCRIPTION_EXISTED);
        };
        let mut steps = self.leaving_steps(&subscription);
        let bindings = Vec::from_iter(
            (!subscription.is_shared()).then(|| (self.binding(&subscription), false)),
        );
        steps.push(MqttStep::ChangeBindings(Box::new(FilterChange {
            name: name.into(),
            code: reason::SUCCESS,
            before: Some(subscription),
            bindings,
        })));
        self.steps.run_first(steps);
    }

    /// Returns the steps that leave a subscription, if it is shared.
    fn leaving_steps(&mut self, subscription: &MqttSubscription) -> Vec<MqttStep> {
        if !subscription.is_shared() {
            return Vec::new();
        }
        self.cancel_step(&subscription.queue())
            .into_iter()
            .chain([self.share_step(subscription, false)])
            .collect()
    }

    /// Returns the request that changes the bindings of the pending filters, unless more of them are about to follow.
    pub(super) fn bind_request(&mut self) -> Option<MqttRequest> {
        if self.filters.pending.is_empty()
            || self.steps.is_awaiting()
            || (self.io.budget.has_deferred_work() && !self.must_bind_first())
        {
            return None;
        }
        self.steps.await_answer(Awaited::Answer);
        let changes = self
            .filters
            .pending
            .iter_mut()
            .filter_map(|change| match change {
                PendingChange::Filter(change) => Some(std::mem::take(&mut change.bindings)),
                _ => None,
            });
        Some(SessionRequest::Task(MqttTask::Bind(changes.collect())))
    }

    pub(super) fn on_bound(&mut self, results: Vec<Result<(), BrokerError>>) {
        self.steps.take_continuation();
        let mut results = results.into_iter();
        for change in std::mem::take(&mut self.filters.pending) {
            match change {
                PendingChange::Filter(change) => match results.next() {
                    Some(Err(error)) => self.fail_filter(*change, &error),
                    _ => self.finish_filter(&change),
                },
                PendingChange::Code(code) => self.filters.codes.push(code),
                PendingChange::Acknowledge(id, is_subscribe) => {
                    self.acknowledge_filters(id, is_subscribe)
                }
            }
        }
        if self.filters.codes.is_empty() {
            self.outbound.end_subscribing();
            self.release_early_messages();
        }
    }

    fn finish_filter(&mut self, change: &FilterChange) {
        self.filters.codes.push(change.code);
        if let Some(subscription) = self.subscriptions.get(&change.name)
            && self.settings.retains
            && !subscription.is_shared()
            && subscription.options.retain_handling < 2 - u8::from(change.before.is_some())
        {
            self.outbound.request_retained(subscription, None);
        }
    }

    /// Restores the subscription that a filter had before.
    pub(super) fn fail_filter(
        &mut self,
        FilterChange { name, before, .. }: FilterChange,
        error: &BrokerError,
    ) {
        if !self.closes_after_acknowledgement() {
            tracing::warn!(
                client_id = &*self.client_id,
                filter = &*name,
                "an MQTT subscription could not be changed: {}",
                error.text
            );
        }
        match (self.subscriptions.take(&name), before) {
            (_, Some(before)) => self.subscriptions.insert(before, self.settings.mapping),
            (Some(new), None) => {
                let steps = self.leaving_steps(&new);
                self.steps.run_first(steps);
            }
            (None, None) => {}
        }
        self.filters.codes.push(self.reason_code(error));
    }

    fn acknowledge_filters(&mut self, id: u16, is_subscribe: bool) {
        let (closes, codes) = (
            self.closes_after_acknowledgement(),
            std::mem::take(&mut self.filters.codes),
        );
        self.send(|out, version| {
            if is_subscribe {
                encode::suback(out, version, id, &codes)
            } else {
                encode::unsuback(out, version, id, &codes)
            }
        });
        if closes {
            self.fail(
                reason::NOT_AUTHORIZED,
                "the user may not change a subscription",
            );
        }
    }
}
