//! Publishes the pending events to the event exchange.

use std::sync::Arc;

use leveret_amqp::{PERSISTENT, Properties};
use leveret_base::{Clock, WallClock};
use leveret_topology::{EVENT_EXCHANGE, Principal};

use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::events::BrokerEvent;
use crate::publish::context::ClientContext;

/// Starts collecting events for the exchange in `vhost`, and returns the task that publishes them. It runs until it is dropped.
pub fn publish_events(node: Arc<Broker>, vhost: String) -> leveret_runtime::BoxedTask {
    let mut context = ClientContext::new(Caller::new(&node, Principal::operator(), &vhost), None);
    let mut events = node.events.open(vhost);
    Box::pin(async move {
        let publish = async {
            while let Some(BrokerEvent { key, headers }) = events.recv().await {
                let (headers, timestamp) = (Some(headers), Some(WallClock.now().0 / 1000));
                let properties = Properties {
                    headers,
                    timestamp,
                    delivery_mode: Some(PERSISTENT),
                    ..Properties::default()
                };
                context.publish_internal(EVENT_EXCHANGE, key.as_bytes(), &properties.encode(), &[]);
                context.flush_commands();
                context.mailbox.take(&mut Vec::new());
                if let Some(outbox) = node.cluster.full_outbox(&context.mailbox) {
                    outbox.wait_for_room().await;
                }
            }
        };
        tokio::join!(publish, report_alarms(&node));
    })
}

async fn report_alarms(node: &Broker) {
    let (mut measurements, mut before) = (node.alarms.subscribe_to_resources(), node.alarms.own());
    while measurements.changed().await.is_ok() {
        let now = node.alarms.own();
        for (source, was, is) in std::mem::replace(&mut before, now).changes(now) {
            if was != is {
                let key = if is { "alarm.set" } else { "alarm.cleared" };
                node.emit(|| {
                    BrokerEvent::new(key)
                        .text("source", source)
                        .text("node", &node.options.name)
                });
            }
        }
    }
}
