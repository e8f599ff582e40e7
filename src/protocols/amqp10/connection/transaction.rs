//! Local transactions. The connection buffers their messages and settlements until they are discharged.
//!
//! The core commits them atomically. A commit that it refuses is rolled back.

use std::ops::RangeInclusive;

use bytes::Bytes;

use leveret_amqp10_codec::fields::{DeclareField, DischargeField, TransactionField};
use leveret_base::{BrokerError, ErrorCause};
use leveret_client::{ChannelRequest, Lease, SettleOutcome, Settlement};
use leveret_core::Publication;
use leveret_transport::SessionRequest;

use super::incoming::{IncomingDelivery, rejected};
use super::jobs::{JobEnd, JobStep};
use super::outgoing::{settle_outcome, settled_by_sender};
use super::{Amqp10Connection, channel_of};
use crate::frame::{Amqp10Error, error};
use crate::message::section_value;
use crate::types::{Value, descriptor};

const TRANSACTIONS_MAX: usize = 1024;
/// The most that a connection's transactions buffer together. Each message and settlement counts [`ENTRY_BYTES`] more.
const BUFFERED_BYTES_MAX: usize = 128 * 1024 * 1024;
const ENTRY_BYTES: usize = 256;

struct TransactionalSettlement {
    session: u16,
    delivery: u64,
    lease: Lease,
    outcome: SettleOutcome,
    /// The outcome to send back, if the client has left the delivery unsettled. It then stays with its link until the commit.
    unsettled_state: Option<Value>,
}

#[derive(Default)]
pub(super) struct OpenTransaction {
    /// The session and the handle of the link that declared it.
    coordinator: (u16, u32),
    messages: Vec<Publication>,
    settlements: Vec<TransactionalSettlement>,
    bytes: usize,
    failure: Option<String>,
}

/// A commit that has not been answered.
pub(super) struct PendingDischarge {
    id: u64,
    session: u16,
    delivery: u32,
}

fn unknown_id() -> Amqp10Error {
    error("transaction:unknown-id", "the transaction does not exist")
}

/// Returns the error of a commit that the core has failed.
pub(super) fn commit_error(cause: BrokerError) -> Amqp10Error {
    match cause.cause {
        ErrorCause::CommitOutcomeUnknown => {
            error("internal-error", "the outcome of the commit is unknown")
        }
        ErrorCause::CommitRefused => error("transaction:rollback", "a queue is full"),
        _ => error("transaction:rollback", cause.text),
    }
}

fn transaction_id(value: &Value) -> Result<u64, Amqp10Error> {
    value
        .field(DischargeField::TxnId)
        .binary()
        .and_then(|id| id[..].try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(unknown_id)
}

impl Amqp10Connection {
    /// Returns the transaction that a state names, and counts `bytes` against the limit. Beyond it, the transaction can only roll back.
    fn transaction(
        &mut self,
        state: &Value,
        bytes: usize,
    ) -> Result<&mut OpenTransaction, Amqp10Error> {
        let total: usize = self
            .transactions
            .values()
            .map(|transaction| transaction.bytes)
            .sum();
        let transaction = self
            .transactions
            .get_mut(&transaction_id(state)?)
            .ok_or_else(unknown_id)?;
        if total + bytes > BUFFERED_BYTES_MAX {
            let text = "the connection's transactions exceed 128 MiB";
            transaction.failure = Some(text.to_owned());
            return Err(error("resource-limit-exceeded", text));
        }
        transaction.bytes += bytes;
        Ok(transaction)
    }

    /// Buffers a message, and returns its provisional outcome.
    pub(super) fn publish_later(
        &mut self,
        state: &Value,
        mut message: Publication,
    ) -> Result<Value, Amqp10Error> {
        let transaction = self.transaction(
            state,
            message.body.len() + message.properties.0.len() + ENTRY_BYTES,
        )?;
        // A buffered message must not keep the whole read buffer alive.
        message.body = Bytes::copy_from_slice(&message.body);
        transaction.messages.push(message);
        Ok(Value::composite(
            descriptor::TRANSACTIONAL_STATE,
            [
                state.field(TransactionField::TxnId).clone(),
                Value::composite(descriptor::ACCEPTED, []),
            ],
        ))
    }

    pub(super) fn settle_later(
        &mut self,
        number: u16,
        deliveries: RangeInclusive<u64>,
        (is_settled, has_timed_out): (bool, bool),
        state: &Value,
    ) -> Result<(), Amqp10Error> {
        let wanted = state.field(TransactionField::Outcome);
        let outcome = settle_outcome(wanted)?;
        let Some(session) = self.sessions.get_mut(&number) else {
            return Ok(());
        };
        let code = wanted.code().unwrap_or(descriptor::RELEASED);
        let unsettled_state = (!is_settled).then(|| Value::composite(code, []));
        let settlement = |(delivery, (_, lease))| TransactionalSettlement {
            session: number,
            delivery,
            lease,
            outcome,
            unsettled_state: unsettled_state.clone(),
        };
        let settlements: Vec<_> = session
            .unsettled
            .range(deliveries)
            .map(settlement)
            .collect();
        settlements
            .iter()
            .filter(|_| is_settled)
            .for_each(|one| session.unsettled.remove(one.delivery));
        self.io.budget.spend(settlements.len() * ENTRY_BYTES);
        let transaction = self.transaction(state, settlements.len() * ENTRY_BYTES)?;
        if has_timed_out {
            transaction.failure =
                Some("a delivery had timed out, and its message was requeued".to_owned());
        }
        transaction.settlements.extend(settlements);
        Ok(())
    }

    pub(super) fn on_transaction_request(
        &mut self,
        number: u16,
        handle: u32,
        delivery: &IncomingDelivery,
        message: &[u8],
    ) -> Result<(), Amqp10Error> {
        let request = section_value(message, descriptor::VALUE).unwrap_or_default();
        let known = |id: &u64| self.transactions.contains_key(id);
        let state = match (request.code(), transaction_id(&request).ok().filter(known)) {
            (Some(descriptor::DECLARE), _) if !request.field(DeclareField::GlobalId).is_null() => {
                rejected(&error(
                    "not-implemented",
                    "distributed transactions are not supported",
                ))
            }
            (Some(descriptor::DECLARE), _) if self.transactions.len() >= TRANSACTIONS_MAX => {
                rejected(&error(
                    "resource-limit-exceeded",
                    "a connection has at most 1,024 open transactions",
                ))
            }
            (Some(descriptor::DECLARE), _) => {
                self.last_transaction += 1;
                self.transactions.insert(
                    self.last_transaction,
                    OpenTransaction {
                        coordinator: (number, handle),
                        ..OpenTransaction::default()
                    },
                );
                Value::composite(
                    descriptor::DECLARED,
                    [Value::Binary(
                        self.last_transaction.to_be_bytes().to_vec().into(),
                    )],
                )
            }
            (Some(descriptor::DISCHARGE), None) => rejected(&unknown_id()),
            (Some(descriptor::DISCHARGE), Some(id)) => {
                let discharge = PendingDischarge {
                    id,
                    session: number,
                    delivery: delivery.id,
                };
                if request.field(DischargeField::Fail).is_true() {
                    self.roll_back(discharge);
                } else {
                    self.commit(discharge);
                }
                return Ok(());
            }
            _ => {
                return Err(error(
                    "decode-error",
                    "a message to a coordinator must be 'declare' or 'discharge'",
                ));
            }
        };
        if let Some((session, _)) = self.open_session(number) {
            session.add_outcome(delivery.id, state);
        }
        Ok(())
    }

    fn commit(&mut self, discharge: PendingDischarge) {
        let Some(transaction) = self.transactions.get_mut(&discharge.id) else {
            return;
        };
        if let Some(reason) = transaction.failure.take() {
            return self.on_committed(discharge, Some(error("transaction:rollback", reason)));
        }
        // The client may have settled a delivery outside the transaction since.
        transaction.settlements.retain(|one| {
            let unsettled = self
                .sessions
                .get(&one.session)
                .and_then(|session| session.unsettled.get(one.delivery));
            one.unsettled_state.is_none() || unsettled.is_some_and(|(_, lease)| lease == one.lease)
        });
        let mut settlements = Vec::new();
        for one in &transaction.settlements {
            Settlement::append(&mut settlements, one.lease, one.outcome);
        }
        let needs_queue = |message: Publication| {
            let names_queue = message.exchange.is_empty();
            (message, names_queue)
        };
        let messages = std::mem::take(&mut transaction.messages)
            .into_iter()
            .map(needs_queue)
            .collect();
        let commit = SessionRequest::Commit(channel_of(discharge.session), messages, settlements);
        self.start_job([JobStep(commit)], JobEnd::Committed(discharge));
    }

    pub(super) fn on_committed(
        &mut self,
        discharge: PendingDischarge,
        failure: Option<Amqp10Error>,
    ) {
        if failure.is_some() {
            self.abandon_transaction(discharge.id);
        }
        let settlements = self
            .transactions
            .remove(&discharge.id)
            .unwrap_or_default()
            .settlements;
        for one in settlements {
            if let Some((state, session)) =
                one.unsettled_state.zip(self.sessions.get_mut(&one.session))
            {
                session.unsettled.remove(one.delivery);
                self.send_in_order(
                    one.session,
                    settled_by_sender(one.delivery as u32, one.delivery as u32, state),
                );
            }
        }
        self.on_discharged(&discharge, failure);
    }

    fn roll_back(&mut self, discharge: PendingDischarge) {
        self.abandon_transaction(discharge.id);
        let requeue = ChannelRequest::SettleAndWait(std::mem::take(&mut self.settlements));
        self.start_job(
            [JobStep::channel(discharge.session, requeue)],
            JobEnd::RolledBack(discharge),
        );
    }

    pub(super) fn on_discharged(
        &mut self,
        discharge: &PendingDischarge,
        failure: Option<Amqp10Error>,
    ) {
        if let Some((session, _)) = self.open_session(discharge.session) {
            session.add_outcome(
                discharge.delivery,
                failure.as_ref().map(rejected).unwrap_or_default(),
            );
            self.touch(discharge.session);
        }
    }

    /// Drops a transaction's messages, and requeues the deliveries that the client has settled in it.
    fn abandon_transaction(&mut self, id: u64) {
        for one in self
            .transactions
            .remove(&id)
            .unwrap_or_default()
            .settlements
            .iter()
            .filter(|one| one.unsettled_state.is_none())
        {
            Settlement::append(
                &mut self.settlements,
                one.lease,
                SettleOutcome::RequeueFailed,
            );
        }
    }

    /// Hands a detaching link's unsettled deliveries to the transactions that will settle them, so that they are not requeued.
    pub(super) fn keep_for_transactions(&mut self, number: u16, handle: u32) {
        let Some(session) = self.sessions.get_mut(&number) else {
            return;
        };
        for one in self
            .transactions
            .values_mut()
            .flat_map(|transaction| &mut transaction.settlements)
        {
            if one.session == number
                && session.unsettled.get(one.delivery) == Some((handle, one.lease))
            {
                session.unsettled.remove(one.delivery);
                one.unsettled_state = None;
            }
        }
    }

    /// Makes the transactions that settle a message of this session roll back, because it may have been requeued.
    pub(super) fn fail_transactions(&mut self, session: u16, reason: &str) {
        for transaction in self.transactions.values_mut() {
            if transaction
                .settlements
                .iter()
                .any(|one| one.session == session)
            {
                transaction.failure = Some(reason.to_owned());
            }
        }
    }

    /// Rolls back the transactions of the selected coordinator links.
    pub(super) fn roll_back_transactions(&mut self, is_selected: impl Fn((u16, u32)) -> bool) {
        let selected = self
            .transactions
            .iter()
            .filter(|(_, transaction)| is_selected(transaction.coordinator));
        selected
            .map(|(id, _)| *id)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.abandon_transaction(id));
    }
}
