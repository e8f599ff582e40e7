//! Client sockets: binding, TLS and the PROXY protocol. Nothing here knows a messaging protocol or the broker.

#[cfg(feature = "sim")]
pub mod pipe;
pub mod proxy;
pub mod socket;
pub mod tls;
pub mod wire;
