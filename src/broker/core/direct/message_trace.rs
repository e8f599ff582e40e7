//! Records the gets of the HTTP APIs in the message trace.

use std::sync::Arc;

use leveret_amqp::RawProperties;
use leveret_topology::QueueRecord;
use leveret_trace::{Field, Kind};

use crate::SettleOutcome;
use crate::direct::DirectClient;
use crate::node::events::message_trace::client_fields;
use crate::publish::trace::message_trace::{HTTP_CLIENT, trace_id_of};

impl DirectClient {
    fn client_fields(&self) -> Arc<[u8]> {
        client_fields(&self.0.vhost, self.0.user.name(), None, HTTP_CLIENT)
    }

    /// Records that a traced message was fetched without a connection, and any immediate requeue or rejection.
    pub(crate) fn record_get(
        &self,
        record: &QueueRecord,
        redelivered: bool,
        properties: &RawProperties,
        settled: SettleOutcome,
    ) {
        let Some(uid) = trace_id_of(properties).filter(|_| !record.is_history_queue()) else {
            return;
        };
        let after = match settled {
            SettleOutcome::Ack => None,
            SettleOutcome::Requeue | SettleOutcome::RequeueFailed => Some(Kind::Requeued),
            SettleOutcome::Reject => Some(Kind::Rejected),
        };
        for kind in std::iter::once(Kind::Delivered).chain(after) {
            self.0.node.trace.record(kind, Some(&uid), |fields| {
                fields
                    .append_encoded(&self.client_fields())
                    .text(Field::Queue, &record.name);
                if redelivered {
                    fields.number(Field::Redelivered, 1);
                }
            });
        }
    }
}
