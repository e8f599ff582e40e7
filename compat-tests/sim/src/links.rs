//! Messages that pass a shovel and then a federation link, both within the cluster. Every confirmed one must arrive at least once.
//!
//! The shovel moves them from [`SOURCE`] to [`UPSTREAM`], from which the federated queue [`DOWNSTREAM`] takes them. A body is a number.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret::amqp::{AMQPValue, FieldTable};
use leveret::base::BrokerError;
use leveret::model::topology::{SettingsCommand, TopologyCommand};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::amqp::Incoming;
use crate::clients::{RETRY_EVERY, connect, pause, request};
use crate::exemptions::Exemption;
use crate::node::Services;
use crate::operator::put_policy;
use crate::world::{Phase, World};

const SOURCE: &str = "shovel-source";
const UPSTREAM: &str = "upstream";
const DOWNSTREAM: &str = "downstream";
const CLIENTS: &str = "the consumer of the federated queue";

#[derive(Default)]
struct Numbers {
    confirmed: BTreeSet<u64>,
    received: BTreeSet<u64>,
}

fn table(fields: &[(&str, &str)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (key, value) in fields {
        table.insert((*key).into(), AMQPValue::LongString((*value).into()));
    }
    table
}

async fn define(services: Services) -> Result<(), BrokerError> {
    let direct = services.direct();
    for queue in [SOURCE, UPSTREAM, DOWNSTREAM] {
        let declared = direct.declare_queue(queue.to_owned(), true, false, FieldTable::default());
        declared.await?;
    }
    let shovel = [
        ("src-uri", "amqp://"),
        ("src-queue", SOURCE),
        ("dest-uri", "amqp://"),
        ("dest-queue", UPSTREAM),
    ];
    let upstream = [("uri", "amqp://"), ("queue", UPSTREAM)];
    for (component, value) in [
        (leveret::shovel::COMPONENT, table(&shovel)),
        (leveret_federation::UPSTREAMS, table(&upstream)),
    ] {
        let put = SettingsCommand::PutParameter {
            component: component.to_owned(),
            vhost: "/".to_owned(),
            name: "local".to_owned(),
            value: AMQPValue::FieldTable(value),
        };
        direct
            .change_topology(TopologyCommand::Settings(put))
            .await?;
    }
    let policy = table(&[("federation-upstream", "local")]);
    put_policy(&direct, DOWNSTREAM, format!("^{DOWNSTREAM}$"), policy).await
}

/// Defines the queues and their links, before any fault occurs.
pub async fn set_up(world: &World) {
    while request(world, 0, Duration::from_secs(5), define).await != Some(Ok(())) {
        sleep(RETRY_EVERY).await;
    }
}

async fn publish(world: &World, numbers: &Mutex<Numbers>, last: &mut u64) -> Option<()> {
    let mut client = connect(world, world.any_node(), usize::MAX).await?;
    client.enable_confirms().await?;
    while world.phase() == Phase::Load {
        *last += 1;
        client.publish(("", SOURCE), "", 0, &[], &last.to_string());
        match client.receive().await? {
            Incoming::Confirm { acked: true, .. } => numbers.lock().confirmed.insert(*last),
            _ => return None,
        };
        pause(world, 0..150).await;
    }
    Some(())
}

async fn consume(world: &World, numbers: &Mutex<Numbers>) -> Option<()> {
    let mut client = connect(world, world.any_node(), usize::MAX).await?;
    client.consume(DOWNSTREAM, Some(16)).await?;
    loop {
        let Incoming::Delivered { tag, body, .. } = client.receive().await? else {
            return None;
        };
        let number = std::str::from_utf8(&body)
            .ok()
            .and_then(|text| text.parse().ok());
        match number {
            Some(number) => {
                let is_new = numbers.lock().received.insert(number);
                Exemption::RepeatThroughLink.applies_if(!is_new);
                world.with(|state| state.counts.linked += u64::from(is_new));
            }
            None => world.violation("a link delivered a body that was never published".to_owned()),
        }
        client.ack(tag);
    }
}

pub async fn run(world: World) {
    world.with(|state| state.unfinished.insert(CLIENTS));
    let numbers = Arc::new(Mutex::new(Numbers::default()));
    let consumer = (world.clone(), Arc::clone(&numbers));
    tokio::spawn(async move {
        loop {
            consume(&consumer.0, &consumer.1).await;
            sleep(RETRY_EVERY).await;
        }
    });
    let mut last = 0;
    while world.phase() == Phase::Load {
        publish(&world, &numbers, &mut last).await;
        sleep(RETRY_EVERY).await;
    }
    let has_all_arrived = || {
        let numbers = numbers.lock();
        numbers.confirmed.is_subset(&numbers.received)
    };
    while !has_all_arrived() {
        sleep(RETRY_EVERY).await;
    }
    world.with(|state| state.unfinished.remove(CLIENTS));
}
