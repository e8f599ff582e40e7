//! `attach`: resolves a link's address, declares what version 1 and dynamic nodes need, and starts the consumer.

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_amqp10_codec::fields::{AttachField, TerminusField};
use leveret_client::{BindingRequest, ChannelRequest, ConsumeRequest, QueueDeclaration};
use leveret_topology::QueueKind;
use leveret_transport::SessionRequest;

use super::Amqp10Connection;
use super::incoming::{IncomingLink, LinkTarget, released};
use super::jobs::{JobEnd, JobResults, JobStep, declaration};
use super::outgoing::OutgoingLink;
use super::session::LinkEnd;
use crate::address::{Address, queue_address};
use crate::filter::LinkFilters;
use crate::frame::{Amqp10Error, error, required};
use crate::tasks::{Amqp10Task, FoundQueue};
use crate::types::{Value, descriptor};

const MANAGEMENT_ADDRESS: &str = "/management";
pub(super) const REPLY_PREFIX: &str = "amq.rabbitmq.reply-to.";
/// The value of `snd-settle-mode` for a sender that settles every delivery.
const SETTLED: u8 = 1;
const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];
const TRANSACTION_CAPABILITIES: [&str; 3] = [
    "amqp:local-transactions",
    "amqp:multi-txns-per-ssn",
    "amqp:multi-ssns-per-txn",
];

/// An `attach` that has not been answered.
#[derive(Default)]
pub(super) struct PendingAttach {
    session: u16,
    handle: u32,
    attach: Value,
    /// `None` for the management node, a coordinator, direct replies and the anonymous target.
    address: Option<Address>,
    /// The queue that was created for this link, and goes with it.
    temporary_queue: Option<String>,
    filters: LinkFilters,
    is_stream: bool,
    /// The queue that its address names, and whether that has a single active consumer.
    found: Option<(leveret_base::QueueId, bool)>,
}

impl PendingAttach {
    fn is_consumer(&self) -> bool {
        self.attach.field(AttachField::Role).is_true()
    }

    /// Returns the terminus at the broker's end.
    fn terminus(&self) -> &Value {
        self.attach.field(if self.is_consumer() {
            AttachField::Source
        } else {
            AttachField::Target
        })
    }

    fn name(&self) -> &str {
        let name = self.attach.field(AttachField::Name);
        name.text().unwrap_or_default()
    }

    fn number<T: TryFrom<i128>>(&self, field: AttachField) -> Option<T> {
        self.attach.field(field).number()
    }

    fn is_dynamic(&self) -> bool {
        self.terminus().field(TerminusField::Dynamic).is_true()
    }

    fn is_management(&self) -> bool {
        self.terminus().field(TerminusField::Address).text() == Some(MANAGEMENT_ADDRESS)
    }

    fn sends_settled(&self) -> bool {
        self.number::<u8>(AttachField::SndSettleMode) == Some(SETTLED)
    }

    /// Builds the answering `attach`, with `terminus` at the broker's end.
    fn answer(&self, terminus: Value, message_bytes_max: u64) -> Value {
        let own = |field: AttachField| self.attach.field(field).clone();
        let mut fields = vec![
            own(AttachField::Name),
            own(AttachField::Handle),
            Value::Boolean(!self.is_consumer()),
            own(AttachField::SndSettleMode),
            Value::UByte(0),
            own(AttachField::Source),
            own(AttachField::Target),
        ];
        fields.resize(14, Value::Null);
        if self.is_consumer() {
            (fields[3], fields[4], fields[5], fields[9]) = (
                Value::UByte(self.sends_settled().into()),
                own(AttachField::RcvSettleMode),
                terminus,
                Value::UInt(0),
            );
        } else {
            (fields[6], fields[10]) = (terminus, Value::ULong(message_bytes_max));
        }
        if self.is_stream {
            fields[11] = Value::symbols(&["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"]);
        }
        if self.is_management() {
            fields[13] = own(AttachField::Properties);
        }
        Value::composite(descriptor::ATTACH, fields)
    }

    /// Returns the broker's terminus as it is in effect. `created` is the address of a dynamic node.
    fn terminus_in_effect(&self, created: Option<String>) -> Value {
        let code = self.terminus().code().unwrap_or(descriptor::TARGET);
        if code == descriptor::COORDINATOR {
            return Value::composite(code, [Value::symbols(&TRANSACTION_CAPABILITIES)]);
        }
        let mut fields: Vec<_> = (0..if self.is_consumer() { 11 } else { 7 })
            .map(|index| self.terminus().field(index).clone())
            .collect();
        if let Some(address) = created {
            let properties = [
                (
                    "lifetime-policy",
                    Value::composite(descriptor::DELETE_ON_CLOSE, []),
                ),
                ("supported-dist-modes", Value::symbols(&["move"])),
            ];
            (fields[0], fields[2], fields[5]) = (
                Value::String(address),
                Value::symbol("link-detach"),
                Value::map(Value::Symbol, properties),
            );
        }
        if self.is_consumer() && !self.is_management() {
            fields[6] = Value::symbol(if self.is_stream { "copy" } else { "move" });
            if !fields[7].is_null() {
                fields[7] = Value::Map(self.filters.accepted.clone());
            }
            fields[8] = released();
            if fields[9].is_null() {
                fields[9] = Value::symbols(&OUTCOMES);
            }
        }
        Value::composite(code, fields)
    }

    fn consume(&self, queue: &str) -> JobStep {
        JobStep::channel(
            self.session,
            ChannelRequest::Consume(self.consume_request(queue)),
        )
    }

    fn consume_request(&self, queue: &str) -> ConsumeRequest {
        let properties = self.attach.field(AttachField::Properties);
        let property = |name, argument| {
            let number = properties.get(name).number()?;
            Some((argument, AMQPValue::LongLongInt(number)))
        };
        let of_queue = [
            property("rabbitmq:priority", "x-priority"),
            property("rabbitmq:consumer-timeout", "x-consumer-timeout"),
        ];
        ConsumeRequest {
            queue: queue.to_owned(),
            tag: self.handle.to_string(),
            no_ack: false,
            sends_settled: self.sends_settled(),
            exclusive: false,
            arguments: table(
                of_queue
                    .into_iter()
                    .flatten()
                    .filter(|_| !self.is_stream)
                    .chain(self.filters.arguments.iter().cloned()),
            ),
            prefetch: 0,
            channel_limited: false,
            credit: Some(0),
        }
    }

    fn declare(&self, queue: &str, is_temporary: bool) -> JobStep {
        let durable = !is_temporary
            && self
                .terminus()
                .field(TerminusField::Durable)
                .number::<u32>()
                .is_some_and(|durability| durability > 0);
        let arguments = table([("x-queue-type", long_string("classic"))]);
        let request = if is_temporary {
            ChannelRequest::DeclareGeneratedQueue
        } else {
            ChannelRequest::DeclareQueue
        };
        JobStep::channel(
            self.session,
            request(QueueDeclaration {
                arguments,
                ..declaration(queue, false, durable, is_temporary)
            }),
        )
    }
}

fn is_selector(filter: &Value) -> bool {
    filter.code() == Some(0x468C_0000_0004)
        || matches!(filter, Value::Described(pair) if pair.0.text() == Some("apache.org:selector-filter:string"))
}

fn random_name(prefix: &str) -> String {
    format!("{prefix}-{:032x}", rand::random::<u128>())
}

impl Amqp10Connection {
    pub(super) fn on_attach(&mut self, number: u16, attach: Value) -> Result<(), Amqp10Error> {
        let handle = required(&attach, AttachField::Handle, "handle")?;
        let Some((session, _)) = self.open_session(number) else {
            return Ok(());
        };
        if handle > session.handle_max {
            let text = format!(
                "link handle value ({handle}) exceeds maximum link handle value ({})",
                session.handle_max
            );
            self.fail(&error("connection:framing-error", text));
            return Ok(());
        }
        if session.links.contains_key(&handle) {
            return Err(error(
                "session:handle-in-use",
                format!("handle {handle} is already associated with a link"),
            ));
        }
        let mut pending = Box::new(PendingAttach {
            session: number,
            handle,
            attach,
            ..PendingAttach::default()
        });
        match self.plan_attach(&mut pending) {
            Err(cause) => self.refuse_attach(&pending, &cause),
            Ok(steps) => match pending
                .address
                .as_ref()
                .and_then(Address::queue)
                .filter(|_| steps.is_empty())
            {
                Some(queue) => self.start_job(
                    [JobStep::task(Amqp10Task::FindQueue(queue.to_owned()))],
                    JobEnd::Resolved(pending),
                ),
                None => self.start_job(steps, JobEnd::Attached(pending)),
            },
        }
        Ok(())
    }

    /// Returns the steps of an attach. There are none yet if its address is a queue that must be looked up first.
    fn plan_attach(&self, pending: &mut PendingAttach) -> Result<Vec<JobStep>, Amqp10Error> {
        let (terminus, is_consumer, number) =
            (pending.terminus(), pending.is_consumer(), pending.session);
        if !pending
            .attach
            .field(AttachField::Unsettled)
            .entries()
            .is_empty()
        {
            return Err(error("not-implemented", "link recovery is not supported"));
        }
        // JMS clients do not check which filters are in effect, so they would consume every message.
        if is_consumer
            && terminus
                .field(TerminusField::Filter)
                .entries()
                .iter()
                .any(|(_, filter)| is_selector(filter))
        {
            return Err(error(
                "not-implemented",
                "JMS selectors are not supported; streams have property and SQL filters",
            ));
        }
        if (terminus.code() == Some(descriptor::COORDINATOR) && !is_consumer)
            || pending.is_management()
        {
            return Ok(Vec::new());
        }
        if pending.is_dynamic()
            && is_consumer
            && terminus
                .field(TerminusField::Capabilities)
                .has_symbol("rabbitmq:volatile-queue")
        {
            let consume = JobStep::channel(
                number,
                ChannelRequest::ConsumeReplies {
                    tag: pending.handle.to_string(),
                },
            );
            let refusal = || {
                error(
                    "invalid-field",
                    "a link for direct replies needs snd-settle-mode settled",
                )
            };
            return pending
                .sends_settled()
                .then(|| vec![consume])
                .ok_or_else(refusal);
        }
        if pending.is_dynamic() {
            let prefix = format!("amq.dyn-{:.24}-{:.24}", self.container_id, pending.name());
            let queue = random_name(&prefix);
            let steps = [pending.declare(&queue, true)]
                .into_iter()
                .chain(is_consumer.then(|| pending.consume(&queue)))
                .collect();
            (pending.address, pending.temporary_queue) =
                (Some(Address::Queue(queue.clone())), Some(queue));
            return Ok(steps);
        }
        if terminus.field(TerminusField::Address).is_null() && !is_consumer {
            return Ok(Vec::new());
        }
        let text = terminus
            .field(TerminusField::Address)
            .text()
            .unwrap_or_default();
        let address = Address::parse(text, !is_consumer)
            .ok_or_else(|| error("invalid-field", format!("invalid address '{text}'")))?;
        let steps = match &address {
            Address::Exchange(source, key) if is_consumer => {
                let queue = random_name("amq.gen");
                let (source, routing_key) = (source.clone(), key.clone().unwrap_or_default());
                let bind = BindingRequest {
                    source,
                    destination: queue.clone(),
                    routing_key,
                    arguments: FieldTable::default(),
                };
                let steps = vec![
                    pending.declare(&queue, true),
                    JobStep::channel(number, ChannelRequest::BindQueue(bind)),
                    pending.consume(&queue),
                ];
                pending.temporary_queue = Some(queue);
                steps
            }
            Address::Exchange(..) => vec![JobStep::task(Amqp10Task::CheckTarget(address.clone()))],
            _ => Vec::new(),
        };
        pending.address = Some(address);
        Ok(steps)
    }

    pub(super) fn on_resolved(
        &mut self,
        mut pending: Box<PendingAttach>,
        found: Option<FoundQueue>,
    ) {
        let Some(address) = pending.address.clone() else {
            return;
        };
        let queue = address.queue().unwrap_or_default();
        let must_declare = found.is_none()
            && matches!(address, Address::DeclaredQueue(_))
            && !queue.starts_with(REPLY_PREFIX);
        pending.found = found
            .as_ref()
            .map(|found| (found.record.id, found.is_single_active));
        pending.is_stream = found.is_some_and(|found| found.record.kind == QueueKind::Stream)
            && pending.is_consumer();
        if pending.is_stream {
            pending.filters = LinkFilters::parse(pending.terminus().field(TerminusField::Filter));
        } else if pending.is_consumer()
            && pending
                .terminus()
                .field(TerminusField::DistributionMode)
                .text()
                == Some("copy")
        {
            return self.refuse_attach(
                &pending,
                &error(
                    "not-implemented",
                    "only a stream can be read with distribution-mode 'copy'",
                ),
            );
        }
        let last = match pending.is_consumer() {
            true => pending.consume(queue),
            false if queue.starts_with(REPLY_PREFIX) => JobStep::channel(
                pending.session,
                ChannelRequest::DeclareQueue(declaration(queue, true, false, false)),
            ),
            false => JobStep::task(Amqp10Task::CheckTarget(address.clone())),
        };
        let steps: Vec<_> = must_declare
            .then(|| pending.declare(queue, false))
            .into_iter()
            .chain([last])
            .collect();
        self.start_job(steps, JobEnd::Attached(pending));
    }

    /// Answers with a null terminus, and detaches.
    fn refuse_attach(&mut self, pending: &PendingAttach, cause: &Amqp10Error) {
        if !cause.is_missing_permission() {
            self.send_in_order(
                pending.session,
                pending.answer(Value::Null, self.peer.message_bytes_max),
            );
        }
        if let Some((session, _)) = self.open_session(pending.session) {
            let link = OutgoingLink {
                temporary_queue: pending.temporary_queue.clone(),
                ..OutgoingLink::default()
            };
            session
                .links
                .insert(pending.handle, LinkEnd::Outgoing(Box::new(link)));
        }
        self.fail_link(pending.session, pending.handle, cause);
    }

    pub(super) fn on_attached(&mut self, pending: PendingAttach, results: JobResults) {
        if let Some(cause) = results.error {
            return self.refuse_attach(&pending, &cause.into());
        }
        let (consumer, token) = results.consumer.unzip();
        let reply_queue = token
            .flatten()
            .map(|token| format!("{REPLY_PREFIX}{token}"));
        let temporary_queue = pending.temporary_queue.as_ref();
        let dynamic_queue = temporary_queue.filter(|_| pending.is_dynamic());
        let created = reply_queue.as_ref().or(dynamic_queue);
        let terminus = pending.terminus_in_effect(created.map(|queue| queue_address(queue)));
        let address = terminus
            .field(TerminusField::Address)
            .text()
            .map(str::to_owned);
        let (number, handle, name) = (pending.session, pending.handle, pending.name().to_owned());
        let answer = pending.answer(terminus, self.peer.message_bytes_max);
        self.send_in_order(number, answer);
        let is_management = pending.is_management();
        let link = if pending.is_consumer() {
            let queue = temporary_queue
                .cloned()
                .or_else(|| pending.address.as_ref()?.queue().map(str::to_owned));
            LinkEnd::Outgoing(Box::new(OutgoingLink {
                name,
                address,
                request: queue.as_ref().map(|queue| pending.consume_request(queue)),
                queue,
                activity: pending.found.and_then(|(queue, is_single_active)| {
                    is_single_active.then(|| super::link_state::LinkActivity::new(queue))
                }),
                consumer,
                is_direct: is_management || reply_queue.is_some(),
                sends_settled: pending.sends_settled() || is_management,
                message_bytes_max: pending
                    .number::<u64>(AttachField::MaxMessageSize)
                    .filter(|bytes| *bytes > 0),
                is_stream: pending.is_stream,
                temporary_queue: pending.temporary_queue,
                filters: pending.filters,
                ..OutgoingLink::default()
            }))
        } else {
            let is_coordinator = pending.terminus().code() == Some(descriptor::COORDINATOR);
            let target = match &pending.address {
                _ if is_management => LinkTarget::Management,
                _ if is_coordinator => LinkTarget::Coordinator,
                Some(address) => LinkTarget::fixed(address),
                None => LinkTarget::Anonymous,
            };
            let queue = pending.found.map(|(queue, _)| queue);
            if let Some(queue) = queue
                && self.watched.insert(queue)
            {
                let watch = Amqp10Task::AwaitDeletion(queue);
                self.requests.push_back(SessionRequest::Task(watch));
            }
            LinkEnd::Incoming(Box::new(IncomingLink {
                name,
                address,
                target,
                queue,
                settle_mode: pending.number(AttachField::SndSettleMode).unwrap_or(2),
                delivery_count: pending
                    .number(AttachField::InitialDeliveryCount)
                    .unwrap_or(0),
                temporary_queue: pending.temporary_queue,
                ..IncomingLink::default()
            }))
        };
        if let Some((session, _)) = self.open_session(number) {
            session.links.insert(handle, link);
            self.consumers
                .extend(consumer.map(|consumer| (consumer, (number, handle))));
            self.touch(number);
        }
    }
}
