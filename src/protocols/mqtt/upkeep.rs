//! The background work for MQTT sessions. Every node runs it, because the topology's leader need not have an MQTT listener.
//!
//! Each node closes its connections that have lost their session. The leader also ends expired sessions and publishes the wills that are
//! due. A will is forgotten after its queues have confirmed it, so a leader that fails in between causes a duplicate.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use leveret_amqp::RawProperties;
use leveret_amqp::value::as_text;
use leveret_base::{Clock, ErrorCode, SessionId, SystemClock};
use leveret_core::{Client, DirectClient, MessageOrigin, Publication, PublishFailure};
use leveret_topology::{MqttCommand, MqttWill, Principal, TopologyCommand};

use crate::MqttServer;
use crate::session::TAKEN_OVER;

const NODE_WAS_UNREACHABLE: &str =
    "the cluster could not reach this node, and has ended its connections; connect again";

const WILLS_PER_ROUND_MAX: usize = 256;
/// The interval at which a node checks whether it has become the leader, while there is work that only the leader does.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

impl MqttServer {
    /// Runs for as long as the node does.
    pub async fn maintain_sessions(self: Arc<Self>) {
        tokio::join!(self.close_displaced_connections(), self.handle_deadlines());
    }

    async fn close_displaced_connections(&self) {
        let (topology, mut seen) = (self.broker.topology(), 0);
        let mut progress = topology.mqtt_progress();
        loop {
            let (count, displaced) =
                topology.read(|topology| topology.mqtt().displaced_since(seen));
            seen = count;
            let is_listed = displaced.is_some();
            let candidates: Vec<SessionId> =
                displaced.unwrap_or_else(|| self.owners.lock().iter().copied().collect());
            for client in candidates
                .into_iter()
                .filter_map(|session| self.broker.clients.get(session))
            {
                match self.owner_of_session(&client) {
                    Some(owner) if owner == client.session && !is_listed => {}
                    None if *topology.closings().borrow() > 0 => client.close(NODE_WAS_UNREACHABLE),
                    _ => client.close(TAKEN_OVER),
                }
            }
            if progress.changed().await.is_err() {
                return;
            }
        }
    }

    fn owner_of_session(&self, client: &Client) -> Option<SessionId> {
        let properties = client.properties();
        let client_id = properties
            .inner()
            .get("client_id")
            .and_then(as_text)
            .unwrap_or_default();
        self.broker.topology().read(|topology| {
            let key = (client.vhost.to_string(), client_id.to_owned());
            Some(topology.mqtt().session(&key)?.owner?.0)
        })
    }

    async fn handle_deadlines(&self) {
        let topology = self.broker.topology();
        let mut progress = topology.mqtt_progress();
        loop {
            progress.mark_unchanged();
            let (deadline, has_wills) = topology.read(|topology| {
                (
                    topology.mqtt().next_deadline(),
                    topology.mqtt().due_wills().next().is_some(),
                )
            });
            let mut wait = deadline.map(|at| Duration::from_millis(at.since(SystemClock.now()).0));
            let is_due = wait.is_some_and(|wait| wait.is_zero());
            if (is_due || has_wills) && !self.broker.leads_topology() {
                wait = Some(LEADER_CHECK_INTERVAL);
            } else if is_due || has_wills {
                if is_due {
                    self.submit(MqttCommand::Expire).await;
                }
                wait = Some(if self.publish_due_wills().await {
                    RETRY_DELAY
                } else {
                    LEADER_CHECK_INTERVAL
                });
            }
            tokio::select! {
                changed = progress.changed() => if changed.is_err() { return },
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
            }
        }
    }

    /// Returns whether the command was decided in time. If not, the state still shows the work, so it is tried again.
    async fn submit(&self, command: MqttCommand) -> bool {
        timeout(
            COMMAND_TIMEOUT,
            self.broker
                .change_session_state(&Principal::operator(), &TopologyCommand::Mqtt(command)),
        )
        .await
        .is_ok()
    }

    /// Returns whether none of them has to be tried again.
    async fn publish_due_wills(&self) -> bool {
        let wills: Vec<_> = self.broker.topology().read(|topology| {
            topology
                .mqtt()
                .due_wills()
                .take(WILLS_PER_ROUND_MAX)
                .map(|(number, vhost, will)| (number, vhost.to_owned(), will.clone()))
                .collect()
        });
        let results = join_all(
            wills
                .iter()
                .map(|(_, vhost, will)| self.publish_will(vhost, will)),
        )
        .await;
        let done: Vec<u64> = wills
            .iter()
            .zip(results)
            .filter(|(_, is_done)| *is_done)
            .map(|((number, ..), _)| *number)
            .collect();
        let is_complete = done.len() == wills.len();
        (done.is_empty() || self.submit(MqttCommand::WillsPublished(done)).await) && is_complete
    }

    /// Returns whether the will is published, or can never be.
    async fn publish_will(&self, vhost: &str, will: &MqttWill) -> bool {
        if will.retain
            && self.settings.retains
            && !self
                .submit(MqttCommand::Retain(
                    vhost.to_owned(),
                    will.message.clone(),
                    self.settings.retained_limits,
                ))
                .await
        {
            return false;
        }
        let message = Publication {
            exchange: will.exchange.clone().into(),
            routing_key: will.routing_key.clone().into(),
            properties: RawProperties(will.message.properties.clone()),
            body: will.message.body.clone(),
        };
        let failure = DirectClient::operator(&self.broker, vhost)
            .publish_one(MessageOrigin::Broker, message, COMMAND_TIMEOUT)
            .await
            .err();
        if let Some(failure) = &failure {
            tracing::warn!(
                vhost,
                topic = will.message.topic,
                ?failure,
                "a queue did not confirm the will of an MQTT client"
            );
        }
        match failure {
            Some(PublishFailure::Timeout(_)) => false,
            Some(PublishFailure::Error(error)) => !matches!(
                error.code,
                ErrorCode::ResourceError | ErrorCode::ConnectionForced
            ),
            Some(PublishFailure::Nack) | None => true,
        }
    }
}
