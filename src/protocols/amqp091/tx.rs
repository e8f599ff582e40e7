//! Transactions: publishes and settlements are buffered until tx.commit.
//!
//! A delivery tag stops being unacknowledged when it is settled, and is restored on rollback. A transaction is limited to
//! [`TRANSACTION_BYTES_MAX`]. RabbitMQ refuses methods that arrive while a commit is pending; here they wait, as they do after any other
//! method.

use amq_protocol::protocol::tx::{AMQPMethod as Class, CommitOk, RollbackOk, SelectOk};

use super::channel::{Channel, Continuation, Mode, unimplemented};
use super::core::{Core, IntoClass, error, merge_settlement};
use super::unacked::TakenDelivery;
use super::{ChannelRequest, PublishRequest, SettleOutcome};
use leveret_amqp::{ProtocolError, ReplyCode};

/// Maximum size of a transaction. Above it, the channel fails with 406.
const TRANSACTION_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Overhead in bytes charged to a publish on top of its body and properties.
const PUBLISH_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Transaction {
    publishes: Vec<PublishRequest>,
    settled: Vec<(TakenDelivery, SettleOutcome)>,
    bytes: usize,
}

impl Transaction {
    /// Keeps a publish for the commit.
    pub fn publish(&mut self, request: PublishRequest) -> Result<(), ProtocolError> {
        let keys: usize = request.extra_keys.iter().map(|key| key.len() + 64).sum();
        self.bytes += PUBLISH_BYTES + request.body.size + request.properties.0.len() + keys;
        if self.bytes > TRANSACTION_BYTES_MAX {
            return Err(error(
                ReplyCode::PreconditionFailed,
                format!("transaction is larger than {TRANSACTION_BYTES_MAX} bytes"),
            ));
        }
        self.publishes.push(request);
        Ok(())
    }

    /// Returns the index, from 0, that the next publish gets in the transaction.
    pub fn next_index(&self) -> u64 {
        self.publishes.len() as u64
    }

    /// Returns the numbers of buffered publishes and settlements.
    pub fn sizes(&self) -> (usize, usize) {
        (self.publishes.len(), self.settled.len())
    }

    /// Buffers a settlement for the commit. Their number is bounded by the channel's unacknowledged deliveries.
    pub fn settle(&mut self, taken: TakenDelivery, outcome: SettleOutcome) {
        self.settled.push((taken, outcome));
    }
}

impl Channel {
    /// The tx class.
    pub(super) fn tx(&mut self, core: &mut Core, method: &Class) -> Result<(), ProtocolError> {
        match method {
            Class::Select(_) => {
                match self.mode {
                    Mode::Plain => self.mode = Mode::Tx(Transaction::default()),
                    Mode::Tx(_) => {}
                    Mode::Confirm(_) => {
                        return Err(error(
                            ReplyCode::PreconditionFailed,
                            "cannot switch from confirm to tx mode",
                        ));
                    }
                }
                core.send(self.id, &Class::SelectOk(SelectOk {}).class());
                Ok(())
            }
            Class::Commit(_) => {
                let Transaction {
                    publishes, settled, ..
                } = self.end_transaction()?;
                let mut settlements = Vec::new();
                for (taken, outcome) in settled {
                    merge_settlement(&mut settlements, taken.settlement(outcome));
                }
                let request = ChannelRequest::Commit {
                    publishes,
                    settlements,
                };
                let ok = Class::CommitOk(CommitOk {}).class();
                self.send_request(core, request, Continuation::Reply(Some(ok)), (90, 20));
                Ok(())
            }
            Class::Rollback(_) => {
                let ended = self.end_transaction()?;
                self.unacked
                    .put_back(ended.settled.into_iter().map(|(taken, _)| taken));
                core.send(self.id, &Class::RollbackOk(RollbackOk {}).class());
                Ok(())
            }
            Class::SelectOk(_) | Class::CommitOk(_) | Class::RollbackOk(_) => Err(unimplemented()),
        }
    }

    /// Takes the current transaction and starts an empty one.
    fn end_transaction(&mut self) -> Result<Transaction, ProtocolError> {
        match &mut self.mode {
            Mode::Tx(transaction) => Ok(std::mem::take(transaction)),
            _ => Err(error(
                ReplyCode::PreconditionFailed,
                "channel is not transactional",
            )),
        }
    }
}

#[cfg(test)]
mod test {
    use bytes::Bytes;

    use super::*;
    use crate::Body;
    use leveret_amqp::RawProperties;

    #[test]
    fn oversized_transaction_is_refused() {
        let publish = |size| PublishRequest {
            exchange: Bytes::new(),
            routing_key: Bytes::new(),
            extra_keys: Vec::new(),
            bcc_count: 0,
            mandatory: false,
            properties: RawProperties::default(),
            body: Body {
                parts: Default::default(),
                size,
            },
            ttl_ms: None,
            confirm: None,
            link: None,
        };
        let mut transaction = Transaction::default();
        assert_eq!(
            transaction.publish(publish(TRANSACTION_BYTES_MAX - PUBLISH_BYTES)),
            Ok(())
        );
        let refused = transaction.publish(publish(0)).unwrap_err();
        assert_eq!(refused.code, ReplyCode::PreconditionFailed);
        assert_eq!(transaction.publishes.len(), 1);
    }
}
