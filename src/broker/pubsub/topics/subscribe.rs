//! Creates, finds, updates and deletes subscriptions for a user.
//!
//! A subscription needs the permissions of a binding: read on the topic's exchange, and write on the endpoint queue and on the dead-letter
//! queue.

use super::record::{SUBSCRIPTIONS, Subscription, SubscriptionProtocol};
use super::service::TopicService;
use super::{TopicError, wiring};
use leveret_base::{BrokerError, Clock, WallClock};
use leveret_core::DirectClient;
use leveret_topology::{Permission, Resource};

impl TopicService {
    fn check_endpoints(&self, subscription: &Subscription) -> Result<(), TopicError> {
        if subscription.is_fifo() && subscription.protocol != SubscriptionProtocol::Queue {
            return Err(TopicError::FifoRequiresQueue);
        }
        self.check_permission(&subscription.topic, Permission::Read)?;
        let endpoint = Some(&subscription.endpoint);
        let endpoint = endpoint.filter(|_| subscription.protocol == SubscriptionProtocol::Queue);
        for queue in endpoint.into_iter().chain(&subscription.dead_letter_queue) {
            let exists = self.read(|topology| {
                let resource = Resource::Queue(queue);
                topology.access(&self.user).check_permission(
                    &self.vhost,
                    resource,
                    Permission::Write,
                )?;
                let record = topology.queue(&self.vhost, queue);
                Ok::<_, BrokerError>(record.is_some_and(|record| record.exclusive.is_none()))
            })?;
            // A subscription with its own queue may name an endpoint queue that does not exist yet.
            let may_be_missing = subscription.has_queue && endpoint == Some(queue);
            if !exists && !may_be_missing {
                return Err(TopicError::NoQueue(queue.clone()));
            }
        }
        Ok(())
    }

    /// Creates a subscription. Fills in its owner and times, and gives it its own queue if it needs one.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn subscribe(
        &self,
        mut subscription: Subscription,
    ) -> Result<Subscription, TopicError> {
        let _guard = self
            .topics
            .lock_topic(&self.vhost, &subscription.topic)
            .await;
        // A subscription that this node does not know yet would be replaced, or deleted by the rollback below.
        self.node().sync_topology().await?;
        let topic = self.topic(&subscription.topic)?;
        match self.subscription(&topic.name, &subscription.name) {
            Ok(existing) => return Err(TopicError::SubscriptionExists(Box::new(existing))),
            Err(TopicError::NoSubscription) => {}
            Err(error) => return Err(error),
        }
        self.check_endpoints(&subscription)?;
        self.evict_unsubscribed(&subscription).await?;
        self.user.name().clone_into(&mut subscription.owner);
        subscription.created = WallClock.now();
        subscription.modified = subscription.created;
        subscription.has_queue |= subscription.needs_queue();
        self.put_parameter(SUBSCRIPTIONS, subscription.key(), subscription.value())
            .await?;
        if let Err(error) =
            wiring::create_resources(self.node(), &self.vhost, &topic, &subscription).await
        {
            self.delete_parameter(SUBSCRIPTIONS, subscription.key())
                .await?;
            wiring::delete_resources(self.node(), &self.vhost, &subscription).await?;
            return Err(error.into());
        }
        Ok(subscription)
    }

    /// Returns a subscription.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub fn subscription(&self, topic: &str, name: &str) -> Result<Subscription, TopicError> {
        let found = self.any_subscription(topic, name)?;
        match found.unsubscribed {
            true => Err(TopicError::NoSubscription),
            false => Ok(found),
        }
    }

    /// Returns a topic's subscriptions, ordered by name.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403.
    pub fn subscriptions(&self, topic: &str) -> Result<Vec<Subscription>, TopicError> {
        self.topic(topic)?;
        let mut all = self.all_subscriptions(topic);
        all.retain(|one| !one.unsubscribed);
        Ok(all)
    }

    /// Updates a subscription. Its name, owner and endpoint cannot change.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn update_subscription(
        &self,
        topic: &str,
        name: &str,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Result<Subscription, TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, topic).await;
        self.change(self.subscription(topic, name)?, change).await
    }

    /// Updates a subscription. The caller must hold the topic's lock.
    pub(super) async fn change(
        &self,
        before: Subscription,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Result<Subscription, TopicError> {
        let topic = self.topic(&before.topic)?;
        let mut after = before.clone();
        change(&mut after);
        after.topic.clone_from(&before.topic);
        after.name.clone_from(&before.name);
        after.owner.clone_from(&before.owner);
        after.protocol = before.protocol;
        after.endpoint.clone_from(&before.endpoint);
        after.has_queue = before.has_queue || after.needs_queue();
        after.modified = WallClock.now();
        self.check_endpoints(&after)?;
        self.put_parameter(SUBSCRIPTIONS, after.key(), after.value())
            .await?;
        // Add the new bindings before removing the old ones, so that a message may be duplicated but is never lost.
        wiring::create_resources(self.node(), &self.vhost, &topic, &after).await?;
        wiring::remove_stale_bindings(self.node(), &self.vhost, &topic, (&before, &after)).await?;
        Ok(after)
    }

    /// Deletes a subscription and its undelivered messages.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub async fn unsubscribe(&self, topic: &str, name: &str) -> Result<(), TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, topic).await;
        let subscription = self.subscription(topic, name)?;
        self.check_permission(topic, Permission::Read)?;
        self.delete_parameter(SUBSCRIPTIONS, subscription.key())
            .await?;
        Ok(wiring::delete_resources(self.node(), &self.vhost, &subscription).await?)
    }

    /// Returns the number of undelivered messages of a subscription, including those in flight. It is 0 for a plain binding, whose messages
    /// belong to the endpoint queue.
    ///
    /// # Errors
    /// The subscription's queue is unavailable.
    pub async fn backlog(&self, subscription: &Subscription) -> Result<u64, TopicError> {
        let direct = DirectClient::operator(self.node(), &self.vhost);
        match direct.queue(&subscription.queue_name()) {
            Some((_, record)) => {
                let [ready, unsettled, _] = direct.counts(&record).await?;
                Ok(ready + unsettled)
            }
            None => Ok(0),
        }
    }
}
