//! Records the events of whole queues in the message trace.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_base::QueueId;
use leveret_queue::set::{Rewind, Rewound};
use leveret_topology::{QueueRecord, display_user_name};
use leveret_trace::{Field, Kind, fields};

use crate::node::Broker;

/// Encodes the fields that identify the client in every event.
pub(crate) fn client_fields(
    vhost: &str,
    user: &str,
    ends: Option<[SocketAddr; 2]>,
    name: &str,
) -> Arc<[u8]> {
    let written = fields(|fields| {
        fields.text(Field::Vhost, vhost);
        fields.text(Field::User, display_user_name(user));
        if let Some([peer, local]) = ends {
            fields.text(Field::Connection, format!("{peer} -> {local}"));
        }
        if !name.is_empty() {
            fields.text(Field::Client, name);
        }
    });
    written.into()
}

impl Broker {
    pub(crate) fn encode_queue_fields(&self, queues: impl Iterator<Item = QueueId>) -> Box<[u8]> {
        let defaults = &self.options.queue_defaults;
        self.cluster.topology().read(|topology| {
            let records = queues.filter_map(|queue| topology.queue_by_id(queue));
            fields(|fields| {
                for record in records.filter(|record| !record.is_history_queue()) {
                    fields.text(Field::To, &record.name);
                    let config = record.config(defaults, topology.level());
                    if let Some(ttl) = config.message_ttl {
                        fields.number(Field::TimeToLive, ttl.0);
                    }
                }
            })
        })
    }

    /// Records an operation on a traced queue.
    pub(crate) fn record_queue_event(
        &self,
        kind: Kind,
        record: &QueueRecord,
        user: &str,
        messages: u64,
    ) {
        self.record_queue_event_with(kind, record, user, messages, &[]);
    }

    /// Records a rewind of a traced queue, with the details that identify the affected messages.
    pub(crate) fn record_rewind(
        &self,
        record: &QueueRecord,
        user: &str,
        to: Rewind,
        rewound: &Rewound,
    ) {
        let details = fields(|fields| {
            if let Some(first) = rewound.first {
                fields.number(Field::FirstPublished, first.0);
            }
            if matches!(to, Rewind::Undo) {
                fields.text(Field::Reason, "undo");
            }
        });
        self.record_queue_event_with(Kind::Rewound, record, user, rewound.messages, &details);
    }

    fn record_queue_event_with(
        &self,
        kind: Kind,
        record: &QueueRecord,
        user: &str,
        messages: u64,
        details: &[u8],
    ) {
        if record.is_traced() {
            self.trace.record(kind, None, |fields| {
                fields.append_encoded(&client_fields(&record.vhost, user, None, ""));
                fields.text(Field::Queue, &record.name);
                fields
                    .number(Field::Messages, messages)
                    .append_encoded(details);
            });
        }
    }
}
