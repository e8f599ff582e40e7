//! SQS clients. Each request goes to the real handler of a node that the seed chooses, and the client gives up after a while.

use std::time::Duration;

use leveret::model::topology::{KeyCommand, TopologyCommand};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::clients::{RETRY_EVERY, pause, request, wait_for_phase};
use crate::exemptions::Exemption;
use crate::history::{Delivery, Message, MessageId};
use crate::node::{self, Services};
use crate::publisher::compose;
use crate::queues::Pace;
use crate::world::{Phase, World};

/// The id and the secret of the clients' access key.
const KEY: (&str, &str) = ("SIMULATEDACCESSKEY00", "simulated-secret-of-the-access-key");
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of attempts to send one message.
const ATTEMPTS_MAX: u32 = 3;

pub async fn create_key(world: &World) {
    let put = |services: Services| async move {
        let put = KeyCommand::Put {
            id: KEY.0.to_owned(),
            user: "guest".to_owned(),
            vhost: "/".to_owned(),
            sealed: services.node.cluster.secrets().seal_secret(KEY.0, KEY.1)?,
            note: String::new(),
        };
        let direct = services.direct();
        direct
            .change_topology(TopologyCommand::Keys(put))
            .await
            .ok()
    };
    while request(world, 0, TIMEOUT, put).await.flatten().is_none() {
        sleep(RETRY_EVERY).await;
    }
}

/// Calls an action on a queue. Returns the response if the action succeeded.
pub async fn call(
    world: &World,
    (at, queue): (usize, usize),
    action: &'static str,
    mut members: Value,
) -> Option<Value> {
    members["QueueUrl"] = json!(world.plan.queues[queue].name);
    let handle = move |services: Services| async move {
        let (date, body) = (node::amz_date(), members.to_string());
        services
            .queues?
            .simulated_sqs(KEY, &date, action, body)
            .await
    };
    let (status, body) = request(world, at, TIMEOUT, handle).await??;
    world.note(&format!("{action} at n{}: {status}", at + 1));
    world.with(|state| state.counts.sqs += u64::from(status == 200));
    serde_json::from_slice(&body).ok().filter(|_| status == 200)
}

/// Sends one message at a time. After a failure it either tries again or goes on with the next message.
pub async fn send(world: World, queue: usize) {
    let publisher = world.client();
    let fifo = world.plan.queues[queue].name.ends_with(".fifo");
    for number in 1.. {
        let id = MessageId {
            publisher,
            queue,
            number,
        };
        let mut message = compose(&world, id);
        // SQS counts delays in seconds, and has none for single messages of a FIFO queue.
        message.delay = Duration::from_secs(if fifo { 0 } else { message.delay.as_secs() });
        for attempt in 0..ATTEMPTS_MAX {
            pause(&world, 10..150).await;
            if world.phase() > Phase::Load {
                return;
            }
            world.with(|state| state.counts.retries += u64::from(attempt > 0));
            if send_once(&world, message).await || world.random_in(0..2) == 0 {
                break;
            }
        }
    }
}

async fn send_once(world: &World, message: Message) -> bool {
    let (id, at) = (message.id, world.any_node());
    let mut members = json!({
        "MessageBody": message.body(),
        "MessageDeduplicationId": id.to_string(),
        "DelaySeconds": message.delay.as_secs(),
    });
    if message.group > 0 {
        members["MessageGroupId"] = json!(message.group.to_string());
    }
    world.published(at, message);
    let sent = call(world, (at, id.queue), "SendMessage", members).await;
    if sent.is_some() {
        world.confirmed(at, id);
    } else {
        world.note(&format!("abandon {id}"));
        world.with(|state| {
            state.counts.abandoned += 1;
            state.history.abandoned(id, state.now);
        });
    }
    sent.is_some()
}

/// Receives and deletes messages.
pub async fn receive(world: World, queue: usize) {
    if world.plan.queues[queue].pace == Pace::Idle {
        wait_for_phase(&world, Phase::Draining).await;
    }
    let consumer = world.client();
    while world.phase() < Phase::Restoring {
        let members = json!({
            "MaxNumberOfMessages": world.random_in(1..6),
            "VisibilityTimeout": 3,
            "WaitTimeSeconds": world.random_in(0..2),
            "AttributeNames": ["ApproximateReceiveCount"],
        });
        let received = call(&world, (world.any_node(), queue), "ReceiveMessage", members).await;
        let received = received.unwrap_or_default();
        // The receive count ignores deliveries to AMQP consumers and rewinds, so it often cannot show that a delivery is the first.
        let counts_all = world.plan.queues[queue].sqs_only && world.phase() == Phase::Load;
        let mut entries = Vec::new();
        for message in received["Messages"].as_array().into_iter().flatten() {
            let body = message["Body"].as_str().unwrap_or_default();
            let Some(id) = world.identify(body.as_bytes()) else {
                continue;
            };
            let is_first = message["Attributes"]["ApproximateReceiveCount"] == "1";
            world.delivered(&Delivery {
                consumer,
                queue,
                id,
                redelivered: !is_first || Exemption::SkipSqsReceiveCount.applies_if(!counts_all),
                held: false,
            });
            world.consumed(id, world.now());
            let entry = entries.len().to_string();
            entries.push(json!({"Id": entry, "ReceiptHandle": message["ReceiptHandle"]}));
        }
        if !entries.is_empty() {
            let members = json!({"Entries": entries});
            call(
                &world,
                (world.any_node(), queue),
                "DeleteMessageBatch",
                members,
            )
            .await;
        }
        pause(&world, 50..400).await;
    }
}
