//! Lets an operator inspect and delete sessions, subscriptions and retained messages. The caller checks the operator's access.

use std::sync::Arc;

use futures_util::future::try_join_all;

use leveret_base::{BrokerError, ErrorCode, Millis};
use leveret_topology::{
    Bind, Destination, MqttCommand, MqttMessage, MqttSessionChange, MqttSessionKey, MqttWill,
    Principal, TopologyCommand,
};

use crate::MqttServer;
use crate::message::{NativeSection, qos_of};
use crate::subscription::MqttSubscription;

/// A session, whether or not its client is connected.
pub struct SessionView {
    /// The name of the node that its client is connected to.
    pub node: Option<String>,
    /// The Session Expiry Interval. `None` is for ever.
    pub expiry: Option<Millis>,
    /// The time at which it ends, unless its client is connected.
    pub expires_at: Option<Millis>,
    /// The will that is neither published nor discarded.
    pub will: Option<Box<MqttWill>>,
    /// Its subscriptions.
    pub subscriptions: Vec<SubscriptionView>,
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
    /// The message.
    pub message: MqttMessage,
    /// The QoS with which it was published.
    pub qos: u8,
    /// The end of its Message Expiry Interval.
    pub expires_at: Option<Millis>,
}

impl MqttServer {
    /// Returns the client IDs of a vhost's sessions.
    #[must_use]
    pub fn client_ids(&self, vhost: &str) -> Vec<String> {
        self.broker.topology().read(|topology| {
            topology
                .mqtt()
                .client_ids(vhost)
                .map(str::to_owned)
                .collect()
        })
    }

    /// Returns a session.
    #[must_use]
    pub fn session(&self, key: &MqttSessionKey) -> Option<SessionView> {
        self.broker.topology().read(|topology| {
            let record = topology.mqtt().session(key)?;
            let node = record
                .owner
                .and_then(|(_, pipe)| topology.members().node(pipe.node));
            let view = |subscription: MqttSubscription| SubscriptionView {
                queue: subscription.queue().name(&key.1),
                qos: subscription.options.qos,
                filter: subscription.name.into(),
            };
            Some(SessionView {
                node: node.map(|node| node.name.clone()),
                expiry: record.expiry,
                expires_at: record.ends_at().filter(|_| record.owner.is_none()),
                will: record.will.clone(),
                subscriptions: MqttSubscription::all_of(topology, key, &self.settings)
                    .into_iter()
                    .map(view)
                    .collect(),
            })
        })
    }

    /// Ends a session, as a client does that connects with Clean Start and leaves at once.
    ///
    /// # Errors
    /// The vhost no longer exists, or the node is stopping.
    pub async fn delete_session(
        &self,
        user: &Principal,
        key: &MqttSessionKey,
    ) -> Result<(), BrokerError> {
        let cluster = &self.broker.cluster;
        let (session, expiry) = (cluster.registry().new_session_id(), Some(Millis(0)));
        let changes = [
            MqttSessionChange::Connect {
                node: cluster.pipe(),
                clean_start: true,
                expiry,
                will: None,
            },
            MqttSessionChange::Disconnect {
                expiry,
                discards_will: true,
                flows: None,
            },
        ];
        let [take, leave] = changes.map(|change| {
            TopologyCommand::Mqtt(MqttCommand::Session(key.clone(), session, change))
        });
        // An operator who gives up withdraws the first command. The second is sent in any case, so that the session keeps no owner.
        let (taking, has_ended) = tokio::sync::oneshot::channel::<()>();
        let (broker, leaver) = (Arc::clone(&self.broker), user.clone());
        let left = self
            .broker
            .supervisor
            .spawn_cancellable("end MQTT session", async move {
                _ = has_ended.await;
                // This fails if the client has already connected again.
                drop(broker.change_session_state(&leaver, &leave).await);
            });
        self.broker.change_session_state(user, &take).await?;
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

    /// Returns the topics of a vhost's retained messages.
    #[must_use]
    pub fn retained_topics(&self, vhost: &str) -> Vec<String> {
        self.broker.topology().read(|topology| {
            let messages = topology.mqtt().retained_from(vhost, "");
            messages.map(|(message, _)| message.topic.clone()).collect()
        })
    }

    /// Returns a topic's retained message.
    #[must_use]
    pub fn retained(&self, vhost: &str, topic: &str) -> Option<RetainedView> {
        self.broker.topology().read(|topology| {
            let (message, expires_at) = topology.mqtt().retained_from(vhost, topic).next()?;
            (message.topic == topic).then(|| RetainedView {
                message: message.clone(),
                qos: qos_of(&message.properties, &NativeSection::of(&message.properties)),
                expires_at,
            })
        })
    }

    /// Deletes a retained message, and sends nothing to the topic's subscribers.
    ///
    /// # Errors
    /// The vhost no longer exists, or the node is stopping.
    pub async fn delete_retained(
        &self,
        user: &Principal,
        vhost: &str,
        topic: &str,
    ) -> Result<(), BrokerError> {
        let empty = MqttMessage {
            topic: topic.to_owned(),
            ..MqttMessage::default()
        };
        let command = MqttCommand::Retain(vhost.to_owned(), empty, self.settings.retained_limits);
        self.broker
            .change_session_state(user, &TopologyCommand::Mqtt(command))
            .await
    }
}
