//! The vocabulary of the broker's client API: requests, answers, the [`Frontend`] trait, and the rules for a new message.
//!
//! Nothing here does I/O, so a protocol's sans-I/O state machine can use these types without depending on `leveret-core`. Message
//! properties and arguments have the AMQP 0-9-1 encoding in every protocol, because that is their stored form.

pub mod admission;
mod channel_state;
mod frontend;
mod interceptors;
mod request;
mod sasl;

pub use channel_state::ChannelState;
pub use frontend::{FailedOperation, Frontend, OutgoingMessage, StreamRunOrigin};
pub use interceptors::MessageInterceptors;
pub use leveret_base::SourceSequence;
pub use request::{
    BindingRequest, Body, ChannelAnswer, ChannelRequest, ConsumeRequest, Credentials, CreditReport,
    ExchangeDeclaration, Lease, LinkOptions, PublishRequest, PublishRun, QueueDeclaration,
    SettleOutcome, Settlement,
};

/// The header of [`ChannelRequest::Annotate`] that keeps a requeued message invisible until a time, in milliseconds since 1970.
pub const DELIVERY_TIME: &str = "x-opt-delivery-time";
