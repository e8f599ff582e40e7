//! Sessions and retained messages at feature level 6, where the topology holds them.
//!
//! Each node closes its connections that have lost their session. The topology's leader ends expired sessions and publishes due wills.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};

use leveret_amqp::value::as_text;
use leveret_base::{BrokerError, Clock, ErrorCode, Feature, SessionId, SystemClock};
use leveret_core::Client;
use leveret_core::mqtt::{
    MqttDutyId, MqttDutyKind, MqttMessage, MqttSessionRecord, MqttWill, mqtt_filter_matches,
};
use leveret_topology::{LegacyMqttState, MqttCommand, MqttSessionChange, Principal, Topology};

use super::retained::{PAGE_BYTES_MAX, PAGE_TOPICS_MAX};
use super::sessions::{LEAVE_TIMEOUT, NODE_WAS_UNREACHABLE, WILLS_TIMEOUT, back_off};
use super::{CHECK_INTERVAL, RetainedPage, SessionOwner, SessionTerms, with_store_timeout};
use crate::MqttServer;
use crate::session::TAKEN_OVER;
use crate::topic::literal_prefix;

const WILLS_PER_ROUND_MAX: usize = 256;

pub(super) fn read_retained(
    topology: &Topology,
    vhost: &str,
    filter: &str,
    first: &str,
) -> RetainedPage {
    let (prefix, mut page, mut bytes) = (literal_prefix(filter), RetainedPage::default(), 0);
    let is_candidate = |topic: &str| {
        if filter.contains(['+', '#']) {
            topic.starts_with(prefix)
        } else {
            topic <= filter
        }
    };
    let candidates = topology
        .mqtt()
        .legacy()
        .retained_from(vhost, first)
        .take_while(|(message, _)| is_candidate(&message.topic));
    for (examined, (message, expires_at)) in candidates.enumerate() {
        if examined == PAGE_TOPICS_MAX || bytes >= PAGE_BYTES_MAX {
            page.next = Some(message.topic.clone());
            break;
        }
        if mqtt_filter_matches(filter, &message.topic) {
            bytes += message.body.len() as u64;
            page.messages.push((message.clone(), expires_at));
        }
    }
    page
}

impl SessionOwner {
    pub(super) async fn change_in_topology(
        &self,
        change: MqttSessionChange,
    ) -> Result<(), BrokerError> {
        self.server
            .change_topology(
                &self.user,
                MqttCommand::Session(self.key.clone(), self.session, change),
            )
            .await
    }

    async fn poll_until(&self, limit: Duration, condition: impl Fn() -> bool) {
        let start = Instant::now();
        while !condition() && start.elapsed() < limit {
            back_off(start).await;
        }
    }

    pub(super) async fn take_in_topology(
        &self,
        SessionTerms {
            clean_start,
            expiry,
            will,
        }: SessionTerms,
        check: &(impl Fn(&Topology) -> Result<(), BrokerError> + Sync),
    ) -> Result<Option<MqttSessionRecord>, BrokerError> {
        let (server, broker) = (&self.server, &self.server.broker);
        broker.authorized_change(&self.user, check).await?;
        let (has_will, version) = (will.is_some(), broker.topology().version());
        let has_reachable_owner = || {
            let (_, node) = server.read_state(|state| state.session(&self.key)?.owner)?;
            Some(
                !broker
                    .cluster
                    .unreachable_nodes()
                    .contains_key(&node.pipe.node),
            )
        };
        // This node may not have learnt of a recent owner yet. A client that uses wills therefore always asks, which also updates the node.
        if has_reachable_owner().unwrap_or(has_will && !broker.leads_topology()) {
            self.change_in_topology(MqttSessionChange::AskOwnerToLeave)
                .await?;
            self.poll_until(LEAVE_TIMEOUT, || has_reachable_owner() != Some(true))
                .await;
        }
        self.change_in_topology(MqttSessionChange::Connect {
            node: broker.cluster.pipe(),
            clean_start,
            expiry,
            will,
        })
        .await?;
        if broker.topology().version() != version {
            // The command may have deleted the queues of an earlier session.
            broker.await_visible_changes().await;
        }
        // The will of this client's last connection must not follow, or overwrite, the messages of this one.
        let end = server
            .broker
            .topology()
            .read(|topology| topology.mqtt().progress().1);
        self.poll_until(WILLS_TIMEOUT, || {
            !has_will
                || server.read_state(|state| {
                    state
                        .due_wills()
                        .next()
                        .is_none_or(|(number, ..)| number >= end)
                })
        })
        .await;
        // A takeover from here on finds the connection in the list, and an earlier one shows in the record.
        self.register();
        server.stored_session(&self.key).await
    }
}

impl MqttServer {
    /// Runs an operation on the topology's state. Returns `None` if the shards must do it, also when the feature level has just risen.
    pub(super) async fn at_level_6<T, Operation: Future<Output = Result<T, BrokerError>>>(
        &self,
        start: impl FnOnce() -> Operation,
    ) -> Option<Result<T, BrokerError>> {
        if self.uses_shards() {
            return None;
        }
        Some(Box::pin(start()).await).filter(|result| result.is_ok() || !self.uses_shards())
    }

    fn read_state<T>(&self, read: impl FnOnce(&LegacyMqttState) -> T) -> T {
        self.broker
            .topology()
            .read(|topology| read(topology.mqtt().legacy()))
    }

    pub(super) async fn retain_in_topology(
        &self,
        user: &Principal,
        vhost: &str,
        messages: &[MqttMessage],
    ) -> Result<bool, BrokerError> {
        let retain = |message| async move {
            match self
                .change_topology(
                    user,
                    MqttCommand::Retain(vhost.to_owned(), message, self.settings.retained_limits),
                )
                .await
            {
                Err(error) if error.code == ErrorCode::ResourceError => Ok(false),
                result => result.map(|()| true),
            }
        };
        Ok(!try_join_all(messages.iter().cloned().map(retain))
            .await?
            .contains(&false))
    }

    /// Returns when the cluster has reached feature level 7.
    pub(super) async fn maintain_level_6(&self) {
        tokio::select! {
            biased;
            () = self.close_displaced_connections() => {}
            () = self.broker.topology().until(|topology| topology.has(Feature::MqttShards)) => {}
            () = self.handle_deadlines() => {}
        }
    }

    async fn close_displaced_connections(&self) {
        let (topology, mut seen) = (self.broker.topology(), 0);
        let mut progress = topology.mqtt_progress();
        loop {
            let (count, displaced) = self.read_state(|state| state.displaced_since(seen));
            seen = count;
            let is_listed = displaced.is_some();
            let candidates: Vec<SessionId> =
                displaced.unwrap_or_else(|| self.owners.lock().keys().copied().collect());
            for client in candidates
                .into_iter()
                .filter_map(|session| self.broker.clients.get(session))
            {
                match self.owner_of_session(&client) {
                    Some(owner) if owner == client.session && !is_listed => {}
                    None if *topology.closings().borrow() > 0 => client.close(NODE_WAS_UNREACHABLE),
                    _ => client.close(TAKEN_OVER),
                }
            }
            if progress.changed().await.is_err() {
                return;
            }
        }
    }

    fn owner_of_session(&self, client: &Client) -> Option<SessionId> {
        let properties = client.properties();
        let client_id = properties
            .inner()
            .get("client_id")
            .and_then(as_text)
            .unwrap_or_default();
        self.read_state(|state| {
            Some(
                state
                    .session(&(client.vhost.to_string(), client_id.to_owned()))?
                    .owner?
                    .0,
            )
        })
    }

    async fn handle_deadlines(&self) {
        let mut progress = self.broker.topology().mqtt_progress();
        loop {
            let has_more = self.broker.leads_topology()
                && with_store_timeout(self.expire_and_publish_wills()).await == Ok(true);
            if !has_more {
                drop(timeout(CHECK_INTERVAL, progress.changed()).await);
            }
        }
    }

    /// Returns whether it has published a will.
    async fn expire_and_publish_wills(&self) -> Result<bool, BrokerError> {
        let operator = Principal::operator();
        if self
            .read_state(LegacyMqttState::next_deadline)
            .is_some_and(|at| at <= SystemClock.now())
        {
            self.change_topology(&operator, MqttCommand::Expire).await?;
        }
        let wills: Vec<_> = self.read_state(|state| {
            let due = state.due_wills().take(WILLS_PER_ROUND_MAX);
            due.map(|(number, vhost, will)| {
                self.publish_will(number, vhost.to_owned(), will.clone())
            })
            .collect()
        });
        let done: Vec<u64> = join_all(wills).await.into_iter().flatten().collect();
        Ok(!done.is_empty()
            && self
                .change_topology(&operator, MqttCommand::WillsPublished(done))
                .await
                .is_ok())
    }

    async fn publish_will(
        &self,
        number: u64,
        vhost: String,
        will: MqttWill,
    ) -> Result<u64, BrokerError> {
        if will.retain && self.settings.retains {
            self.retain_in_topology(
                &Principal::operator(),
                &vhost,
                std::slice::from_ref(&will.message),
            )
            .await?;
        }
        // A shard that imports the will gives it the same identity.
        let id = MqttDutyId {
            kind: MqttDutyKind::PublishWill,
            client_id: String::new(),
            number,
        };
        self.route_will(&vhost, &will, &id).await.map(|()| number)
    }
}
