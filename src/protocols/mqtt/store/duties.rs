//! Performs one duty of a shard's leader.
//!
//! A former leader may still be at work when the client has connected again. A step that could harm that client therefore reads a version
//! of its target, then checks that the duty is still pending, and then changes only that version.

use std::time::Duration;

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, Digest, ErrorCode, QueueId};
use leveret_core::mqtt::{MqttAction, MqttDuty, MqttDutyId, MqttWill, RetainedWriter};
use leveret_core::{DirectClient, Publication, PublishFailure, Reply};
use leveret_topology::{MqttCommand, Principal};

use crate::flows::sequence_of;
use crate::session::TAKEN_OVER;
use crate::{MqttServer, session_expiry};

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// The client's own last message may overtake one attempt. After that, other clients are writing, and would replace the will anyway.
const RETAIN_ATTEMPTS: usize = 3;
const SESSIONS_PER_ADOPTION: usize = 1024;

fn unfinished() -> BrokerError {
    BrokerError::new(ErrorCode::InternalError, "a duty must be repeated")
}

impl MqttServer {
    pub(super) async fn perform_duty(
        &self,
        shard: QueueId,
        id: &MqttDutyId,
        duty: MqttDuty,
    ) -> Result<(), BrokerError> {
        let vhost = self
            .broker
            .topology()
            .read(|topology| Some(topology.queue_by_id(shard)?.vhost.to_string()))
            .ok_or_else(unfinished)?;
        match duty {
            MqttDuty::CloseOwner(owner, node) => {
                if !(self.has_failed(node)
                    || self
                        .broker
                        .close_displaced_client(node.pipe.node, owner, TAKEN_OVER)
                        .await)
                {
                    return Err(unfinished());
                }
            }
            MqttDuty::EndSession => self.delete_definitions(vhost, shard, id).await?,
            MqttDuty::PublishWill(will) => {
                if will.retain && self.settings.retains {
                    self.retain_will(&vhost, shard, id, &will).await?;
                }
                self.route_will(&vhost, &will, id).await?;
            }
        }
        self.change_shard(shard, MqttAction::FinishDuty(id.clone()))
            .await
            .map(drop)
    }

    /// Gives a session to the queues that a recovery has left without one, so that they expire.
    pub(super) async fn adopt_sessions(
        &self,
        shard: QueueId,
        lost_nodes: u64,
    ) -> Result<(), BrokerError> {
        let client_ids = self
            .broker
            .authorized_change(&Principal::operator(), |topology| {
                Ok(topology.mqtt_client_ids(shard))
            })
            .await?;
        let expiry = session_expiry(self.settings.session_expiry_max_s);
        for some in Vec::from_iter(client_ids)
            .chunks(SESSIONS_PER_ADOPTION)
            .filter(|_| lost_nodes > 0)
        {
            self.change_shard(shard, MqttAction::Adopt(some.to_vec(), expiry))
                .await?;
        }
        self.change_shard(shard, MqttAction::FinishAdoption(lost_nodes))
            .await
            .map(drop)
    }

    async fn is_pending(&self, shard: QueueId, id: &MqttDutyId) -> Result<bool, BrokerError> {
        Ok(self
            .change_shard(shard, MqttAction::CheckDuty(id.clone()))
            .await?
            == Reply::Done)
    }

    async fn delete_definitions(
        &self,
        vhost: String,
        shard: QueueId,
        id: &MqttDutyId,
    ) -> Result<(), BrokerError> {
        let (key, operator) = ((vhost, id.client_id.clone()), Principal::operator());
        let before = self
            .broker
            .authorized_change(&operator, |topology| {
                Ok(topology
                    .has_mqtt_definitions(&key)
                    .then(|| topology.queue_table().next_id()))
            })
            .await?;
        if let Some(before) = before
            && self.is_pending(shard, id).await?
        {
            self.change_topology(&operator, MqttCommand::EndSession(key, before))
                .await?;
        }
        // The next connection must not find the queues on another node.
        self.broker.await_visible_changes().await;
        Ok(())
    }

    async fn retain_will(
        &self,
        vhost: &str,
        shard: QueueId,
        id: &MqttDutyId,
        will: &MqttWill,
    ) -> Result<(), BrokerError> {
        let (shards, topic) = (self.shards(vhost).await?, &will.message.topic);
        for _ in 0..RETAIN_ATTEMPTS {
            let current = self
                .search_shard(shards.of(topic), vec![(topic.clone(), topic.clone())], 1)
                .await?
                .1
                .pop()
                .unwrap_or_default();
            if !self.is_pending(shard, id).await? {
                return Ok(());
            }
            let writer =
                RetainedWriter::Will(current.found.first().map_or(0, |current| current.version));
            let replies = self
                .retain_in_shards(shards, std::slice::from_ref(&will.message), writer)
                .await?;
            if !matches!(replies[..], [Reply::Late(_)]) {
                break;
            }
        }
        self.change_shard(shard, MqttAction::WillRetained(id.clone()))
            .await
            .map(drop)
    }

    /// Succeeds if the will is published, or can never be. Its queues recognise a repeat.
    pub(super) async fn route_will(
        &self,
        vhost: &str,
        will: &MqttWill,
        id: &MqttDutyId,
    ) -> Result<(), BrokerError> {
        let message = Publication {
            exchange: will.exchange.clone().into(),
            routing_key: will.routing_key.clone().into(),
            properties: RawProperties(will.message.properties.clone()),
            body: will.message.body.clone(),
        };
        let mut serial = Digest::default();
        serial.bytes(id.client_id.as_bytes());
        serial.word(id.number);
        let client = DirectClient::operator(&self.broker, vhost);
        let Err(failure) = client
            .publish_once(message, sequence_of(serial.value()), CONFIRM_TIMEOUT)
            .await
        else {
            return Ok(());
        };
        tracing::warn!(
            vhost,
            topic = will.message.topic,
            ?failure,
            "a queue did not confirm the will of an MQTT client"
        );
        match failure {
            PublishFailure::Timeout(_) => Err(unfinished()),
            PublishFailure::Error(error)
                if matches!(
                    error.code,
                    ErrorCode::ResourceError | ErrorCode::ConnectionForced
                ) =>
            {
                Err(error)
            }
            PublishFailure::Error(_) | PublishFailure::Nack | PublishFailure::Duplicate => Ok(()),
        }
    }
}
