//! Subscriptions whose endpoint has to agree: it does, leaves, and may take that back.
//!
//! Shape: who leaves is pending again, and nobody but [`Desk::agree`] sees it: so its endpoint can be told through the queue that it
//! had, and comes back as it was. Limits: [`super::mend`] forgets it after days; one of the same endpoint that is made anew, or a lack
//! of room, does so before.

use super::desk::Desk;
use super::record::{SUBSCRIPTIONS, Subscription};
use super::{SUBSCRIPTIONS_MAX, TopicError, wiring};
use leveret_base::{Clock, Millis, WallClock};
use leveret_topology::Permission;

impl Desk {
    /// A subscription, also one that has left.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub fn any_subscription(&self, topic: &str, name: &str) -> Result<Subscription, TopicError> {
        self.topic(topic)?;
        let key = format!("{topic}/{name}");
        let found = self.read(|topology| {
            let value = topology.parameter(SUBSCRIPTIONS, &self.vhost, &key)?;
            Subscription::read(&key, value).ok()
        });
        found.ok_or(TopicError::NoSubscription)
    }

    /// Those of a topic, by name, and those that have left among them.
    #[must_use]
    pub fn all_subscriptions(&self, topic: &str) -> Vec<Subscription> {
        let begin = format!("{topic}/");
        self.read(|topology| {
            let all = topology.parameters_named(SUBSCRIPTIONS, &self.vhost, &begin);
            all.filter_map(|(key, value)| Subscription::read(key, value).ok())
                .collect()
        })
    }

    /// An endpoint agrees to its subscription, also if that has left; `change` is what it says beside.
    ///
    /// # Errors
    /// [`TopicError`].
    pub async fn agree(
        &self,
        topic: &str,
        name: &str,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Result<Subscription, TopicError> {
        let _turn = self.topics.turn(&self.vhost, topic).await;
        let agreed = |subscription: &mut Subscription| {
            (subscription.pending, subscription.left) = (false, false);
            change(subscription);
        };
        self.change(self.any_subscription(topic, name)?, agreed)
            .await
    }

    /// Ends a subscription that may come back. Its queue is empty then: for whatever its endpoint is told.
    ///
    /// # Errors
    /// [`TopicError::NoTopic`], [`TopicError::NoSubscription`]; 403.
    pub async fn leave(&self, topic: &str, name: &str) -> Result<Subscription, TopicError> {
        let _turn = self.topics.turn(&self.vhost, topic).await;
        self.check(topic, Permission::Read)?;
        let (topic, mut subscription) = (self.topic(topic)?, self.subscription(topic, name)?);
        (subscription.pending, subscription.left) = (true, true);
        // Later than whatever was asked before, also if that was just now.
        let before = subscription.asked_at();
        subscription.asked = WallClock.now().max(before.plus(Millis(1)));
        self.put(SUBSCRIPTIONS, subscription.key(), subscription.value())
            .await?;
        wiring::unwire(self.node(), &self.vhost, &subscription).await?;
        wiring::wire(self.node(), &self.vhost, &topic, &subscription).await?;
        Ok(subscription)
    }

    /// Forgets those that have left and are in the way of a new one: the same endpoint's, and without room who left first.
    pub(super) async fn clear_way(&self, wanted: &Subscription) -> Result<(), TopicError> {
        let all = self.all_subscriptions(&wanted.topic);
        let full = all.len() >= SUBSCRIPTIONS_MAX;
        let mut left: Vec<&Subscription> = all.iter().filter(|one| one.left).collect();
        left.sort_unstable_by_key(|one| one.asked);
        let same =
            |one: &Subscription| one.protocol == wanted.protocol && one.endpoint == wanted.endpoint;
        let gone = left.iter().enumerate();
        let gone = gone.filter(|(at, one)| full && *at == 0 || same(one));
        let mut cleared = false;
        for (_, one) in gone {
            self.forget(SUBSCRIPTIONS, one.key()).await?;
            wiring::unwire(self.node(), &self.vhost, one).await?;
            cleared = true;
        }
        match full && !cleared {
            true => Err(TopicError::TooManySubscriptions),
            false => Ok(()),
        }
    }
}
