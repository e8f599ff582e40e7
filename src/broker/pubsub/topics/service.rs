//! Creates, finds, updates and deletes topics for a user, and publishes to them.
//!
//! A topic uses the permissions of its exchange: configure to create, update or delete it, write to publish, and any permission to view it.

use std::sync::Arc;

use bytes::Bytes;

use super::record::{SUBSCRIPTIONS, TOPICS, Topic, TopicRouting};
use super::{TopicError, Topics, wiring};
use crate::persistent_properties;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, Clock, WallClock};
use leveret_core::{
    Broker, DirectClient, LONG_CONFIRM_TIMEOUT, MessageOrigin, Principal, Publication,
    PublishFailure,
};
use leveret_queue::set::OriginalPublish;
use leveret_topology::{Permission, Resource, SettingsCommand, Topology, TopologyCommand};

/// A message for a topic.
#[derive(Clone, Debug, Default)]
pub struct TopicMessage {
    /// The message ID, which subscribers receive.
    pub id: String,
    /// The routing key, for topics that route by key.
    pub routing_key: String,
    /// Its headers.
    pub headers: FieldTable,
    /// Its body.
    pub body: Bytes,
}

/// Operations on topics and subscriptions, for one user in one vhost.
pub struct TopicService {
    pub(super) topics: Arc<Topics>,
    pub(super) user: Principal,
    pub(super) vhost: String,
}

impl TopicService {
    pub(super) fn node(&self) -> &Arc<Broker> {
        &self.topics.node
    }

    pub(super) fn direct(&self) -> DirectClient {
        DirectClient::new(self.node(), &self.user, &self.vhost)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        self.node().topology().read(read)
    }

    pub(super) fn check_permission(
        &self,
        topic: &str,
        permission: Permission,
    ) -> Result<(), BrokerError> {
        let exchange = Resource::Exchange(topic);
        self.read(|topology| {
            topology
                .access(&self.user)
                .check_permission(&self.vhost, exchange, permission)
        })
    }

    pub(super) async fn put_parameter(
        &self,
        component: &str,
        name: String,
        value: AMQPValue,
    ) -> Result<(), BrokerError> {
        let put_parameter = SettingsCommand::PutParameter {
            component: component.to_owned(),
            vhost: self.vhost.clone(),
            name,
            value,
        };
        self.change_settings(put_parameter).await
    }

    pub(super) async fn delete_parameter(
        &self,
        component: &str,
        name: String,
    ) -> Result<(), BrokerError> {
        let delete = SettingsCommand::DeleteParameter {
            component: component.to_owned(),
            vhost: self.vhost.clone(),
            name,
        };
        self.change_settings(delete).await
    }

    async fn change_settings(&self, command: SettingsCommand) -> Result<(), BrokerError> {
        let command = TopologyCommand::Settings(command);
        self.direct().change_topology(command).await.map(drop)
    }

    /// Creates a topic. The caller sets its name, routing, region, size limit, attributes and tags, and the rest is filled in.
    ///
    /// # Errors
    /// [`TopicError::TopicExists`], or a broker error if a different exchange has the name or the user lacks permission.
    pub async fn create(&self, mut topic: Topic) -> Result<Topic, TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, &topic.name).await;
        self.check_permission(&topic.name, Permission::Configure)?;
        match self.topic(&topic.name) {
            Ok(existing) => return Err(TopicError::TopicExists(Box::new(existing))),
            Err(TopicError::NoTopic) => {}
            Err(error) => return Err(error),
        }
        self.user.name().clone_into(&mut topic.owner);
        topic.created = WallClock.now();
        topic.modified = topic.created;
        wiring::declare_exchange(&self.direct(), &topic).await?;
        self.put_parameter(TOPICS, topic.name.clone(), topic.value())
            .await?;
        Ok(topic)
    }

    /// Returns a topic.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403 if the user has no permission on it.
    pub fn topic(&self, name: &str) -> Result<Topic, TopicError> {
        let exchange = Resource::Exchange(name);
        let found = self.read(|topology| {
            topology
                .access(&self.user)
                .check_any_permission(&self.vhost, exchange)?;
            Ok::<_, BrokerError>(Topic::find(topology, &self.vhost, name))
        })?;
        found.ok_or(TopicError::NoTopic)
    }

    /// Returns the topics on which the user has any permission, ordered by name.
    #[must_use]
    pub fn topics(&self) -> Vec<Topic> {
        self.read(|topology| {
            let all = topology
                .parameter_table()
                .parameters_with_prefix(TOPICS, &self.vhost, "");
            let visible = all.filter(|(name, _)| {
                let exchange = Resource::Exchange(name);
                topology
                    .access(&self.user)
                    .check_any_permission(&self.vhost, exchange)
                    .is_ok()
            });
            visible
                .filter_map(|(name, value)| Topic::read(name, value).ok())
                .collect()
        })
    }

    /// Updates a topic. Its name and routing cannot change.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403.
    pub async fn update_topic(
        &self,
        name: &str,
        change: impl FnOnce(&mut Topic) + Send,
    ) -> Result<Topic, TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, name).await;
        self.check_permission(name, Permission::Configure)?;
        let existing = self.topic(name)?;
        let mut topic = existing.clone();
        change(&mut topic);
        topic.name = existing.name;
        topic.routing = existing.routing;
        topic.modified = WallClock.now();
        self.put_parameter(TOPICS, name.to_owned(), topic.value())
            .await?;
        Ok(topic)
    }

    /// Deletes a topic, and its subscriptions if `delete_subscriptions` is set.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; [`TopicError::HasSubscriptions`] if it has any and `delete_subscriptions` is false; 403.
    pub async fn delete_topic(
        &self,
        name: &str,
        delete_subscriptions: bool,
    ) -> Result<(), TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, name).await;
        self.check_permission(name, Permission::Configure)?;
        self.node().sync_topology().await?;
        self.topic(name)?;
        let all = self.all_subscriptions(name);
        if !delete_subscriptions && all.iter().any(|one| !one.unsubscribed) {
            return Err(TopicError::HasSubscriptions);
        }
        for subscription in &all {
            self.delete_parameter(SUBSCRIPTIONS, subscription.key())
                .await?;
        }
        self.delete_parameter(TOPICS, name.to_owned()).await?;
        for subscription in &all {
            wiring::delete_resources(self.node(), &self.vhost, subscription).await?;
        }
        let direct = self.direct();
        Ok(direct.delete_exchange(name.to_owned(), false).await?)
    }

    /// Publishes messages together and waits for their confirms. Returns for each, in order, whether it was routed. `on_duplicate` is
    /// called for each duplicate on a FIFO topic, with the identity of the original.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403; 506 during an alarm or when an outbox stays full.
    pub async fn publish(
        &self,
        topic: &str,
        messages: Vec<TopicMessage>,
        on_duplicate: impl FnMut(usize, OriginalPublish) + Send,
    ) -> Result<Vec<Result<bool, PublishFailure>>, TopicError> {
        let topic = self.topic(topic)?;
        self.topics
            .bind_endpoint_queues(&self.vhost, &topic.name)
            .await?;
        let exchange = Bytes::from(topic.name);
        let publications = messages.into_iter().map(|message| {
            let key = match topic.routing {
                TopicRouting::Keys => message.routing_key,
                TopicRouting::Tags => String::new(),
            };
            Publication {
                exchange: exchange.clone(),
                routing_key: key.into(),
                properties: persistent_properties(message.headers, message.id),
                body: message.body,
            }
        });
        let publications: Vec<Publication> = publications.collect();
        let direct = self.direct();
        let sending = direct
            .send(MessageOrigin::Client, &publications, LONG_CONFIRM_TIMEOUT)
            .await?;
        drop(publications);
        Ok(sending.confirmed(on_duplicate).await)
    }
}
