//! Subscriptions as somebody makes, finds, changes and ends them.
//!
//! Rights are those of a binding: read on the topic's exchange, write on the queue that gets the messages, and on the one that
//! gets the dead ones.

use super::desk::Desk;
use super::record::{Protocol, SUBSCRIPTIONS, Subscription};
use super::{TopicError, wiring};
use leveret_amqp::ProtocolError;
use leveret_base::{Clock, WallClock};
use leveret_core::Direct;
use leveret_topology::{Permission, Resource};

impl Desk {
    fn check_ends(&self, subscription: &Subscription) -> Result<(), TopicError> {
        if subscription.is_fifo() && subscription.protocol != Protocol::Queue {
            return Err(TopicError::NoOrder);
        }
        self.check(&subscription.topic, Permission::Read)?;
        let endpoint = Some(&subscription.endpoint);
        let endpoint = endpoint.filter(|_| subscription.protocol == Protocol::Queue);
        for queue in endpoint.into_iter().chain(&subscription.dead_letter_queue) {
            let there = self.read(|topology| {
                let resource = Resource::Queue(queue);
                topology.check_permission(&self.user, &self.vhost, resource, Permission::Write)?;
                let record = topology.queue(&self.vhost, queue);
                Ok::<_, ProtocolError>(record.is_some_and(|record| record.exclusive.is_none()))
            })?;
            // Whoever has a queue of their own may name one that is still to come.
            let to_come = subscription.piped && endpoint == Some(queue);
            if !there && !to_come {
                return Err(TopicError::NoQueue(queue.clone()));
            }
        }
        Ok(())
    }

    /// Subscribes: owner and times are filled in, and `piped` if it has to be.
    ///
    /// # Errors
    /// [`TopicError`]: all but those that are about other things.
    pub async fn subscribe(
        &self,
        mut subscription: Subscription,
    ) -> Result<Subscription, TopicError> {
        let _turn = self.topics.turn(&self.vhost, &subscription.topic).await;
        let topic = self.topic(&subscription.topic)?;
        match self.subscription(&topic.name, &subscription.name) {
            Ok(known) => return Err(TopicError::SubscriptionExists(Box::new(known))),
            Err(TopicError::NoSubscription) => {}
            Err(error) => return Err(error),
        }
        self.check_ends(&subscription)?;
        self.clear_way(&subscription).await?;
        subscription.owner.clone_from(&self.user);
        subscription.created = WallClock.now();
        subscription.modified = subscription.created;
        subscription.piped |= subscription.needs_pipe();
        self.put(SUBSCRIPTIONS, subscription.key(), subscription.value())
            .await?;
        if let Err(error) = wiring::wire(self.node(), &self.vhost, &topic, &subscription).await {
            self.forget(SUBSCRIPTIONS, subscription.key()).await?;
            wiring::unwire(self.node(), &self.vhost, &subscription).await?;
            return Err(error.into());
        }
        Ok(subscription)
    }

    /// A subscription.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub fn subscription(&self, topic: &str, name: &str) -> Result<Subscription, TopicError> {
        let found = self.any_subscription(topic, name)?;
        match found.left {
            true => Err(TopicError::NoSubscription),
            false => Ok(found),
        }
    }

    /// Subscriptions of a topic, by name.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`]; 403.
    pub fn subscriptions(&self, topic: &str) -> Result<Vec<Subscription>, TopicError> {
        self.topic(topic)?;
        let mut all = self.all_subscriptions(topic);
        all.retain(|one| !one.left);
        Ok(all)
    }

    /// Changes a subscription; what it is called, its owner and its endpoint stay as they are.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn change_subscription(
        &self,
        topic: &str,
        name: &str,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Result<Subscription, TopicError> {
        let _turn = self.topics.turn(&self.vhost, topic).await;
        self.change(self.subscription(topic, name)?, change).await
    }

    /// For who has the topic's turn.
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
        after.piped = before.piped || after.needs_pipe();
        after.modified = WallClock.now();
        self.check_ends(&after)?;
        self.put(SUBSCRIPTIONS, after.key(), after.value()).await?;
        // What is new is there before what is old goes: a message may come twice, and none is missing.
        wiring::wire(self.node(), &self.vhost, &topic, &after).await?;
        wiring::unbind(self.node(), &self.vhost, &topic, (&before, &after)).await?;
        Ok(after)
    }

    /// Ends a subscription; what waits for it is gone.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub async fn unsubscribe(&self, topic: &str, name: &str) -> Result<(), TopicError> {
        let _turn = self.topics.turn(&self.vhost, topic).await;
        let subscription = self.subscription(topic, name)?;
        self.check(topic, Permission::Read)?;
        self.forget(SUBSCRIPTIONS, subscription.key()).await?;
        Ok(wiring::unwire(self.node(), &self.vhost, &subscription).await?)
    }

    /// Messages that wait to be delivered to a subscription, those under way included. Those in a queue that it is bound to by
    /// nothing but a binding are that queue's.
    ///
    /// # Errors
    /// If the queue that holds them gives no answer.
    pub async fn waiting(&self, subscription: &Subscription) -> Result<u64, TopicError> {
        let direct = Direct::operator(self.node(), &self.vhost);
        match direct.queue(&subscription.pipe()) {
            Some((_, record)) => {
                let [ready, unsettled, _] = direct.counts(&record).await?;
                Ok(ready + unsettled)
            }
            None => Ok(0),
        }
    }
}
