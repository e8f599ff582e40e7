//! The sessions of one shard.
//!
//! Invariants:
//! - A session has at most one owner, and only the owner's commands change it.
//! - A will leaves its session and becomes a duty in one step, so it is never both discarded and published.
//! - A client ID has no session while the queues of its last one are being deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::DEADLINES_MAX;
use super::duties::{MqttDuties, MqttDuty};
use crate::set::model::LateReason;
use crate::set::model::{
    MqttConnect, MqttDisconnect, MqttDutyKind, MqttSessionRecord, OwnerNode, Reply,
};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, SessionId, Timestamp};

/// A shard with this many duties accepts no further will, because due wills pile up while one of their queues is unavailable.
const DUTIES_MAX: usize = 100_000;

#[derive(Default)]
pub(crate) struct ShardSessions {
    records: BTreeMap<String, MqttSessionRecord>,
    deadlines: BTreeSet<(Timestamp, String)>,
    /// The client ID of each owner.
    owners: BTreeMap<(OwnerNode, SessionId), String>,
    pub duties: MqttDuties,
}

impl ShardSessions {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn starting_at(&self, first: &str) -> impl Iterator<Item = (&String, &MqttSessionRecord)> {
        self.records
            .range::<str, _>((Bound::Included(first), Bound::Unbounded))
    }

    pub fn owner_nodes(&self) -> impl Iterator<Item = OwnerNode> {
        let first = self.owners.keys().next().map(|(node, _)| *node);
        std::iter::successors(first, |node| {
            Some(
                self.owners
                    .range((
                        Bound::Excluded((*node, SessionId(u64::MAX))),
                        Bound::Unbounded,
                    ))
                    .next()?
                    .0
                    .0,
            )
        })
    }

    pub fn owners_on(&self, node: OwnerNode) -> impl Iterator<Item = SessionId> {
        self.owners
            .range((node, SessionId(0))..=(node, SessionId(u64::MAX)))
            .map(|((_, owner), _)| *owner)
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    fn take(&mut self, client_id: &str) -> Option<MqttSessionRecord> {
        let (client_id, record) = self.records.remove_entry(client_id)?;
        if let Some(at) = record.deadline() {
            self.deadlines.remove(&(at, client_id));
        }
        if let Some((owner, node)) = record.owner {
            self.owners.remove(&(node, owner));
        }
        Some(record)
    }

    pub fn insert(&mut self, client_id: String, record: MqttSessionRecord) {
        self.take(&client_id);
        self.deadlines
            .extend(record.deadline().map(|at| (at, client_id.clone())));
        self.owners.extend(
            record
                .owner
                .map(|(owner, node)| ((node, owner), client_id.clone())),
        );
        self.records.insert(client_id, record);
    }

    /// Changes a session, and then applies its deadlines that have passed.
    fn change(
        &mut self,
        client_id: &str,
        now: Timestamp,
        change: impl FnOnce(&mut MqttSessionRecord),
    ) {
        let Some(mut record) = self.take(client_id) else {
            return;
        };
        change(&mut record);
        let is_due = |record: &MqttSessionRecord| record.deadline().is_some_and(|at| at <= now);
        if is_due(&record)
            && let Some(will) = record.will.take()
        {
            self.duties.add(client_id, MqttDuty::PublishWill(will), now);
        }
        if is_due(&record) {
            self.duties.add(client_id, MqttDuty::EndSession, now);
        } else {
            self.insert(client_id.to_owned(), record);
        }
    }

    /// Returns the reply if the connection does not get the session yet.
    pub fn connect(
        &mut self,
        client_id: String,
        session: SessionId,
        connect: MqttConnect,
        now: Timestamp,
    ) -> Result<(), Reply> {
        if let Some((owner, node)) = self.records.get(&client_id).and_then(|record| record.owner) {
            if owner == session {
                return Ok(());
            }
            self.duties
                .insert(&client_id, owner.0, MqttDuty::CloseOwner(owner, node));
            if connect.displaces != Some(owner) {
                return Err(Reply::InUse);
            }
        }
        self.change(&client_id, now, |record| {
            record.release(now);
            if connect.clean_start {
                record.expiry = Some(Millis(0));
                record.offline_since = now;
            }
        });
        if self.duties.has(MqttDutyKind::EndSession, &client_id) {
            return Err(Reply::Late(LateReason::SessionHasDuties));
        }
        if connect.clean_start && connect.has_definitions {
            self.duties.add(&client_id, MqttDuty::EndSession, now);
            return Err(Reply::Late(LateReason::SessionHasDuties));
        }
        let is_full = connect.will.is_some() && self.duties.len() >= DUTIES_MAX;
        if is_full
            || (connect.awaits_wills && self.duties.has(MqttDutyKind::PublishWill, &client_id))
        {
            // The session must not expire while its client waits.
            self.change(&client_id, now, |record| record.offline_since = now);
            return Err(Reply::Late(LateReason::SessionHasDuties));
        }
        self.duties.stop_retaining(&client_id, u64::MAX);
        let existing = self.take(&client_id);
        let record = MqttSessionRecord {
            owner: Some((session, connect.node)),
            is_resumed: existing.is_some(),
            expiry: connect.expiry,
            will: connect.will,
            ..existing.unwrap_or_default()
        };
        self.insert(client_id, record);
        Ok(())
    }

    fn owned_by(
        &mut self,
        client_id: &str,
        session: SessionId,
    ) -> Result<&mut MqttSessionRecord, Reply> {
        self.records
            .get_mut(client_id)
            .filter(|record| record.is_owned_by(session))
            .ok_or(Reply::InUse)
    }

    pub fn save_flows(
        &mut self,
        client_id: &str,
        session: SessionId,
        flows: Bytes,
    ) -> Result<(), Reply> {
        self.owned_by(client_id, session)
            .map(|record| record.flows = flows)
    }

    pub fn disconnect(
        &mut self,
        client_id: &str,
        session: SessionId,
        last: MqttDisconnect,
        now: Timestamp,
    ) -> Result<(), Reply> {
        let record = self.owned_by(client_id, session)?;
        record.expiry = last.expiry;
        record.queues = last.queues.unwrap_or(record.queues);
        record.will.take_if(|_| last.discards_will);
        if let Some(flows) = last.flows {
            record.flows = flows;
        }
        self.change(client_id, now, |record| _ = record.release(now));
        Ok(())
    }

    pub fn adopt(&mut self, mut client_ids: Vec<String>, expiry: Option<Millis>, now: Timestamp) {
        client_ids.retain(|client_id| !self.records.contains_key(client_id));
        for client_id in client_ids {
            // The lost entries may have finished that duty, and the queues may belong to a later session.
            self.duties.cancel(MqttDutyKind::EndSession, &client_id);
            self.insert(
                client_id,
                MqttSessionRecord {
                    expiry,
                    offline_since: now,
                    queues: 1,
                    ..MqttSessionRecord::default()
                },
            );
        }
    }

    pub fn expire(&mut self, now: Timestamp) {
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now);
        for (_, client_id) in due.take(DEADLINES_MAX.get()).cloned().collect::<Vec<_>>() {
            self.change(&client_id, now, |_| {});
        }
    }

    /// O(sessions).
    pub fn resume(&mut self, now: Timestamp) {
        let restart = |(_, client_id): (Timestamp, String)| {
            let record = self.records.get_mut(&client_id)?;
            record.offline_since = now;
            Some((record.deadline()?, client_id))
        };
        self.deadlines = std::mem::take(&mut self.deadlines)
            .into_iter()
            .filter_map(restart)
            .collect();
    }

    pub fn release_node(&mut self, failed: OwnerNode, now: Timestamp) {
        for owner in Vec::from_iter(self.owners_on(failed)) {
            self.release_owner(failed, owner, now);
        }
    }

    pub fn release_owner(&mut self, node: OwnerNode, owner: SessionId, now: Timestamp) {
        if let Some(client_id) = self.owners.get(&(node, owner)).cloned() {
            self.change(&client_id, now, |record| _ = record.release(now));
        }
    }
}

impl Stored for ShardSessions {
    fn put(&self, out: &mut Vec<u8>) {
        self.duties.put(out);
        self.records.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut sessions = Self {
            duties: Stored::get(from)?,
            ..Self::default()
        };
        for _ in 0..from.varint()? {
            sessions.insert(Stored::get(from)?, Stored::get(from)?);
        }
        Ok(sessions)
    }
}
