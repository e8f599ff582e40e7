//! Applies the commands that MQTT has at feature level 6, and the events that affect its sessions.

use super::{DEADLINES_PER_COMMAND_MAX, LegacyMqttState};
use crate::mqtt::{SharedSubscriptions, mqtt_queue_names};
use crate::{MqttCommand, MqttSessionChange, MqttSessionKey, Vhost, VhostTable};
use leveret_base::{BrokerError, ErrorCode, NodeId, QueueId, SessionId, Timestamp};
use leveret_queue::set::mqtt::{MqttSessionRecord, OwnerNode};

/// The vhosts and names of queues that are no longer needed.
type EndedQueues = Vec<(String, String)>;

/// The context of one command, and the queues that it has ended.
struct Step<'a> {
    now: Timestamp,
    shared: &'a mut SharedSubscriptions,
    ended: EndedQueues,
}

impl LegacyMqttState {
    /// Restarts the expiry and the will delay of each session without an owner, because no client could connect during an outage.
    /// O(sessions).
    pub(crate) fn resume(&mut self, now: Timestamp) {
        for (_, key) in std::mem::take(&mut self.deadlines) {
            if let Some(mut record) = self.sessions.remove(&key) {
                record.offline_since = now;
                self.put(key, record);
            }
        }
    }

    /// Applies a command. The caller must then delete the queues of the sessions and shared subscriptions that have ended.
    pub(crate) fn change(
        &mut self,
        command: MqttCommand,
        vhosts: &VhostTable,
        shared: &mut SharedSubscriptions,
        now: Timestamp,
    ) -> Result<EndedQueues, BrokerError> {
        let mut step = Step {
            now,
            shared,
            ended: EndedQueues::new(),
        };
        match command {
            MqttCommand::Session(key, session, MqttSessionChange::AskOwnerToLeave) => {
                vhosts.require(&key.0)?;
                let owner = self.session(&key).and_then(|record| record.owner);
                self.displaced_count += u64::from(owner.is_some_and(|(owner, _)| owner != session));
            }
            MqttCommand::Session(key, session, change) => {
                let vhost = vhosts.require(&key.0)?;
                self.change_session(key, session, change, vhost, &mut step)?
            }
            MqttCommand::Retain(vhost, message, limits) => {
                vhosts.require(&vhost)?;
                self.retained.put(vhost, message, limits, step.now)?
            }
            MqttCommand::Expire => {
                self.retained.expire(step.now, DEADLINES_PER_COMMAND_MAX);
                let due = self
                    .deadlines
                    .iter()
                    .take_while(|(at, _)| *at <= step.now)
                    .take(DEADLINES_PER_COMMAND_MAX);
                for key in due.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
                    if let Some(record) = self.take(&key) {
                        self.keep_or_end_session(key, record, &mut step);
                    }
                }
            }
            MqttCommand::WillsPublished(numbers) => numbers
                .iter()
                .for_each(|number| drop(self.due_wills.remove(number))),
            _ => {
                return Err(crate::precondition(
                    "the command needs feature level 7".to_owned(),
                ));
            }
        }
        Ok(step.ended)
    }

    fn change_session(
        &mut self,
        key: MqttSessionKey,
        session: SessionId,
        change: MqttSessionChange,
        vhost: &Vhost,
        step: &mut Step<'_>,
    ) -> Result<(), BrokerError> {
        match (
            self.is_owner(&key, session),
            matches!(change, MqttSessionChange::Connect { .. }),
        ) {
            // A command is sent again if its reply was lost.
            (true, true) => return Ok(()),
            (false, false) => {
                return Err(BrokerError::new(
                    ErrorCode::ResourceLocked,
                    "another connection has taken the session over",
                ));
            }
            _ => {}
        }
        let existing = self.take(&key);
        let (exists, mut record) = (existing.is_some(), existing.unwrap_or_default());
        match change {
            MqttSessionChange::Connect {
                node,
                clean_start,
                expiry,
                will,
            } => {
                self.release(&mut record, true, step.now);
                let has_ended = clean_start || record.ends_at().is_some_and(|end| end <= step.now);
                if record.deadline().is_some_and(|at| at <= step.now) {
                    self.make_will_due(&key.0, &mut record);
                }
                if has_ended {
                    self.end_session(&key, std::mem::take(&mut record), step);
                }
                // Queues without a record come from RabbitMQ's definitions.
                let has_queue = mqtt_queue_names(&key.1)
                    .iter()
                    .any(|name| vhost.queue_named(name.as_bytes()).is_some());
                // The caller deletes the queues of an ended session only after this returns.
                record.is_resumed = !has_ended && (exists || has_queue);
                record.owner = Some((
                    session,
                    OwnerNode {
                        pipe: node,
                        closings: 0,
                    },
                ));
                record.expiry = expiry;
                record.will = will;
            }
            MqttSessionChange::Disconnect {
                expiry,
                discards_will,
                flows,
            } => {
                self.release(&mut record, false, step.now);
                (record.expiry, record.flows) = (expiry, flows.unwrap_or(record.flows));
                record.will.take_if(|_| discards_will);
            }
            MqttSessionChange::AskOwnerToLeave => {}
            MqttSessionChange::SaveFlows(flows) => record.flows = flows,
            MqttSessionChange::Share {
                queue,
                subscription: Some(subscription),
            } => step.shared.join(&key, queue, subscription, QueueId(0)),
            MqttSessionChange::Share {
                queue,
                subscription: None,
            } => step.ended.extend(step.shared.leave(&key, queue)),
        }
        self.keep_or_end_session(key, record, step);
        Ok(())
    }

    /// Applies a session's deadlines that have passed, and stores what is left of it.
    fn keep_or_end_session(
        &mut self,
        key: MqttSessionKey,
        mut record: MqttSessionRecord,
        step: &mut Step<'_>,
    ) {
        if record.deadline().is_some_and(|at| at <= step.now) {
            self.make_will_due(&key.0, &mut record);
        }
        match record.deadline().is_some_and(|at| at <= step.now) {
            true => self.end_session(&key, record, step),
            false => self.put(key, record),
        }
    }

    fn end_session(
        &mut self,
        key @ (vhost, client_id): &MqttSessionKey,
        mut record: MqttSessionRecord,
        step: &mut Step<'_>,
    ) {
        self.make_will_due(vhost, &mut record);
        for name in mqtt_queue_names(client_id) {
            step.ended.push((vhost.clone(), name));
        }
        step.ended
            .extend(step.shared.leave_all(key, QueueId(u64::MAX)));
    }

    /// Takes the sessions from the connections of a node's incarnations up to `incarnation`, or of every node.
    pub(crate) fn release_sessions(
        &mut self,
        node: Option<NodeId>,
        incarnation: u64,
        now: Timestamp,
    ) {
        let is_lost = |(_, OwnerNode { pipe: owner, .. }): (SessionId, OwnerNode)| {
            node.is_none_or(|node| owner.node == node) && owner.incarnation <= incarnation
        };
        let lost = self
            .sessions
            .iter()
            .filter(|(_, record)| record.owner.is_some_and(is_lost));
        for key in lost.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            if let Some(mut record) = self.take(&key) {
                // The next `Expire` handles its deadlines, and its sender deletes the messages of the queues that go.
                self.release(&mut record, true, now);
                self.put(key, record);
            }
        }
    }
}
