//! Receives the core's answers, confirms and deliveries, and describes the connection for the management API.

use std::ops::RangeInclusive;

use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, ChannelId, Clock, ConsumerId, ErrorCause, WallClock};
use leveret_client::{
    ChannelAnswer, ChannelState, CreditReport, FailedOperation, Frontend, Lease, OutgoingMessage,
};

use super::incoming::{LinkTarget, rejected};
use super::outgoing::OutgoingLink;
use super::session::{LinkEnd, LinkSession};
use super::{Amqp10Connection, channel_of};
use crate::frame::error;
use crate::message::{bare_sections, to_table};
use crate::types::{Value, descriptor};

pub(super) fn session_of(channel: ChannelId) -> u16 {
    channel.0.wrapping_sub(1)
}

impl Amqp10Connection {
    /// Returns a consumer's link, and whether its session can send a transfer.
    fn link_of(&mut self, consumer: ConsumerId) -> Option<(&mut OutgoingLink, bool)> {
        let (number, handle) = *self.consumers.get(&consumer)?;
        let session = self.sessions.get_mut(&number)?;
        let can_transfer = session.can_transfer();
        Some((session.outgoing(handle)?, can_transfer))
    }

    fn describe_link(&self, handle: u32, link: &LinkEnd) -> Option<Value> {
        let text = |text: &Option<String>| text.clone().map_or(Value::Null, Value::String);
        let (name, counts, own) = match link {
            LinkEnd::Detached => return None,
            LinkEnd::Incoming(link) => (
                &link.name,
                [link.delivery_count, link.credit],
                vec![
                    (
                        "snd_settle_mode",
                        Value::string(
                            ["unsettled", "settled", "mixed"][usize::from(link.settle_mode.min(2))],
                        ),
                    ),
                    ("target_address", text(&link.address)),
                    (
                        "max_message_size",
                        Value::ULong(self.peer.message_bytes_max),
                    ),
                    ("unconfirmed_messages", Value::UInt(link.unconfirmed)),
                ],
            ),
            LinkEnd::Outgoing(link) => {
                let filter = |(name, filter): &(Value, Value)| {
                    let descriptor = if let Value::Described(pair) = filter {
                        pair.0.clone()
                    } else {
                        Value::Null
                    };
                    Value::map(
                        Value::String,
                        [
                            ("name", name.clone()),
                            ("descriptor", descriptor),
                            ("value", filter.inner().clone()),
                        ],
                    )
                };
                (
                    &link.name,
                    [link.delivery_count, link.credit],
                    vec![
                        ("source_address", text(&link.address)),
                        ("queue_name", text(&link.queue)),
                        ("send_settled", Value::Boolean(link.sends_settled)),
                        (
                            "max_message_size",
                            link.message_bytes_max
                                .map_or(Value::string("unlimited"), Value::ULong),
                        ),
                        (
                            "filter",
                            Value::List(link.filters.accepted.iter().map(filter).collect()),
                        ),
                    ],
                )
            }
        };
        let common = [
            ("handle", handle),
            ("delivery_count", counts[0]),
            ("credit", counts[1]),
        ]
        .map(|(name, count)| (name, Value::UInt(count)));
        Some(Value::map(
            Value::String,
            common
                .into_iter()
                .chain([("link_name", Value::string(name))])
                .chain(own),
        ))
    }

    fn describe_session(&self, session: &LinkSession) -> Value {
        let links = |is_incoming: bool| {
            let selected = session
                .links
                .iter()
                .filter(|(_, link)| matches!(link, LinkEnd::Incoming(_)) == is_incoming);
            Value::List(
                selected
                    .filter_map(|(handle, link)| self.describe_link(*handle, link))
                    .collect(),
            )
        };
        let counts = [
            ("channel_number", session.number.into()),
            ("handle_max", session.handle_max),
            ("next_incoming_id", session.next_incoming_id),
            (
                "incoming_window",
                if session.is_window_shut {
                    0
                } else {
                    session.incoming_window
                },
            ),
            ("next_outgoing_id", session.next_outgoing_id),
            ("remote_incoming_window", session.remote_incoming_window),
            ("remote_outgoing_window", session.remote_outgoing_window),
            (
                "outgoing_unsettled_deliveries",
                session.unsettled.len() as u32,
            ),
        ];
        let counts = counts.map(|(name, count)| (name, Value::UInt(count)));
        Value::map(
            Value::String,
            counts.into_iter().chain([
                ("incoming_links", links(true)),
                ("outgoing_links", links(false)),
            ]),
        )
    }
}

impl Frontend for Amqp10Connection {
    fn has_room(&mut self) -> bool {
        self.io.output.has_room()
    }

    fn answer_channel(&mut self, _: ChannelId, answer: ChannelAnswer) {
        self.answer_job(|results| match answer {
            ChannelAnswer::Failed(cause) => results.error = Some(cause),
            ChannelAnswer::QueueDeclared {
                messages,
                consumers,
                ..
            } => results.counts = (messages, consumers),
            ChannelAnswer::Count(messages) => results.counts = (messages, 0),
            ChannelAnswer::Consuming {
                consumer, token, ..
            } => results.consumer = Some((consumer, token)),
            _ => {}
        });
    }

    fn released(&mut self) {
        self.answer_job(|_| ());
    }

    fn deliver(
        &mut self,
        _: ChannelId,
        consumer: ConsumerId,
        lease: Lease,
        redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        self.on_delivery(consumer, lease, redelivered, message)
            .is_some()
    }

    fn has_credit(&mut self, consumer: ConsumerId) -> bool {
        // The messages of a link that is being detached are held, and requeued when its consumer is cancelled.
        self.link_of(consumer).is_some_and(|(link, can_transfer)| {
            link.is_stalled |= link.credit == 0 || !can_transfer;
            link.credit > 0 && can_transfer
        })
    }

    fn credit_reported(
        &mut self,
        _: ChannelId,
        consumer: ConsumerId,
        report: CreditReport,
        available: u64,
    ) {
        let Some(&(number, handle)) = self.consumers.get(&consumer) else {
            return;
        };
        self.open_session(number)
            .into_iter()
            .for_each(|(session, io)| session.on_credit_reported(io, handle, report, available));
        self.touch(number);
    }

    fn revoke_consumer(&mut self, consumer: ConsumerId, queue: &str) {
        if let Some(&(number, _)) = self.consumers.get(&consumer) {
            self.end_session(
                number,
                Some(&error(
                    "unauthorized-access",
                    format!("the user no longer has read access to queue '{queue}'"),
                )),
            );
        }
    }

    fn publisher_count(&self) -> Option<usize> {
        let publishes = |link: &&LinkEnd| match link {
            LinkEnd::Incoming(link) => {
                matches!(link.target, LinkTarget::Fixed(..) | LinkTarget::Anonymous)
            }
            LinkEnd::Outgoing(_) | LinkEnd::Detached => false,
        };
        Some(
            self.sessions
                .values()
                .flat_map(|session| session.links.values())
                .filter(publishes)
                .count(),
        )
    }

    fn begin_stream_run(&mut self, _: ConsumerId, _: leveret_client::StreamRunOrigin) -> bool {
        true
    }

    fn selects(&mut self, consumer: ConsumerId, message: OutgoingMessage<'_>) -> bool {
        let filters = self
            .link_of(consumer)
            .map(|(link, _)| &link.filters)
            .filter(|filters| filters.reads_messages());
        filters.is_none_or(|filters| {
            filters.accepts(&bare_sections(message.properties), &|| WallClock.now())
        })
    }

    fn wants_delivery_counts(&self) -> bool {
        true
    }

    fn return_message(&mut self, channel: ChannelId, publish: Option<u64>, _: OutgoingMessage<'_>) {
        self.on_returned(session_of(channel), publish);
    }

    fn confirm(&mut self, channel: ChannelId, numbers: RangeInclusive<u64>) {
        self.answer_publishes(session_of(channel), numbers, &Value::Null);
        self.touch(session_of(channel));
    }

    fn nack_publish(&mut self, channel: ChannelId, publish: u64) {
        let cause = error(
            "resource-limit-exceeded",
            "a queue refused the message, or it may not have been stored",
        );
        self.answer_publish(session_of(channel), publish, rejected(&cause));
        self.touch(session_of(channel));
    }

    fn nack_for_queue(&mut self, channel: ChannelId, publish: u64, queue: &str) {
        let info = Value::map(
            Value::Symbol,
            [
                ("queue", Value::string(queue)),
                ("reason", Value::symbol("maxlen")),
            ],
        );
        let cause = [
            Value::symbol("amqp:resource-limit-exceeded"),
            Value::string("a queue is full"),
            info,
        ];
        self.answer_publish(
            session_of(channel),
            publish,
            Value::composite(
                descriptor::REJECTED,
                [Value::composite(descriptor::ERROR, cause)],
            ),
        );
        self.touch(session_of(channel));
    }

    fn time_out_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        self.on_consumer_timeout(consumer);
    }

    fn cancel_consumer(&mut self, _: ChannelId, consumer: ConsumerId) {
        if let Some((number, handle)) = self.consumers.remove(&consumer) {
            self.fail_transactions(
                number,
                "the broker cancelled a consumer, and its messages were requeued",
            );
            self.fail_link(
                number,
                handle,
                &error(
                    "resource-deleted",
                    "the link's queue has been deleted, or the broker has cancelled its consumer",
                ),
            );
        }
    }

    fn fail_channel(&mut self, channel: ChannelId, cause: BrokerError, operation: FailedOperation) {
        match operation {
            FailedOperation::Publish => self.on_publish_refused(session_of(channel), &cause.into()),
            FailedOperation::Settlement => {
                self.end_session(session_of(channel), Some(&cause.into()))
            }
        }
        self.touch(session_of(channel));
    }

    fn set_blocked(&mut self, reason: Option<&str>) {
        self.is_blocked = reason.is_some();
        self.touched = self.sessions.keys().copied().collect();
    }

    fn shut_down(
        &mut self,
        BrokerError {
            cause,
            text: reason,
            ..
        }: &BrokerError,
    ) {
        self.fail(&match cause {
            ErrorCause::CredentialExpired => error("unauthorized-access", reason),
            _ => error("internal-error", format!("Connection forced: {reason}")),
        });
    }

    fn is_blocked(&self) -> bool {
        false
    }

    fn describe(&self) -> FieldTable {
        let sessions = self
            .sessions
            .values()
            .filter(|session| !session.is_ending)
            .map(|session| self.describe_session(session));
        let sessions: Vec<_> = sessions
            .map(|session| AMQPValue::FieldTable(to_table(&session)))
            .collect();
        leveret_amqp::value::table([("sessions", AMQPValue::FieldArray(sessions.into()))])
    }

    fn channel_states(&self) -> Vec<ChannelState> {
        let state = |session: &LinkSession| ChannelState {
            number: channel_of(session.number).0,
            unacked: session.unsettled.len(),
            unconfirmed: session.unconfirmed.len() as u64,
            confirm: true,
            consumers: self
                .consumers
                .iter()
                .filter(|(_, (of, _))| *of == session.number)
                .map(|(id, (_, handle))| (*id, handle.to_string()))
                .collect(),
            ..ChannelState::default()
        };
        self.sessions
            .values()
            .filter(|session| !session.is_ending)
            .map(state)
            .collect()
    }

    fn outstanding_counts(&mut self, channel: ChannelId) -> Option<[u64; 2]> {
        self.sessions.get(&session_of(channel)).map(|session| {
            [
                session.unsettled.len() as u64,
                session.unconfirmed.len() as u64,
            ]
        })
    }

    fn consumer_tag(&self, _: ChannelId, consumer: ConsumerId) -> Option<String> {
        self.consumers
            .get(&consumer)
            .map(|(_, handle)| handle.to_string())
    }
}
