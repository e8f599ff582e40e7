//! SUBSCRIBE and UNSUBSCRIBE. Each filter becomes the requests that an AMQP client would make, so the same permissions apply.

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::BrokerError;
use leveret_client::{BindingRequest, ChannelRequest, ConsumeRequest, QueueDeclaration};
use leveret_core::SEQUENCE_HEADER_ARGUMENT;
use leveret_transport::SessionRequest;

use super::deliver::SEQUENCE_HEADER;
use super::{Awaited, MAIN, MqttRequest, MqttSession, MqttStep};
use crate::codec::{SubscriptionOptions, encode, reason};
use crate::subscription::{MqttSubscription, SessionQueue};
use crate::tasks::MqttTask;

const SUBSCRIPTIONS_MAX: usize = 10_000;
pub(super) const CONSUMER_TAG: &str = "mqtt";

fn request(request: ChannelRequest) -> MqttStep {
    MqttStep::Request(Box::new(request))
}

impl MqttSession {
    fn queue_name(&self, queue: &SessionQueue) -> String {
        queue.name(&self.client_id)
    }

    pub(super) fn binding_step(&self, subscription: &MqttSubscription, binds: bool) -> MqttStep {
        let binding = BindingRequest {
            source: self.settings.exchange_name(),
            destination: self.queue_name(&subscription.queue()),
            routing_key: self.settings.mapping.key(subscription.filter()),
            arguments: subscription.arguments(self.version(), self.settings.mapping),
        };
        request(if binds {
            ChannelRequest::BindQueue(binding)
        } else {
            ChannelRequest::UnbindQueue(binding)
        })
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
        if self
            .consumers
            .iter()
            .any(|consumer| consumer.queue == queue)
        {
            return;
        }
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
            .chain(limit),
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
            sends_settled: false,
            exclusive: false,
            arguments: table(
                needs_identity.then(|| (SEQUENCE_HEADER_ARGUMENT, long_string(SEQUENCE_HEADER))),
            ),
            prefetch: if qos == 0 { 0 } else { self.outbound.window },
            channel_limited: false,
            credit: None,
        };
        self.steps.await_answer(Awaited::Consumer(queue, qos));
        SessionRequest::Channel(MAIN, ChannelRequest::Consume(request))
    }

    fn take_subscription(&mut self, name: &str) -> Option<MqttSubscription> {
        let at = self
            .subscriptions
            .iter()
            .position(|subscription| *subscription.name == *name)?;
        Some(self.subscriptions.swap_remove(at))
    }

    fn closes_after_acknowledgement(&self) -> bool {
        self.settings.disconnects_unauthorized && self.codes.contains(&reason::NOT_AUTHORIZED)
    }

    /// The subscription applies from now on, so that a message which overtakes the binding's answer gets its options.
    pub(super) fn subscribe(&mut self, name: &str, options: SubscriptionOptions) {
        let subscription = match MqttSubscription::new(name, options, self.settings.mapping) {
            _ if self.closes_after_acknowledgement() => {
                return self.codes.push(reason::NOT_AUTHORIZED);
            }
            None => return self.codes.push(reason::TOPIC_FILTER_INVALID),
            Some(new) if new.is_shared() && options.no_local => {
                return self.fail(reason::PROTOCOL_ERROR, "a shared subscription has No Local");
            }
            Some(new) => new,
        };
        let replaced = self.take_subscription(name);
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return self.codes.push(reason::QUOTA_EXCEEDED);
        }
        let (queue, qos) = (subscription.queue(), subscription.options.qos);
        let mut steps = Vec::from_iter(
            subscription
                .is_shared()
                .then(|| self.share_step(&subscription, true)),
        );
        if subscription.is_shared() && replaced.as_ref().is_some_and(|old| old.options.qos != qos) {
            steps.extend(self.cancel_step(&queue));
        }
        steps.extend([
            MqttStep::UseQueue(queue, qos),
            self.binding_step(&subscription, true),
        ]);
        let binding = |of: &MqttSubscription| {
            (
                of.queue(),
                of.arguments(self.version(), self.settings.mapping),
            )
        };
        steps.extend(
            replaced
                .as_ref()
                .filter(|old| binding(old) != binding(&subscription))
                .map(|old| self.binding_step(old, false)),
        );
        steps.push(MqttStep::FilterDone(qos, Box::new((name.into(), replaced))));
        self.subscriptions
            .reserve_exact(usize::from(self.subscriptions.is_empty()));
        self.subscriptions.push(subscription);
        self.outbound.begin_subscribing();
        self.steps.run_first(steps);
    }

    pub(super) fn unsubscribe(&mut self, name: &str) {
        let Some(subscription) = self.take_subscription(name) else {
            return self.codes.push(reason::NO_SUBSCRIPTION_EXISTED);
        };
        let mut steps = match subscription.is_shared() {
            true => self
                .cancel_step(&subscription.queue())
                .into_iter()
                .chain([self.share_step(&subscription, false)])
                .collect(),
            false => vec![self.binding_step(&subscription, false)],
        };
        steps.push(MqttStep::FilterDone(
            reason::SUCCESS,
            Box::new((name.into(), Some(subscription))),
        ));
        self.steps.run_first(steps);
    }

    pub(super) fn finish_filter(&mut self, code: u8, name: &str, has_replaced: bool) {
        self.codes.push(code);
        let wants_retained = |subscription: &&MqttSubscription| {
            *subscription.name == *name
                && !subscription.is_shared()
                && subscription.options.retain_handling < 2 - u8::from(has_replaced)
        };
        if let Some(subscription) = self
            .subscriptions
            .iter()
            .find(wants_retained)
            .filter(|_| self.settings.retains)
        {
            self.outbound.request_retained(subscription, None);
        }
    }

    /// Drops the steps of a filter, which end at `last`, and restores the subscription that it had before.
    pub(super) fn fail_filter(&mut self, last: usize, code: u8, error: &BrokerError) {
        let Some(MqttStep::FilterDone(_, change)) = self.steps.skip_through(last) else {
            return;
        };
        let (name, before) = *change;
        tracing::warn!(
            client_id = &*self.client_id,
            filter = &*name,
            "an MQTT subscription could not be changed: {}",
            error.text
        );
        if let Some(new) = self
            .take_subscription(&name)
            .filter(|new| new.is_shared() && before.is_none())
        {
            let mut steps = Vec::from_iter(self.cancel_step(&new.queue()));
            steps.push(self.share_step(&new, false));
            self.steps.run_first(steps);
        }
        self.subscriptions.extend(before);
        self.codes.push(code);
    }

    pub(super) fn acknowledge_filters(&mut self, id: u16, is_subscribe: bool) {
        let (closes, codes) = (
            self.closes_after_acknowledgement(),
            std::mem::take(&mut self.codes),
        );
        self.send(|out, version| {
            if is_subscribe {
                encode::suback(out, version, id, &codes)
            } else {
                encode::unsuback(out, version, id, &codes)
            }
        });
        self.outbound.end_subscribing();
        if closes {
            self.fail(
                reason::NOT_AUTHORIZED,
                "the user may not change a subscription",
            );
        }
    }
}
