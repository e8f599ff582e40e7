//! Publish-subscribe for SNS and CMQ: [`topics`] keeps topics and subscriptions, and [`push`] delivers to their endpoints.

pub mod push;
pub mod topics;

use leveret_amqp::{FieldTable, PERSISTENT, Properties, RawProperties};

/// Encodes the properties of a persistent message that has only headers and an ID.
#[must_use]
pub fn persistent_properties(headers: FieldTable, id: String) -> RawProperties {
    let properties = Properties {
        headers: Some(headers),
        delivery_mode: Some(PERSISTENT),
        message_id: Some(id.into()),
        ..Properties::default()
    };
    properties.encode()
}
