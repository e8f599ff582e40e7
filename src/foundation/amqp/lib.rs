//! The AMQP 0-9-1 codec. It does not depend on tokio, clocks or queues.
//!
//! The frame envelope, content headers and frequent methods (`basic.publish`, `ack`, `nack`, `reject`, `get`, `deliver` and `get-ok`) are
//! parsed with `nom` over `Bytes` and written without allocation. Everything else uses `amq-protocol`.

pub mod attributes;
mod decode;
pub mod encode;
mod error;
mod frame;
pub mod headers;
mod layout;
mod method;
pub mod native;
mod outgoing;
pub mod oversized;
mod plain;
mod properties;
mod table;
pub mod value;

#[cfg(test)]
mod test;

pub use amq_protocol::protocol::AMQPClass;
pub use amq_protocol::types::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
pub use decode::{CompletePublish, DeliverMethod, FrameDecoder};
pub use error::{ProtocolError, ReplyCode};
pub use frame::{ContentHeader, Frame};
pub use method::{Method, Publish};
pub use outgoing::OutgoingMessage;
pub use plain::{PlainContent, PlainPublishes};
pub use properties::{
    Headers, PERSISTENT, Properties, RawProperties, delivery_mode, headers_in, is_plain,
};
pub use table::RawValue;
