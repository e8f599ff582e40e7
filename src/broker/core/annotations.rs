//! Annotations that a consumer adds to a message when it requeues or rejects it. They become headers of later deliveries and of the dead
//! letter.

use bytes::Bytes;

use leveret_amqp::value::{table, table_from_bytes, table_to_bytes};
use leveret_amqp::{FieldTable, RawProperties};
use leveret_client::Lease;
use leveret_queue::set::{Annotations, Command};

use super::connection::Connection;

impl Connection {
    pub(super) fn annotate(&mut self, lease: Lease, headers: &FieldTable) {
        // The messages of a stream are never changed.
        let Some(entry) = self
            .consumers
            .all
            .get(&lease.consumer)
            .filter(|entry| entry.cursor.is_none())
        else {
            return;
        };
        let encoded = headers.inner().iter().filter_map(|(name, value)| {
            Some((
                name.to_string(),
                table_to_bytes(&table([("", value.clone())])).ok()?,
            ))
        });
        let command = Command::Annotate {
            consumer: lease.consumer,
            no: lease.no,
            annotations: encoded.collect(),
        };
        self.context.push(entry.set, &command);
    }
}

/// Returns the properties with the annotations as headers.
pub(super) fn with_annotations(properties: Bytes, annotations: Option<&Annotations>) -> Bytes {
    let Some(annotations) = annotations else {
        return properties;
    };
    let header = |value: &[u8]| {
        table_from_bytes(value)
            .ok()?
            .inner()
            .values()
            .next()
            .cloned()
    };
    let headers: Vec<_> = annotations
        .iter()
        .filter_map(|(name, value)| Some((name.as_str(), header(value)?)))
        .collect();
    RawProperties(properties).with_headers_set(&headers).0
}
