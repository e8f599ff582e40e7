//! Decoded methods. Frequent ones hold slices of the input, and the rest use the types of `amq-protocol`.

use bytes::Bytes;

use super::AMQPClass;

/// A decoded method.
#[derive(Clone, Debug, PartialEq)]
pub enum Method {
    /// `basic.publish` (60, 40).
    Publish(Publish),
    /// `basic.ack` (60, 80).
    Ack { delivery_tag: u64, multiple: bool },
    /// `basic.reject` (60, 90).
    Reject { delivery_tag: u64, requeue: bool },
    /// `basic.nack` (60, 120).
    Nack {
        delivery_tag: u64,
        multiple: bool,
        requeue: bool,
    },
    /// `basic.get` (60, 70).
    Get { queue: Bytes, no_ack: bool },
    /// `basic.qos` (60, 10). Parsed here because `amq-protocol` hides `prefetch_size`, and a non-zero size must be rejected with 540.
    Qos {
        prefetch_size: u32,
        prefetch_count: u16,
        global: bool,
    },
    /// Everything else.
    Other(Box<AMQPClass>),
    /// An unknown class or method ID. The session replies with 503 COMMAND_INVALID.
    Unknown { class_id: u16, method_id: u16 },
}

/// `basic.publish`. As in RabbitMQ, its strings are not validated as UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish {
    /// Exchange name.
    pub exchange: Bytes,
    /// Routing key.
    pub routing_key: Bytes,
    /// Return it if unroutable.
    pub mandatory: bool,
    /// Unsupported: the session replies with 540 NOT_IMPLEMENTED.
    pub immediate: bool,
}
