//! A shard of a vhost's MQTT sessions and retained messages (feature level 7).
//!
//! A shard is a part of an internal queue that has no messages of its own. It is therefore placed, moved, backed up and deleted as a queue.

mod duties;
mod retained;
mod sessions;

pub use self::duties::MqttDuty;
use self::retained::RetainedIndex;
pub use self::retained::{RetainedTopic, RetainedTopics, mqtt_filter_matches};
use self::sessions::ShardSessions;
use crate::Meta;
use crate::set::index::LiveMap;
use crate::set::model::LateReason;
use crate::set::model::Reply;
pub use crate::set::model::{
    MqttAction, MqttConnect, MqttDisconnect, MqttDutyId, MqttDutyKind, MqttMessage, MqttRetain,
    MqttSessionRecord, MqttWill, OwnerNode, RetainedLimits, RetainedWriter,
};
use leveret_base::{Limit, SessionId, Timestamp, fields};

/// The most deadlines of sessions, and of retained messages, that one command handles.
pub(crate) const DEADLINES_MAX: Limit<usize> = Limit::new(512, 1);
/// The most topics that one query examines, because it holds up the broker set.
const EXAMINED_TOPICS_MAX: Limit<usize> = Limit::new(2048, 1);

/// The state of one shard.
#[derive(Default)]
pub struct MqttShard {
    pub(crate) sessions: ShardSessions,
    retained: RetainedIndex,
    /// Whether it has applied anything but imports. A delayed import must not undo that.
    is_in_use: bool,
    /// See [`MqttAction::FinishAdoption`].
    pub adopted_after: u64,
}

/// A question about a shard, which any replica can answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttQuery {
    /// Asks for the sessions from this client ID on.
    pub sessions_from: Option<String>,
    /// Asks for the retained messages that match each filter, from a topic on. The empty filter matches every topic.
    pub searches: Vec<(String, String)>,
    /// The most sessions, and the most topics for each filter.
    pub limit: u32,
    /// Asks for the connections of this node that own sessions.
    pub owners_on: Option<OwnerNode>,
}

/// The answer to an [`MqttQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttView {
    /// The size of the shard.
    pub totals: MqttTotals,
    /// The sessions, by client ID.
    pub sessions: Vec<(String, MqttSessionRecord)>,
    /// The result of each search.
    pub retained: Vec<RetainedTopics>,
    /// The node's connections, in order.
    pub owners: Vec<SessionId>,
}

/// The size of one or more shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MqttTotals {
    /// The number of sessions.
    pub sessions: u64,
    /// The number of retained messages.
    pub messages: u64,
    /// The size of their topics, properties and payloads.
    pub bytes: u64,
}

impl std::iter::Sum for MqttTotals {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            sessions: sum.sessions + part.sessions,
            messages: sum.messages + part.messages,
            bytes: sum.bytes + part.bytes,
        })
    }
}

impl MqttShard {
    pub(crate) fn apply(
        &mut self,
        action: MqttAction,
        meta: Meta,
        live: &mut LiveMap,
    ) -> Result<Reply, Reply> {
        if action.is_import() && self.is_in_use {
            return Err(Reply::Late(LateReason::ShardIsInUse));
        }
        self.is_in_use = !action.is_import();
        let (sessions, now) = (&mut self.sessions, meta.now);
        match action {
            MqttAction::Connect(client_id, session, connect) => {
                sessions.connect(client_id, session, connect, now)?;
                return Ok(Reply::Count(meta.index));
            }
            MqttAction::Sync => return Ok(Reply::Count(meta.index)),
            MqttAction::Disconnect(client_id, session, last) => {
                sessions.disconnect(&client_id, session, last, now)?
            }
            MqttAction::SaveFlows(client_id, session, flows) => {
                sessions.save_flows(&client_id, session, flows)?
            }
            MqttAction::Retain(retain) => self.retained.retain(&retain, meta, live)?,
            MqttAction::Expire => {
                sessions.expire(now);
                self.retained.expire(now, live);
            }
            MqttAction::ReleaseOwner(node, owner) => sessions.release_owner(node, owner, now),
            MqttAction::Adopt(client_ids, expiry) => sessions.adopt(client_ids, expiry, now),
            MqttAction::FinishAdoption(lost_nodes) => self.adopted_after = lost_nodes,
            MqttAction::Resume => sessions.resume(now),
            MqttAction::ReleaseNode(node) => sessions.release_node(node, now),
            MqttAction::CheckDuty(id) => sessions
                .duties
                .check(&id)
                .then_some(())
                .ok_or(Reply::Late(LateReason::DutyIsObsolete))?,
            MqttAction::WillRetained(id) => {
                sessions.duties.stop_retaining(&id.client_id, id.number)
            }
            MqttAction::FinishDuty(id) => sessions.duties.finish(&id),
            MqttAction::ImportSession(client_id, record) => sessions.insert(client_id, record),
            MqttAction::ImportWill(number, will) => {
                sessions
                    .duties
                    .insert("", number, MqttDuty::PublishWill(will))
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the number of retained messages and their size.
    pub(crate) fn retained_size(&self) -> [u64; 2] {
        self.retained.totals()
    }

    pub(crate) fn resume(&mut self, now: Timestamp) {
        self.sessions.resume(now);
    }

    pub(crate) fn retained(&self) -> impl Iterator<Item = RetainedTopic> {
        self.retained.iter()
    }

    /// Returns the time from which [`MqttAction::Expire`] has something to do.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.sessions
            .next_deadline()
            .into_iter()
            .chain(self.retained.next_deadline())
            .min()
    }

    /// Returns the nodes whose connections own sessions.
    pub fn owner_nodes(&self) -> impl Iterator<Item = OwnerNode> {
        self.sessions.owner_nodes()
    }

    /// Returns the duties of one kind that follow `after`, in order.
    pub fn duties(
        &self,
        kind: MqttDutyKind,
        after: Option<MqttDutyId>,
    ) -> impl Iterator<Item = (&MqttDutyId, &MqttDuty)> {
        self.sessions.duties.after(kind, after)
    }

    pub(crate) fn view(&self, query: &MqttQuery) -> MqttView {
        let ([messages, bytes], limit) = (self.retained.totals(), query.limit as usize);
        let sessions = query
            .sessions_from
            .iter()
            .flat_map(|first| self.sessions.starting_at(first).take(limit));
        let mut budget = EXAMINED_TOPICS_MAX.get();
        MqttView {
            owners: query
                .owners_on
                .into_iter()
                .flat_map(|node| self.sessions.owners_on(node))
                .collect(),
            totals: MqttTotals {
                sessions: self.sessions.len() as u64,
                messages,
                bytes,
            },
            sessions: sessions
                .map(|(client_id, record)| (client_id.clone(), record.clone()))
                .collect(),
            retained: query
                .searches
                .iter()
                .map(|(filter, first)| self.retained.search(filter, first, limit, &mut budget))
                .collect(),
        }
    }
}

fields!(MqttShard {
    sessions,
    retained,
    is_in_use,
    adopted_after
});
fields!(MqttQuery {
    sessions_from,
    searches,
    limit,
    owners_on
});
fields!(MqttView {
    totals,
    sessions,
    retained,
    owners
});
fields!(MqttTotals {
    sessions,
    messages,
    bytes
});
