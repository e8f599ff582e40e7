//! The migration's connections to the source: one for each vhost that has bridges, with a channel for each bridge.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_endpoint::{BrokerUri, SharedConnection};

use crate::source::{CONNECTION_NAME, Source};

const CONNECTIONS_MAX: u64 = 8;
const CHANNELS_MAX: u64 = 250;

pub(super) struct SourceConnections {
    uri: BrokerUri,
    connections_max: usize,
    channels_max: usize,
    by_vhost: BTreeMap<String, Arc<SharedConnection>>,
}

impl SourceConnections {
    /// Leaves half of the user's limits to its other clients. Connects to nothing yet.
    pub async fn new(source: &Source) -> Result<Self, String> {
        let uri = source.amqp_uri().await?;
        let [connections, channels] = source.user_limits(&uri).await;
        let share =
            |limit: Option<u64>, max| limit.map_or(max, |limit| (limit / 2).clamp(1, max)) as usize;
        Ok(Self {
            uri,
            connections_max: share(connections, CONNECTIONS_MAX),
            channels_max: share(channels, CHANNELS_MAX),
            by_vhost: BTreeMap::new(),
        })
    }

    /// Returns the URIs of the connections that are open.
    pub fn open(&self) -> Vec<&BrokerUri> {
        self.by_vhost
            .values()
            .filter(|one| one.channel_max().is_some())
            .map(|one| &one.uri)
            .collect()
    }

    pub fn uri_of(&self, vhost: &str) -> BrokerUri {
        BrokerUri {
            vhost: vhost.to_owned(),
            ..self.uri.clone()
        }
    }

    pub fn of(&mut self, vhost: &str) -> Arc<SharedConnection> {
        let uri = self.uri_of(vhost);
        let new = || SharedConnection::new(uri, CONNECTION_NAME);
        Arc::clone(self.by_vhost.entry(vhost.to_owned()).or_insert_with(new))
    }

    /// Closes the connections of all other vhosts.
    pub fn keep(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.by_vhost.retain(|vhost, _| is_needed(vhost));
    }

    /// Counts one more channel in `used`, and returns true, unless that would exceed a limit.
    pub fn admit(&self, used: &mut BTreeMap<String, usize>, vhost: &str) -> bool {
        let has_room = used.values().sum::<usize>() < self.channels_max
            && match used.get(vhost) {
                Some(count) => self
                    .by_vhost
                    .get(vhost)
                    .and_then(|one| one.channel_max())
                    .is_none_or(|max| *count < max.into()),
                None => used.len() < self.connections_max,
            };
        if has_room {
            *used.entry(vhost.to_owned()).or_default() += 1;
        }
        has_room
    }
}
