//! Stores and finds retained messages. A topic's hash selects its shard, so a filter with a wildcard searches all shards.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use tokio::time::sleep;

use leveret_base::{BrokerError, QueueId, Timestamp};
use leveret_core::mqtt::{
    MqttMessage, MqttQuery, MqttRetain, MqttTotals, RetainedLimits, RetainedTopics, RetainedWriter,
};
use leveret_core::{Reply, ShardAccess};
use leveret_topology::MqttShards;

use super::CHECK_INTERVAL;
use crate::message::{NativeSection, qos_of};
use crate::{MqttServer, RetainedView};

/// The bounds of one read: its messages for each filter, and the bytes of all.
pub(super) const PAGE_TOPICS_MAX: usize = 512;
pub(super) const PAGE_BYTES_MAX: u64 = 256 * 1024;
/// A filter's later pages are this many times larger, so that more of their messages share a read from the disk.
const LATER_PAGE_FACTOR: usize = 8;

/// Retained messages that match one filter, in the order of their topics.
#[derive(Default)]
pub struct RetainedPage {
    /// Each message has the time of its expiry.
    pub messages: Vec<(MqttMessage, Option<Timestamp>)>,
    /// The topic at which the next page starts.
    pub next: Option<String>,
}

/// Merges the shards' results for one filter, as far as all of them are complete and `bytes_left` allows.
fn merge(parts: Vec<RetainedTopics>, bytes_left: &mut u64) -> RetainedTopics {
    let mut next = parts.iter().filter_map(|part| part.next.clone()).min();
    let mut found: Vec<_> = parts.into_iter().flat_map(|part| part.found).collect();
    found.retain(|one| next.as_ref().is_none_or(|next| *one.topic < **next));
    found.sort_by(|one, other| one.topic.cmp(&other.topic));
    if let Some(end) = found
        .iter()
        .position(|one| std::mem::replace(bytes_left, bytes_left.saturating_sub(one.bytes())) == 0)
    {
        next = found
            .drain(end..)
            .next()
            .map(|first| first.topic.to_string());
    }
    RetainedTopics { found, next }
}

impl MqttServer {
    /// Waits while an alarm is in effect for any of these messages.
    pub(crate) async fn wait_for_alarms(&self, vhost: &str, messages: &[MqttMessage]) {
        drop(
            self.broker
                .alarm
                .clone()
                .wait_for(|alarm| alarm.reason().is_none())
                .await
                .map(drop),
        );
        let is_full = |message: &MqttMessage| {
            let shards = self.declared_shards(vhost);
            let set =
                shards.and_then(|shards| self.broker.active_set_of(shards.of(&message.topic)));
            set.is_some_and(|set| self.broker.alarms.full_sets().contains(&set))
        };
        while !self.broker.alarms.full_sets().is_empty() && messages.iter().any(is_full) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Retains messages in order. Returns whether all of them were within the vhost's limits.
    pub(crate) async fn retain(
        &self,
        vhost: &str,
        messages: &[MqttMessage],
    ) -> Result<bool, BrokerError> {
        let replies = self
            .retain_in_shards(self.shards(vhost).await?, messages, RetainedWriter::Client)
            .await?;
        Ok(!replies.contains(&Reply::Full))
    }

    pub(super) async fn retain_in_shards(
        &self,
        shards: MqttShards,
        messages: &[MqttMessage],
        writer: RetainedWriter,
    ) -> Result<Vec<Reply>, BrokerError> {
        let sizes: BTreeMap<_, _> = shards
            .all()
            .map(|shard| (shard, self.totals_of(shard)))
            .collect();
        let total: MqttTotals = sizes.values().copied().sum();
        let limits = match writer {
            RetainedWriter::Import => RetainedLimits {
                messages: u64::MAX,
                bytes: u64::MAX,
            },
            _ => self.settings.retained_limits,
        };
        let (mut used, mut replies) = (BTreeMap::<QueueId, ShardAccess>::new(), Vec::new());
        for message in messages {
            let shard = shards.of(&message.topic);
            if let std::collections::btree_map::Entry::Vacant(unused) = used.entry(shard) {
                unused
                    .insert(self.broker.use_shard(shard).await?)
                    .wait_for_room()
                    .await;
            }
        }
        for message in messages {
            let shard = shards.of(&message.topic);
            let retain = MqttRetain {
                topic: message.topic.clone(),
                slot: 0,
                body_bytes: message.body.len() as u32,
                properties_bytes: message.properties.len() as u32,
                qos: qos_of(&message.properties, &NativeSection::of(&message.properties)),
                ttl: message.ttl,
                limits: RetainedLimits {
                    messages: limits
                        .messages
                        .saturating_sub(total.messages - sizes[&shard].messages),
                    bytes: limits
                        .bytes
                        .saturating_sub(total.bytes - sizes[&shard].bytes),
                },
                writer,
            };
            replies.push(used[&shard].retain(retain, message));
        }
        used.values().for_each(ShardAccess::flush);
        let mut results = Vec::with_capacity(replies.len());
        for reply in replies {
            results.push(reply.await?);
        }
        Ok(results)
    }

    /// Searches one shard, and sees every message that has been acknowledged.
    pub(super) async fn search_shard(
        &self,
        shard: QueueId,
        searches: Vec<(String, String)>,
        limit: usize,
    ) -> Result<(ShardAccess, Vec<RetainedTopics>), BrokerError> {
        let mut access = self.broker.use_shard(shard).await?;
        access.sync().await?;
        let view = access
            .query(&MqttQuery {
                searches,
                limit: limit as u32,
                ..MqttQuery::default()
            })
            .await?;
        Ok((access, view.retained))
    }

    /// Reads the messages that match each filter, from a topic on. The result ends with the first page that is not its filter's last.
    pub(crate) async fn read_retained(
        &self,
        vhost: &str,
        searches: &[(String, String)],
    ) -> Result<Vec<RetainedPage>, BrokerError> {
        let Some(shards) = self.shards_if_open(vhost) else {
            return Ok(searches.iter().map(|_| RetainedPage::default()).collect());
        };
        let mut wanted = BTreeMap::<QueueId, Vec<usize>>::new();
        for (at, (filter, _)) in searches.iter().enumerate() {
            let only = (!filter.contains(['+', '#'])).then(|| shards.of(filter));
            for shard in shards
                .all()
                .filter(|shard| only.is_none_or(|only| only == *shard))
            {
                wanted.entry(shard).or_default().push(at);
            }
        }
        let is_later =
            matches!(searches, [(filter, first)] if first != crate::topic::literal_prefix(filter));
        let factor = if is_later { LATER_PAGE_FACTOR } else { 1 };
        let limit = PAGE_TOPICS_MAX * factor / shards.all().count();
        let results = try_join_all(wanted.iter().map(|(shard, indexes)| {
            self.search_shard(
                *shard,
                indexes.iter().map(|at| searches[*at].clone()).collect(),
                limit,
            )
        }))
        .await?;
        let (mut parts, mut used) = (vec![Vec::new(); searches.len()], BTreeMap::new());
        for ((shard, indexes), (access, found)) in wanted.into_iter().zip(results) {
            indexes
                .into_iter()
                .zip(found)
                .for_each(|(at, found)| parts[at].push(found));
            used.insert(shard, access);
        }
        let (mut pages, mut bytes_left) =
            (Vec::<RetainedPage>::new(), PAGE_BYTES_MAX * factor as u64);
        for parts in parts {
            let RetainedTopics { found, next } = merge(parts, &mut bytes_left);
            let mut by_shard = BTreeMap::<QueueId, Vec<_>>::new();
            found
                .into_iter()
                .for_each(|one| by_shard.entry(shards.of(&one.topic)).or_default().push(one));
            let loaded = try_join_all(
                by_shard
                    .into_iter()
                    .map(|(shard, topics)| used[&shard].load(topics)),
            )
            .await?;
            let mut messages: Vec<_> = loaded
                .into_iter()
                .flatten()
                .map(|(topic, message)| (message, topic.expires_at))
                .collect();
            messages.sort_unstable_by(|one, other| one.0.topic.cmp(&other.0.topic));
            let is_last = next.is_some();
            pages.push(RetainedPage { messages, next });
            if is_last {
                break;
            }
        }
        Ok(pages)
    }

    /// Returns a vhost's retained messages without their content, from replicas that may lag.
    ///
    /// # Errors
    /// No replica of a shard has responded.
    pub async fn retained_topics(&self, vhost: &str) -> Result<Vec<RetainedView>, BrokerError> {
        let (shards, mut all) = (self.shards_if_open(vhost), Vec::new());
        for shard in shards.into_iter().flat_map(MqttShards::all) {
            let mut next = Some(String::new());
            while let Some(first) = next {
                let query = MqttQuery {
                    searches: vec![(String::new(), first)],
                    limit: u32::MAX,
                    ..MqttQuery::default()
                };
                let page = self
                    .broker
                    .use_shard(shard)
                    .await?
                    .query(&query)
                    .await?
                    .retained
                    .pop()
                    .unwrap_or_default();
                all.extend(page.found.into_iter().map(|one| RetainedView {
                    topic: one.topic,
                    qos: one.qos,
                    body_bytes: one.body_bytes,
                    expires_at: one.expires_at,
                }));
                next = page.next;
                tokio::task::yield_now().await;
            }
        }
        Ok(all)
    }
}
