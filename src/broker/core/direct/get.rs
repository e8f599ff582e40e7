//! Turns a broker set's reply to a get into the answer for the client.

use bytes::Bytes;

use leveret_base::{BrokerError, ErrorCode};
use leveret_client::{ChannelAnswer, Lease};
use leveret_control::{ReadError, SetHandle};
use leveret_queue::batch;
use leveret_queue::set::{Command, Delivery, Outcome, Reply, SendState};
use leveret_topology::{QueueKind, QueueRecord};

use crate::node::caller::Caller;
use crate::observe::stats::QueueType;
use crate::rules::answers::{channel_error, no_queue, saturating_count};
use crate::rules::headers::{with_annotations, with_count_headers};

/// Returns messages to their queue as if they had not been delivered.
pub(super) fn return_unread(handle: &SetHandle, delivery: &Delivery, no_ack: bool) {
    let (consumer, first, last) = (delivery.consumer, delivery.first_no, delivery.last_no());
    let settle = |outcome| Command::Settle {
        consumer,
        first,
        last,
        outcome,
    };
    handle.push(&settle(Outcome::Mark(SendState::Unsent)));
    handle.push(&if no_ack {
        Command::Detach { consumer }
    } else {
        settle(Outcome::Requeue { failed: false })
    });
    handle.kick();
}

impl Caller {
    fn queue_exists(&self, record: &QueueRecord) -> bool {
        let topology = self.node.cluster.topology();
        topology.read(|topology| topology.queue_by_id(record.id).is_some())
    }

    pub(crate) async fn build_get_answer(
        &self,
        reply: Option<Reply>,
        handle: &SetHandle,
        record: &QueueRecord,
        no_ack: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        let (delivery, ready) = match reply {
            Some(Reply::Got { delivery, ready }) => (delivery, ready),
            Some(Reply::NoQueue) if !self.queue_exists(record) => {
                return Err(no_queue(&record.name, &record.vhost));
            }
            // The queue exists but is not in this broker set: it is being moved or created.
            Some(Reply::GotNothing | Reply::NoQueue) => return Ok(self.get_empty(record)),
            Some(_) => return Err(no_queue(&record.name, &record.vhost)),
            None if self.node.supervisor.is_stopping() => return Err(BrokerError::shutdown()),
            None => {
                let (title, cause) = (record.title(), self.node.stall_cause());
                let text = format!("the outcome of a get from {title} is unknown: {cause}");
                return Err(BrokerError::new(ErrorCode::ResourceError, text));
            }
        };
        let memory = &self.node.memory;
        let payload = memory.load(handle, delivery.run(), delivery.size).await;
        if no_ack && !payload.as_ref().is_err_and(ReadError::may_pass) {
            // Otherwise the error closes the holder, which returns the message to its queue.
            let sent = Command::Grant {
                consumer: delivery.consumer,
                add: 1,
            };
            if handle.outbox().set().is_local() {
                handle.push(&sent);
                handle.kick();
            } else {
                handle.outbox().push_deferred(&sent);
            }
        }
        self.get_ok((handle, payload), (&delivery, ready), record, no_ack)
    }

    pub(crate) fn get_empty(&self, record: &QueueRecord) -> ChannelAnswer {
        self.node.stats.get_empty.add(QueueType::of(record.kind), 1);
        ChannelAnswer::GetEmpty
    }

    /// Builds the answer for a message, from the payload of its entry.
    pub(crate) fn get_ok(
        &self,
        (handle, payload): (&SetHandle, Result<Bytes, ReadError>),
        (delivery, ready): (&Delivery, u64),
        record: &QueueRecord,
        no_ack: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        if payload.as_ref().is_err_and(ReadError::must_wait) {
            return_unread(handle, delivery, no_ack);
            return Ok(self.get_empty(record));
        }
        let (stats, position) = (&self.node.stats, delivery.first);
        let unreadable = |error: &dyn std::fmt::Display| {
            tracing::error!(?position, %error, "a message cannot be read");
            stats.unreadable.inc();
            let text = format!("failed to read a message of {}", record.title());
            channel_error(ErrorCode::InternalError, text)
        };
        let payload = payload.map_err(|error| unreadable(&error))?;
        let mut message =
            batch::message(&payload, position.slot()).map_err(|error| unreadable(&error))?;
        if delivery.redelivered {
            message.properties = with_annotations(
                message.properties,
                handle.annotations(record.id, position, 1).get(&position),
            );
        }
        stats.record_get(QueueType::of(record.kind), no_ack, delivery.redelivered, 1);
        let counts = record.kind == QueueKind::Quorum;
        let properties =
            leveret_amqp::RawProperties(with_count_headers(&message, counts, delivery));
        let lease = Lease {
            consumer: delivery.consumer,
            no: delivery.first_no,
        };
        Ok(ChannelAnswer::GetOk {
            lease: (!no_ack).then_some(lease),
            redelivered: delivery.redelivered,
            exchange: message.exchange,
            routing_key: message.routing_key,
            properties,
            body: message.body,
            messages: saturating_count(ready),
            traced: message.flags.traced,
        })
    }
}
