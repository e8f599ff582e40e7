//! Clients that abandon their requests on a node without a quorum.
//!
//! One node is cut off. Clients send it purges, destructive gets and publishes, each for its own queue, and close their connections. When
//! the cluster has declared the node lost, other nodes confirm new messages for those queues. Then the node returns. The new messages must
//! all arrive, and no abandoned message may follow them.

use std::net::TcpStream;
use std::time::Duration;

use compat_tests::cluster::AMQP_PORT;
use compat_tests::journal::Properties;
use lapin::options::BasicGetOptions;
use serde_json::json;
use tokio::time::sleep;

use super::amqp::Client;
use super::load::with_client_timeout;
use super::queues::Queue;
use super::sqs::Request;
use super::{DISCONNECTED_TIMEOUT, HEARTBEAT_MS, Result, Run, ensure, retry};
use crate::common::raw::RawClient;

/// The time after which a node that is cut off has stopped trying its old leaders.
const ELECTION_TIME: Duration = Duration::from_millis(10 * HEARTBEAT_MS);
/// The clients wait this long for a reply.
const CLIENT_WAIT: Duration = Duration::from_secs(1);
const LATER_MESSAGES: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Abandoned {
    AmqpPurge,
    AmqpGet,
    AmqpPublish,
    ApiPurge,
    ApiGet,
    SqsPurge,
    SqsSend,
}

const ALL: [Abandoned; 7] = [
    Abandoned::AmqpPurge,
    Abandoned::AmqpGet,
    Abandoned::AmqpPublish,
    Abandoned::ApiPurge,
    Abandoned::ApiGet,
    Abandoned::SqsPurge,
    Abandoned::SqsSend,
];

impl Run {
    pub(super) async fn abandon(&mut self) -> Result<String> {
        self.await_replicated().await?;
        let node = self.any_node();
        let other = (node + 1) % self.cluster.len();
        let queues = ALL.map(|request| self.temporary_queue(&format!("{request:?}"), &[]));
        self.declare(&queues).await?;
        for queue in &queues {
            self.publish(other, queue, 1).await?;
        }
        let host = self.cluster.host(node);
        let holder = retry(async || hold_all(&host, &queues).await).await?;
        let connect = || TcpStream::connect((host.as_str(), AMQP_PORT));
        let amqp = [connect()?, connect()?, connect()?]
            .map(|socket| RawClient::from_socket(socket, false));

        self.cluster.net().isolate(node);
        let sent = self.abandon_then_publish(node, other, &queues, amqp).await;
        self.cluster.net().heal();
        sent?;
        drop(holder);
        for queue in &queues {
            // This publishes through the node, so it follows every command that the node still had for the queue's broker set.
            self.consume_all(node, queue).await?;
            self.delete_temporary(other, queue).await?;
        }
        Ok(format!("on node {node}"))
    }

    /// Abandons the requests on `node`, and publishes through `other` once they must have expired.
    async fn abandon_then_publish(
        &self,
        node: usize,
        other: usize,
        queues: &[Queue],
        mut amqp: [RawClient; 3],
    ) -> Result<()> {
        let (clients, journal, host) = (&*self.clients, self.journal(), self.cluster.host(node));
        sleep(ELECTION_TIME).await;
        let (mut sockets, mut removals, mut sends) = (Vec::new(), Vec::new(), Vec::new());
        for (request, queue) in ALL.into_iter().zip(queues) {
            let (name, path) = (&queue.name, format!("/queues/%2F/{}", queue.name));
            let mut message = || {
                let id = journal.send(queue.id, Properties::default());
                sends.push(id);
                id
            };
            if !matches!(request, Abandoned::AmqpPublish | Abandoned::SqsSend) {
                removals.push(journal.begin_removal(queue.id));
            }
            let mut http = None;
            match request {
                Abandoned::AmqpPurge => amqp[0].purge(name),
                Abandoned::AmqpGet => amqp[1].get_without_ack(name),
                Abandoned::AmqpPublish => amqp[2].publish(name, message().body().as_bytes()),
                Abandoned::ApiPurge => {
                    let path = format!("{path}/contents");
                    http = Some(Request::api(&host, "DELETE", &path, None));
                }
                Abandoned::ApiGet => {
                    let body =
                        json!({"ackmode": "ack_requeue_false", "count": 100, "encoding": "auto"});
                    http = Some(Request::api(
                        &host,
                        "POST",
                        &format!("{path}/get"),
                        Some(body),
                    ));
                }
                Abandoned::SqsPurge => {
                    http = Some(Request::sqs(clients, &host, queue, "PurgeQueue", &[]));
                }
                Abandoned::SqsSend => {
                    http = Some(Request::send_message(clients, &host, queue, message()));
                }
            }
            if let Some(request) = http {
                sockets.push(retry(async || request.start().await).await?);
            }
        }
        sleep(CLIENT_WAIT).await;
        drop((sockets, amqp));
        // The time counts from a moment when the node has run, and so has had the chance to see that its clients are gone.
        retry(async || Ok(self.cluster.sets(node).ok_or("the node has no metrics")?)).await?;
        sleep(DISCONNECTED_TIMEOUT).await;
        // A broker set has declared the node lost once it has requeued the message that the node held.
        for queue in queues {
            retry(async || {
                let client = Client::connect(&self.cluster.host(other)).await?;
                let ready = client.inspect(&queue.name).await?.message_count();
                ensure(ready > 0, || {
                    format!(
                        "node {node} is cut off and keeps its lease in {}",
                        queue.name
                    )
                })
            })
            .await?;
        }
        removals.into_iter().for_each(|id| journal.end_removal(id));
        sends.into_iter().for_each(|id| journal.send_expired(id));
        sleep(Duration::from_millis(2)).await;
        for queue in queues {
            self.publish(other, queue, LATER_MESSAGES).await?;
        }
        Ok(())
    }
}

/// A client that holds every message of the queues, unacknowledged.
async fn hold_all(host: &str, queues: &[Queue]) -> Result<Client> {
    let client = Client::connect(host).await?;
    for queue in queues {
        let options = BasicGetOptions::default();
        let get = || {
            client
                .channel
                .basic_get(queue.name.as_str().into(), options)
        };
        with_client_timeout(get())
            .await?
            .ok_or("the queue is empty")?;
        while with_client_timeout(get()).await?.is_some() {}
    }
    Ok(client)
}
