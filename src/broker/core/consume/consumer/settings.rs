//! The settings of a consumer. They are derived once from its `basic.consume`, and shared by its partitions.

use leveret_amqp::value::as_text;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::limits::WINDOW_MESSAGES;
use leveret_base::{BrokerError, ChannelId};
use leveret_client::ConsumeRequest;
use leveret_queue::set::{ConsumerConfig, Credit};
use leveret_topology::{ConsumerArguments, QueueKind, QueueRecord, StreamFilter, UNLIMITED_LEASE};

use crate::node::caller::Caller;
use crate::rules::headers::{IGNORE_LIMITS_ARGUMENT, SEQUENCE_HEADER_ARGUMENT};
use crate::rules::stream::check_consume;

/// The kind of flow control that limits a consumer's deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consume) enum FlowKind {
    /// Each partition leases this many unsettled messages.
    Prefetch(u32),
    /// Each partition leases a window, which is renewed as messages are sent.
    Window,
    /// Each partition leases as many messages as the client has link credit.
    Link,
    /// The connection reads a stream itself, without leases.
    Cursor,
}

impl FlowKind {
    fn of(request: &ConsumeRequest, kind: QueueKind, partitions: usize) -> Self {
        if kind == QueueKind::Stream {
            Self::Cursor
        } else if request.no_ack {
            Self::Window
        } else if request.prefetch > 0 {
            // The partitions share the prefetch, and each gets at least one.
            let partitions = u32::try_from(partitions.max(1)).unwrap_or(u32::MAX);
            Self::Prefetch(u32::from(request.prefetch).div_ceil(partitions))
        } else if request.credit.is_some() {
            Self::Link
        } else {
            Self::Window
        }
    }

    fn initial_credit(self) -> Credit {
        match self {
            Self::Prefetch(prefetch) => Credit::Prefetch(prefetch),
            Self::Window => Credit::Window(WINDOW_MESSAGES.get()),
            Self::Link | Self::Cursor => Credit::Window(0),
        }
    }
}

/// The fixed settings of a consumer.
#[derive(Debug)]
pub(in crate::consume) struct ConsumerSettings {
    /// The configuration with which it is attached to each partition.
    pub config: ConsumerConfig,
    pub flow: FlowKind,
    /// The prefetch from `basic.qos`. 0 means unlimited.
    pub prefetch: u16,
    /// Whether its client grants link credit, with or without a prefetch.
    pub has_credit: bool,
    /// Whether the front end acknowledges the deliveries itself, after sending them.
    pub is_settled_on_send: bool,
    pub has_receipts: bool,
    /// Whether its queue has message groups.
    pub has_groups: bool,
    /// The header in which its deliveries carry their position.
    pub sequence_header: Option<String>,
    pub filter: Option<StreamFilter>,
    pub arguments: FieldTable,
}

impl ConsumerSettings {
    /// # Errors
    /// The queue does not support the request's arguments.
    pub fn new(
        caller: &Caller,
        channel: ChannelId,
        request: &ConsumeRequest,
        record: &QueueRecord,
    ) -> Result<Self, BrokerError> {
        let mut arguments = ConsumerArguments::parse(record, &request.arguments)?;
        arguments.apply_defaults(record, &caller.node.options.queue_defaults);
        check_consume(record, request)?;
        let reads = arguments.reads_retained(record);
        if reads {
            caller.check_retains_messages(record)?;
        }
        let flow = FlowKind::of(request, record.kind, record.active_sets().count());
        let is_settled_on_send = request.sends_settled && flow == FlowKind::Link;
        // A user with this tag could also start a shovel that ignores the limits.
        let may_move = caller.user.is_administrator()
            || caller.user.tags().iter().any(|tag| tag == "policymaker");
        let ignores_limits = request.arguments.inner().get(IGNORE_LIMITS_ARGUMENT)
            == Some(&AMQPValue::Boolean(true));
        let config = ConsumerConfig {
            is_mover: ignores_limits && may_move,
            session: caller.session,
            channel: channel.0,
            no_ack: request.no_ack,
            until_sent: request.no_ack && !reads,
            read_only: reads,
            keep_leases: arguments.keep_leases && !request.no_ack,
            exclusive: request.exclusive && record.kind == QueueKind::Classic,
            priority: arguments.priority,
            credit: flow.initial_credit(),
            // If such a lease ended while its delivery waits for the client, the message would be sent twice.
            visibility: is_settled_on_send
                .then_some(UNLIMITED_LEASE)
                .or(arguments.visibility),
            start: arguments.start,
            timeout_action: arguments.timeout_action,
        };
        let sequence_header = request.arguments.inner().get(SEQUENCE_HEADER_ARGUMENT);
        Ok(Self {
            config,
            flow,
            prefetch: request.prefetch,
            has_credit: request.credit.is_some(),
            is_settled_on_send,
            has_receipts: arguments.receipts && !request.no_ack && !reads,
            has_groups: record.has_groups(),
            sequence_header: sequence_header.and_then(as_text).map(str::to_owned),
            filter: arguments.filter,
            arguments: request.arguments.clone(),
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn request_and_queue_type_select_the_flow_control() {
        use QueueKind::{Quorum, Stream};
        for ((no_ack, prefetch, credit), kind, expected) in [
            ((false, 10, None), Quorum, FlowKind::Prefetch(4)),
            ((false, 1, Some(5)), Quorum, FlowKind::Prefetch(1)),
            ((false, 0, None), Quorum, FlowKind::Window),
            ((true, 10, Some(5)), Quorum, FlowKind::Window),
            ((false, 0, Some(5)), Quorum, FlowKind::Link),
            ((false, 9, None), Stream, FlowKind::Cursor),
        ] {
            let request = ConsumeRequest {
                queue: String::new(),
                tag: String::new(),
                no_ack,
                sends_settled: false,
                exclusive: false,
                arguments: FieldTable::default(),
                prefetch,
                channel_limited: false,
                credit,
            };
            assert_eq!(FlowKind::of(&request, kind, 3), expected, "{request:?}");
        }
    }
}
