//! Topics as somebody makes, finds, changes and deletes them, and publishes to them.
//!
//! Rights are those on the exchange: configure to make, change and delete; write to publish; any to look.

use std::sync::Arc;

use bytes::Bytes;

use super::record::{Routing, SUBSCRIPTIONS, TOPICS, Topic};
use super::{TopicError, Topics, wiring};
use leveret_amqp::{AMQPValue, FieldTable, PERSISTENT, Properties, ProtocolError};
use leveret_base::{Clock, WallClock};
use leveret_core::{Direct, MessageOrigin, Node, PATIENT_WAIT, Publication, Refused};
use leveret_queue::set::First;
use leveret_topology::{Permission, Resource, SettingsCommand, Topology, TopologyCommand};

/// A message for a topic.
#[derive(Clone, Debug, Default)]
pub struct Post {
    /// Its id, which subscribers are told.
    pub id: String,
    /// For topics that route by keys.
    pub routing_key: String,
    /// Its headers.
    pub headers: FieldTable,
    /// Its body.
    pub body: Bytes,
}

/// Topics for a user in a vhost.
pub struct Desk {
    pub(super) topics: Arc<Topics>,
    pub(super) user: String,
    pub(super) vhost: String,
}

impl Desk {
    pub(super) fn node(&self) -> &Arc<Node> {
        &self.topics.node
    }

    /// The vhost.
    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    pub(super) fn direct(&self) -> Direct {
        Direct::new(self.node(), &self.user, &self.vhost)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        self.node().cluster.topology.read(read)
    }

    pub(super) fn check(&self, topic: &str, permission: Permission) -> Result<(), ProtocolError> {
        let exchange = Resource::Exchange(topic);
        self.read(|topology| {
            topology.check_permission(&self.user, &self.vhost, exchange, permission)
        })
    }

    pub(super) async fn put(
        &self,
        component: &str,
        name: String,
        value: AMQPValue,
    ) -> Result<(), ProtocolError> {
        let put = SettingsCommand::PutParameter {
            component: component.to_owned(),
            vhost: self.vhost.clone(),
            name,
            value,
        };
        let done = self.direct().change(TopologyCommand::Settings(put)).await;
        done.map(drop)
    }

    pub(super) async fn forget(&self, component: &str, name: String) -> Result<(), ProtocolError> {
        let delete = SettingsCommand::DeleteParameter {
            component: component.to_owned(),
            vhost: self.vhost.clone(),
            name,
        };
        let done = self
            .direct()
            .change(TopologyCommand::Settings(delete))
            .await;
        done.map(drop)
    }

    /// Makes a topic: name, routing, size, texts and tags are as given, the rest is filled in.
    ///
    /// # Errors
    /// [`TopicError::TopicExists`], or what the broker refuses: another exchange has the name, or the user may not.
    pub async fn create(&self, mut topic: Topic) -> Result<Topic, TopicError> {
        let _turn = self.topics.turn(&self.vhost, &topic.name).await;
        self.check(&topic.name, Permission::Configure)?;
        match self.topic(&topic.name) {
            Ok(known) => return Err(TopicError::TopicExists(Box::new(known))),
            Err(TopicError::NoTopic) => {}
            Err(error) => return Err(error),
        }
        topic.owner.clone_from(&self.user);
        topic.created = WallClock.now();
        topic.modified = topic.created;
        wiring::declare(&self.direct(), &topic).await?;
        self.put(TOPICS, topic.name.clone(), topic.value()).await?;
        Ok(topic)
    }

    /// A topic.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403 if the user has no right to it.
    pub fn topic(&self, name: &str) -> Result<Topic, TopicError> {
        let exchange = Resource::Exchange(name);
        let found = self.read(|topology| {
            topology.check_any_permission(&self.user, &self.vhost, exchange)?;
            let value = topology.parameter(TOPICS, &self.vhost, name);
            Ok::<_, ProtocolError>(value.and_then(|value| Topic::read(name, value).ok()))
        })?;
        found.ok_or(TopicError::NoTopic)
    }

    /// Topics that the user has a right to, by name.
    #[must_use]
    pub fn topics(&self) -> Vec<Topic> {
        self.read(|topology| {
            let all = topology.parameters_named(TOPICS, &self.vhost, "");
            let seen = all.filter(|(name, _)| {
                let exchange = Resource::Exchange(name);
                topology
                    .check_any_permission(&self.user, &self.vhost, exchange)
                    .is_ok()
            });
            seen.filter_map(|(name, value)| Topic::read(name, value).ok())
                .collect()
        })
    }

    /// Changes a topic; its name and routing stay as they are.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403.
    pub async fn change_topic(
        &self,
        name: &str,
        change: impl FnOnce(&mut Topic) + Send,
    ) -> Result<Topic, TopicError> {
        let _turn = self.topics.turn(&self.vhost, name).await;
        self.check(name, Permission::Configure)?;
        let known = self.topic(name)?;
        let mut topic = known.clone();
        change(&mut topic);
        topic.name = known.name;
        topic.routing = known.routing;
        topic.modified = WallClock.now();
        self.put(TOPICS, name.to_owned(), topic.value()).await?;
        Ok(topic)
    }

    /// Deletes a topic, and with `subscriptions` those too.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; [`TopicError::HasSubscriptions`] if they are to stay; 403.
    pub async fn delete_topic(&self, name: &str, subscriptions: bool) -> Result<(), TopicError> {
        let _turn = self.topics.turn(&self.vhost, name).await;
        self.check(name, Permission::Configure)?;
        self.topic(name)?;
        let all = self.all_subscriptions(name);
        if !subscriptions && all.iter().any(|one| !one.left) {
            return Err(TopicError::HasSubscriptions);
        }
        for subscription in &all {
            self.forget(SUBSCRIPTIONS, subscription.key()).await?;
        }
        self.forget(TOPICS, name.to_owned()).await?;
        for subscription in &all {
            wiring::unwire(self.node(), &self.vhost, subscription).await?;
        }
        let direct = self.direct();
        Ok(direct.delete_exchange(name.to_owned(), false).await?)
    }

    /// Publishes messages together and waits until they are safe. Of each, in their order, whether anything is bound that
    /// takes it. `repeats` hears which of them a FIFO topic had taken before, and as what.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403; 506 during an alarm or when an outbox stays full.
    pub async fn publish(
        &self,
        topic: &str,
        posts: Vec<Post>,
        repeats: impl FnMut(usize, First) + Send,
    ) -> Result<Vec<Result<bool, Refused>>, TopicError> {
        let topic = self.topic(topic)?;
        let exchange = Bytes::from(topic.name);
        let publications = posts.into_iter().map(|post| {
            let properties = Properties {
                headers: Some(post.headers),
                delivery_mode: Some(PERSISTENT),
                message_id: Some(post.id.into()),
                ..Properties::default()
            };
            let key = match topic.routing {
                Routing::Keys => post.routing_key,
                Routing::Tags => String::new(),
            };
            Publication {
                exchange: exchange.clone(),
                routing_key: key.into(),
                properties: properties.encode(),
                body: post.body,
            }
        });
        let publications: Vec<Publication> = publications.collect();
        let direct = self.direct();
        let sending = direct
            .send(MessageOrigin::Client, &publications, PATIENT_WAIT)
            .await?;
        drop(publications);
        Ok(sending.confirmed(repeats).await)
    }
}
