//! MQTT's sessions, wills and retained messages at feature level 6.
//!
//! Their commands do not change the topology's version unless they delete a queue. From level 7 on, those commands fail, and the state
//! stays only until its vhost's shards have imported it.
//!
//! Invariants:
//! - A session has at most one owner, and only the owner's commands change it.
//! - A session without an owner has an entry in `deadlines`, unless it never expires and has no will.
//! - A will leaves its session and enters `due_wills` in one step, so it is never both cancelled and published.

mod apply;
mod codec;
mod retained;

use std::collections::{BTreeMap, BTreeSet};

use self::retained::RetainedMessages;
use crate::MqttSessionKey;
use leveret_base::{SessionId, Timestamp};
use leveret_queue::set::mqtt::{MqttMessage, MqttSessionRecord, MqttWill};

/// The most deadlines that one command handles.
const DEADLINES_PER_COMMAND_MAX: usize = 512;

/// The sessions, wills and retained messages of all vhosts.
#[derive(Debug, Default)]
pub struct LegacyMqttState {
    sessions: BTreeMap<MqttSessionKey, MqttSessionRecord>,
    retained: RetainedMessages,
    /// Wills to publish, with their vhosts, by a rising number.
    due_wills: BTreeMap<u64, (String, MqttWill)>,
    next_will: u64,
    deadlines: BTreeSet<(Timestamp, MqttSessionKey)>,

    /// The number of owners that have lost their session. It is only part of the stored format.
    displaced_count: u64,
}

impl LegacyMqttState {
    /// Returns a session.
    #[must_use]
    pub fn session(&self, key: &MqttSessionKey) -> Option<&MqttSessionRecord> {
        self.sessions.get(key)
    }

    /// Returns a vhost's sessions by client ID.
    pub fn sessions_of<'a>(
        &'a self,
        vhost: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a MqttSessionRecord)> {
        let from_vhost = self.sessions.range((vhost.to_owned(), String::new())..);
        from_vhost
            .map_while(move |((of, id), record)| (of == vhost).then_some((id.as_str(), record)))
    }

    /// Returns whether a connection owns a session.
    #[must_use]
    pub fn is_owner(&self, key: &MqttSessionKey, session: SessionId) -> bool {
        self.session(key)
            .is_some_and(|record| record.is_owned_by(session))
    }

    /// Returns the numbers of sessions, of retained messages, and of their bytes.
    #[must_use]
    pub fn totals(&self) -> [u64; 3] {
        let [messages, bytes] = self.retained.totals();
        [self.sessions.len() as u64, messages, bytes]
    }

    /// Returns a vhost's retained messages from the topic `first` on, in order, each with the time of its expiry.
    pub fn retained_from<'a>(
        &'a self,
        vhost: &str,
        first: &str,
    ) -> impl Iterator<Item = (&'a MqttMessage, Option<Timestamp>)> + use<'a> {
        self.retained.from(vhost, first)
    }

    /// Returns the wills that are waiting to be published, with their numbers and vhosts.
    pub fn due_wills(&self) -> impl Iterator<Item = (u64, &str, &MqttWill)> {
        self.due_wills
            .iter()
            .map(|(number, (vhost, will))| (*number, vhost.as_str(), will))
    }

    /// Returns the time from which [`MqttCommand::Expire`](crate::MqttCommand::Expire) has something to do.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.retained.next_expiry())
            .min()
    }

    /// Returns the vhosts that have any state here. Some may be repeated.
    pub fn vhosts(&self) -> impl Iterator<Item = &String> {
        let sessions = self.sessions.keys().map(|(vhost, _)| vhost);
        sessions
            .chain(self.due_wills.values().map(|(vhost, _)| vhost))
            .chain(self.retained.vhosts())
    }

    fn take(&mut self, key: &MqttSessionKey) -> Option<MqttSessionRecord> {
        let record = self.sessions.remove(key)?;
        if let Some(at) = record.deadline() {
            self.deadlines.remove(&(at, key.clone()));
        }
        Some(record)
    }

    fn put(&mut self, key: MqttSessionKey, record: MqttSessionRecord) {
        self.deadlines
            .extend(record.deadline().map(|at| (at, key.clone())));
        self.sessions.insert(key, record);
    }

    fn make_will_due(&mut self, vhost: &str, record: &mut MqttSessionRecord) {
        if let Some(will) = record.will.take() {
            self.due_wills
                .insert(self.next_will, (vhost.to_owned(), *will));
            self.next_will += 1;
        }
    }

    /// Takes a session from its owner.
    fn release(&mut self, record: &mut MqttSessionRecord, is_displaced: bool, now: Timestamp) {
        self.displaced_count += u64::from(record.release(now).is_some() && is_displaced);
    }

    pub(crate) fn remove_vhost(&mut self, name: &str) {
        self.sessions.retain(|(vhost, _), _| vhost != name);
        self.deadlines.retain(|(_, (vhost, _))| vhost != name);

        self.due_wills.retain(|_, (vhost, _)| vhost != name);
        self.retained.remove_vhost(name);
    }
}
