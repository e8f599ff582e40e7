//! The subscriptions of one session. They are sorted, so a topic finds its filters level by level, as in a trie.

use crate::subscription::{MqttSubscription, SessionQueue};
use crate::topic::TopicMapping;
use leveret_core::mqtt::mqtt_filter_matches;

#[derive(Default)]
pub struct SessionSubscriptions {
    by_name: Vec<MqttSubscription>,
    /// For each filter that its binding key does not lead back to: the filter that it leads to, and the name.
    by_binding: Vec<(String, Box<str>)>,
}

/// Returns the filter that a subscription's binding stands for, if a dot or an asterisk makes it differ.
fn binding_filter(subscription: &MqttSubscription, mapping: TopicMapping) -> Option<String> {
    let filter = Some(subscription.filter()).filter(|filter| filter.contains(['.', '*']))?;
    Some(mapping.filter(&mapping.key(filter))).filter(|other| other != filter)
}

/// Calls `each` with the items whose filter matches `levels`, which are what is left of a topic. All filters have the same first `offset`
/// bytes.
fn visit_matches<'a, T>(
    items: &'a [T],
    filter_of: fn(&T) -> &str,
    offset: usize,
    levels: Option<&str>,
    each: &mut impl FnMut(&'a T),
) {
    let narrow = |items: &'a [T], offset: usize, text: &str| {
        let items = &items[items.partition_point(|item| &filter_of(item)[offset..] < text)..];
        match items
            .first()
            .filter(|item| filter_of(item)[offset..].starts_with(text))
        {
            Some(_) => {
                &items[..items.partition_point(|item| filter_of(item)[offset..].starts_with(text))]
            }
            None => &[],
        }
    };
    let allows_wildcards = offset > 0 || !levels.is_some_and(|topic| topic.starts_with('$'));
    if allows_wildcards {
        narrow(items, offset, "#").iter().for_each(&mut *each);
    }
    let Some(levels) = levels.filter(|_| !items.is_empty()) else {
        return;
    };
    let (level, rest) = levels
        .split_once('/')
        .map_or((levels, None), |(level, rest)| (level, Some(rest)));
    for wanted in [level].into_iter().chain(allows_wildcards.then_some("+")) {
        let (items, end) = (narrow(items, offset, wanted), offset + wanted.len());
        items
            .iter()
            .take_while(|item| rest.is_none() && filter_of(item).len() == end)
            .for_each(&mut *each);
        visit_matches(narrow(items, end, "/"), filter_of, end + 1, rest, each);
    }
}

impl SessionSubscriptions {
    pub fn all(&self) -> &[MqttSubscription] {
        &self.by_name
    }

    fn index_of(&self, name: &str) -> Result<usize, usize> {
        self.by_name
            .binary_search_by(|subscription| (*subscription.name).cmp(name))
    }

    pub fn get(&self, name: &str) -> Option<&MqttSubscription> {
        self.by_name.get(self.index_of(name).ok()?)
    }

    pub fn insert(&mut self, subscription: MqttSubscription, mapping: TopicMapping) {
        if let Some(entry) =
            binding_filter(&subscription, mapping).map(|filter| (filter, subscription.name.clone()))
        {
            self.by_binding.insert(
                self.by_binding.partition_point(|other| *other < entry),
                entry,
            );
        }
        self.by_name
            .reserve_exact(usize::from(self.by_name.is_empty()));
        self.by_name.insert(
            self.index_of(&subscription.name).unwrap_or_else(|at| at),
            subscription,
        );
    }

    pub fn take(&mut self, name: &str) -> Option<MqttSubscription> {
        let at = self.index_of(name).ok()?;
        self.by_binding.retain(|(_, of)| **of != *name);
        Some(self.by_name.remove(at))
    }

    /// Calls `each` with the subscriptions of a queue whose filter matches a topic.
    pub fn visit<'a>(
        &'a self,
        queue: &SessionQueue,
        topic: &str,
        mut each: impl FnMut(&'a MqttSubscription),
    ) {
        if let SessionQueue::Shared(name) = queue {
            return self
                .get(name)
                .into_iter()
                .filter(|shared| mqtt_filter_matches(shared.filter(), topic))
                .for_each(each);
        }
        visit_matches(&self.by_name, |one| &one.name, 0, Some(topic), &mut |one| {
            if one.queue() == *queue {
                each(one)
            }
        });
    }

    /// Calls `each` with those that match only by their binding key. As in RabbitMQ, a filter with a dot receives such messages too.
    pub fn visit_by_binding<'a>(
        &'a self,
        queue: &SessionQueue,
        topic: &str,
        mut each: impl FnMut(&'a MqttSubscription),
    ) {
        visit_matches(
            &self.by_binding,
            |(filter, _)| filter,
            0,
            Some(topic),
            &mut |(_, name)| {
                self.get(name)
                    .into_iter()
                    .filter(|one| {
                        one.queue() == *queue && !mqtt_filter_matches(one.filter(), topic)
                    })
                    .for_each(&mut each);
            },
        );
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default() })]
        #[test]
        fn topic_finds_exactly_its_filters(
            filters in prop::collection::btree_set("#|([é$]!?|\\+)(/([é!]?|\\+)){0,2}(/#)?", 0..40),
            topic in "[é$]!?(/[é!]?){0,3}",
        ) {
            let (mut all, mapping, mut found) = (SessionSubscriptions::default(), TopicMapping::default(), Vec::new());
            for filter in &filters {
                all.insert(MqttSubscription::new(filter, Default::default(), mapping).unwrap(), mapping);
            }
            all.visit(&SessionQueue::Own(0), &topic, |one| found.push(one.name.to_string()));
            found.sort();
            prop_assert_eq!(found, Vec::from_iter(filters.into_iter().filter(|filter| mqtt_filter_matches(filter, &topic))));
        }
    }
}
