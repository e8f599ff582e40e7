//! The borrowed form of a stored message.

use bytes::Bytes;

/// A message on its way to a client. It borrows from the log entry, so the front end copies it at most once.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingMessage<'a> {
    /// The exchange that it was published to.
    pub exchange: &'a [u8],
    /// Its routing key.
    pub routing_key: &'a [u8],
    /// Its encoded properties.
    pub properties: &'a [u8],
    /// Its body.
    pub body: &'a [u8],
    /// The shared buffer that contains the body, if there is one. With it, a front end can send a large body without copying it.
    pub source: Option<&'a Bytes>,
}
