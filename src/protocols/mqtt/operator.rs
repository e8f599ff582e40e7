//! Lets an operator inspect and delete sessions, subscriptions and retained messages. The caller checks the operator's access.

use std::sync::Arc;

use futures_util::future::try_join_all;

use leveret_base::{BrokerError, ErrorCode, Millis, Timestamp};
use leveret_core::mqtt::{MqttDisconnect, MqttMessage, MqttSessionRecord, MqttWill};
use leveret_topology::{Bind, Destination, MqttSessionKey, Principal, TopologyCommand};

use crate::MqttServer;
use crate::message::{NativeSection, qos_of};
use crate::store::{SessionOwner, SessionTerms, with_store_timeout};
use crate::subscription::MqttSubscription;

/// A session, whether or not its client is connected.
pub struct SessionView {
    /// Its vhost and client ID.
    pub key: MqttSessionKey,
    /// The name of the node that its client is connected to.
    pub node: Option<String>,
    /// The Session Expiry Interval. `None` is for ever.
    pub expiry: Option<Millis>,
    /// The time at which it ends, unless its client is connected.
    pub expires_at: Option<Timestamp>,
    /// The will that is neither published nor discarded.
    pub will: Option<Box<MqttWill>>,
}

/// One subscription of a session.
pub struct SubscriptionView {
    /// The topic filter, with any `$share/GROUP/`.
    pub filter: String,
    /// The maximum QoS.
    pub qos: u8,
    /// The queue that holds its messages.
    pub queue: String,
}

/// A retained message.
pub struct RetainedView {
    /// Its topic.
    pub topic: Arc<str>,
    /// The size of its payload.
    pub body_bytes: u32,
    /// The QoS with which it was published.
    pub qos: u8,
    /// The end of its Message Expiry Interval.
    pub expires_at: Option<Timestamp>,
}

impl RetainedView {
    pub(crate) fn of(message: &MqttMessage, expires_at: Option<Timestamp>) -> Self {
        Self {
            topic: message.topic.as_str().into(),
            body_bytes: message.body.len() as u32,
            qos: qos_of(&message.properties, &NativeSection::of(&message.properties)),
            expires_at,
        }
    }
}

impl MqttServer {
    fn session_view(&self, key: MqttSessionKey, record: MqttSessionRecord) -> SessionView {
        SessionView {
            key,
            node: self.broker.topology().read(|topology| {
                Some(
                    topology
                        .members()
                        .node(record.owner?.1.pipe.node)?
                        .name
                        .clone(),
                )
            }),
            expiry: record.expiry,
            expires_at: record.ends_at().filter(|_| record.owner.is_none()),
            will: record.will,
        }
    }

    /// Returns a vhost's sessions.
    ///
    /// # Errors
    /// No replica of a shard has responded.
    pub async fn sessions(&self, vhost: &str) -> Result<Vec<SessionView>, BrokerError> {
        let all = self.stored_sessions(vhost).await?.into_iter();
        Ok(all
            .map(|(client_id, record)| self.session_view((vhost.to_owned(), client_id), record))
            .collect())
    }

    /// Returns a session.
    ///
    /// # Errors
    /// Its shard is unavailable.
    pub async fn session(&self, key: &MqttSessionKey) -> Result<Option<SessionView>, BrokerError> {
        Ok(with_store_timeout(self.stored_session(key))
            .await?
            .map(|record| self.session_view(key.clone(), record)))
    }

    /// Returns a session's subscriptions.
    #[must_use]
    pub fn subscriptions(&self, key: &MqttSessionKey) -> Vec<SubscriptionView> {
        let view = |subscription: MqttSubscription| SubscriptionView {
            queue: subscription.queue().name(&key.1),
            qos: subscription.options.qos,
            filter: subscription.name.into(),
        };
        let all = self
            .broker
            .topology()
            .read(|topology| MqttSubscription::all_of(topology, key, &self.settings));
        all.into_iter().map(view).collect()
    }

    /// Ends a session, as a client does that connects with Clean Start and leaves at once.
    ///
    /// # Errors
    /// The vhost no longer exists, or the node is stopping.
    pub async fn delete_session(
        self: &Arc<Self>,
        user: &Principal,
        key: &MqttSessionKey,
    ) -> Result<(), BrokerError> {
        let owner = SessionOwner {
            server: Arc::clone(self),
            user: user.clone(),
            key: key.clone(),
            session: self.broker.new_session_id(),
        };
        let expiry = Some(Millis(0));
        // An operator who gives up withdraws the first command. The second is sent in any case, so that the session keeps no owner.
        let (taking, has_ended) = tokio::sync::oneshot::channel::<()>();
        let leaver = owner.clone();
        let left = self
            .broker
            .supervisor
            .spawn_cancellable("end MQTT session", async move {
                _ = has_ended.await;
                leaver
                    .give_up(MqttDisconnect {
                        expiry,
                        discards_will: true,
                        flows: None,
                        queues: None,
                    })
                    .await;
            });
        with_store_timeout(owner.take(
            SessionTerms {
                clean_start: true,
                expiry,
                will: None,
            },
            |_| Ok(()),
        ))
        .await?;
        drop(taking);
        drop(left.await);
        Ok(())
    }

    /// Deletes a subscription, and returns whether it existed. MQTT cannot tell the client.
    ///
    /// # Errors
    /// The subscription is shared, or the node is stopping.
    pub async fn delete_subscription(
        &self,
        user: &Principal,
        key: &MqttSessionKey,
        filter: &str,
    ) -> Result<bool, BrokerError> {
        let topology = self.broker.topology();
        let mut found =
            topology.read(|topology| MqttSubscription::all_of(topology, key, &self.settings));
        found.retain(|subscription| *subscription.name == *filter);
        let unbinds = found.iter().map(|subscription| async move {
            let Some(arguments) = subscription.stored_arguments.clone() else {
                let text =
                    "only its client can leave a shared subscription; delete the session instead";
                return Err(BrokerError::new(ErrorCode::PreconditionFailed, text));
            };
            let queue = subscription.queue().name(&key.1);
            let owner = topology.read(|topology| topology.queue(&key.0, &queue)?.exclusive);
            let unbind = TopologyCommand::Unbind(Bind {
                vhost: key.0.clone(),
                source: self.settings.exchange_name(),
                destination: Destination::Queue(queue),
                routing_key: self.settings.mapping.key(filter),
                arguments: *arguments,
                session: owner.unwrap_or_default(),
            });
            self.broker.change_session_state(user, &unbind).await
        });
        Ok(!try_join_all(unbinds).await?.is_empty())
    }

    /// Returns a topic's retained message.
    ///
    /// # Errors
    /// Its shard is unavailable.
    pub async fn retained(
        &self,
        vhost: &str,
        topic: &str,
    ) -> Result<Option<(RetainedView, MqttMessage)>, BrokerError> {
        let mut pages =
            with_store_timeout(self.read_retained(vhost, &[(topic.to_owned(), topic.to_owned())]))
                .await?;
        let found = pages
            .pop()
            .and_then(|mut page| page.messages.pop())
            .filter(|(message, _)| message.topic == topic);
        Ok(found.map(|(message, expires_at)| (RetainedView::of(&message, expires_at), message)))
    }

    /// Deletes a retained message, and sends nothing to the topic's subscribers.
    ///
    /// # Errors
    /// The vhost no longer exists, or the node is stopping.
    pub async fn delete_retained(&self, vhost: &str, topic: &str) -> Result<(), BrokerError> {
        let empty = MqttMessage {
            topic: topic.to_owned(),
            ..MqttMessage::default()
        };
        with_store_timeout(self.retain(vhost, &[empty]))
            .await
            .map(drop)
    }
}
