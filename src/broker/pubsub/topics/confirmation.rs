//! Subscriptions that their endpoint must confirm. The endpoint can confirm, unsubscribe, and restore a subscription that it ended.
//!
//! An unsubscribed subscription becomes pending again, and is visible only to [`TopicService::confirm_subscription`]. Its endpoint can
//! therefore still be notified through its queue, and can restore it unchanged. [`super::wiring`] deletes it after three days. It is
//! deleted earlier if the same endpoint subscribes again, or if the topic reaches its subscription limit.

use super::record::{SUBSCRIPTIONS, Subscription};
use super::service::TopicService;
use super::{SUBSCRIPTIONS_MAX, TopicError, wiring};
use leveret_base::{Clock, Millis, WallClock};
use leveret_topology::Permission;

impl TopicService {
    /// Returns a subscription, even if it is unsubscribed.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub fn any_subscription(&self, topic: &str, name: &str) -> Result<Subscription, TopicError> {
        self.topic(topic)?;
        let key = format!("{topic}/{name}");
        let found = self.read(|topology| Subscription::find(topology, &self.vhost, &key));
        found.ok_or(TopicError::NoSubscription)
    }

    /// Returns a topic's subscriptions ordered by name, including unsubscribed ones.
    #[must_use]
    pub fn all_subscriptions(&self, topic: &str) -> Vec<Subscription> {
        let prefix = format!("{topic}/");
        self.read(|topology| Subscription::with_prefix(topology, &self.vhost, &prefix).collect())
    }

    /// Confirms a pending or unsubscribed subscription. `change` applies any settings sent with the confirmation.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn confirm_subscription(
        &self,
        topic: &str,
        name: &str,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Result<Subscription, TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, topic).await;
        let confirm = |subscription: &mut Subscription| {
            (subscription.pending, subscription.unsubscribed) = (false, false);
            change(subscription);
        };
        self.change(self.any_subscription(topic, name)?, confirm)
            .await
    }

    /// Ends a subscription so that it can still be restored. Its queue is recreated empty, for the notification to its endpoint.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub async fn unsubscribe_restorably(
        &self,
        topic: &str,
        name: &str,
    ) -> Result<Subscription, TopicError> {
        let _guard = self.topics.lock_topic(&self.vhost, topic).await;
        self.check_permission(topic, Permission::Read)?;
        let (topic, mut subscription) = (self.topic(topic)?, self.subscription(topic, name)?);
        (subscription.pending, subscription.unsubscribed) = (true, true);
        // The time must be later than any earlier confirmation request, even one in the same millisecond.
        let before = subscription.confirmation_requested_at();
        subscription.confirmation_requested = WallClock.now().max(before.plus(Millis(1)));
        self.put_parameter(SUBSCRIPTIONS, subscription.key(), subscription.value())
            .await?;
        wiring::delete_resources(self.node(), &self.vhost, &subscription).await?;
        wiring::create_resources(self.node(), &self.vhost, &topic, &subscription).await?;
        Ok(subscription)
    }

    /// Deletes unsubscribed subscriptions that conflict with a new one: those with the same endpoint, and the oldest if the topic is at its
    /// limit.
    pub(super) async fn evict_unsubscribed(
        &self,
        new_subscription: &Subscription,
    ) -> Result<(), TopicError> {
        let all = self.all_subscriptions(&new_subscription.topic);
        let full = all.len() >= SUBSCRIPTIONS_MAX;
        let mut unsubscribed: Vec<&Subscription> = all
            .iter()
            .filter(|subscription| subscription.unsubscribed)
            .collect();
        unsubscribed.sort_unstable_by_key(|subscription| subscription.confirmation_requested);
        let same_endpoint = |subscription: &Subscription| {
            subscription.protocol == new_subscription.protocol
                && subscription.endpoint == new_subscription.endpoint
        };
        let evicted = unsubscribed.iter().enumerate();
        let evicted =
            evicted.filter(|(at, subscription)| full && *at == 0 || same_endpoint(subscription));
        let mut cleared = false;
        for (_, subscription) in evicted {
            self.delete_parameter(SUBSCRIPTIONS, subscription.key())
                .await?;
            wiring::delete_resources(self.node(), &self.vhost, subscription).await?;
            cleared = true;
        }
        match full && !cleared {
            true => Err(TopicError::TooManySubscriptions),
            false => Ok(()),
        }
    }
}
