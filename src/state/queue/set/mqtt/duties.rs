//! The work that a shard leaves to its leader. It is replicated, so that the next leader finishes it.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};

use crate::set::model::{MqttDutyId, MqttDutyKind, MqttWill, OwnerNode};
use leveret_base::{SessionId, Timestamp, fields, variants};

/// One task for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MqttDuty {
    /// Tell this connection that another wants its session.
    CloseOwner(SessionId, OwnerNode),
    /// Delete the queues and the shared subscriptions of a session that has ended.
    EndSession,
    /// Publish a will.
    PublishWill(Box<MqttWill>),
}

#[derive(Default)]
pub(crate) struct MqttDuties {
    pending: BTreeMap<MqttDutyId, MqttDuty>,
    last_number: u64,
}

fn of_client(kind: MqttDutyKind, client_id: &str) -> RangeInclusive<MqttDutyId> {
    let id = |number| MqttDutyId {
        kind,
        client_id: client_id.to_owned(),
        number,
    };
    id(0)..=id(u64::MAX)
}

impl MqttDuties {
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    pub fn add(&mut self, client_id: &str, duty: MqttDuty, now: Timestamp) {
        // The time keeps the numbers unique after a recovery has lost entries.
        self.last_number = now.0.saturating_mul(1024).max(self.last_number + 1);
        self.insert(client_id, self.last_number, duty);
    }

    pub fn insert(&mut self, client_id: &str, number: u64, duty: MqttDuty) {
        let kind = match duty {
            MqttDuty::CloseOwner(..) => MqttDutyKind::CloseOwner,
            MqttDuty::EndSession => MqttDutyKind::EndSession,
            MqttDuty::PublishWill(_) => MqttDutyKind::PublishWill,
        };
        self.pending.insert(
            MqttDutyId {
                kind,
                client_id: client_id.to_owned(),
                number,
            },
            duty,
        );
    }

    pub fn has(&self, kind: MqttDutyKind, client_id: &str) -> bool {
        self.pending
            .range(of_client(kind, client_id))
            .next()
            .is_some()
    }

    /// See [`crate::set::mqtt::MqttAction::CheckDuty`].
    pub fn check(&self, id: &MqttDutyId) -> bool {
        self.pending
            .get(id)
            .is_some_and(|duty| !matches!(duty, MqttDuty::PublishWill(will) if !will.retain))
    }

    pub fn cancel(&mut self, kind: MqttDutyKind, client_id: &str) {
        while let Some((id, _)) = self.pending.range(of_client(kind, client_id)).next() {
            self.finish(&id.clone());
        }
    }

    pub fn finish(&mut self, id: &MqttDutyId) {
        self.pending.remove(id);
    }

    /// Keeps a client's due wills up to this number from being retained.
    pub fn stop_retaining(&mut self, client_id: &str, last: u64) {
        for (id, duty) in self
            .pending
            .range_mut(of_client(MqttDutyKind::PublishWill, client_id))
        {
            if let MqttDuty::PublishWill(will) = duty {
                will.retain &= id.number > last;
            }
        }
    }

    pub fn after(
        &self,
        kind: MqttDutyKind,
        after: Option<MqttDutyId>,
    ) -> impl Iterator<Item = (&MqttDutyId, &MqttDuty)> {
        let start = after.map_or_else(
            || Bound::Included(of_client(kind, "").into_inner().0),
            Bound::Excluded,
        );
        self.pending
            .range((start, Bound::Unbounded))
            .take_while(move |(id, _)| id.kind == kind)
    }
}

variants!(MqttDuty { 0 => CloseOwner(session, node), 1 => EndSession, 2 => PublishWill(will) });
fields!(MqttDuties {
    pending,
    last_number
});
