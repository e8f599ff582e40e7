//! Sockets: binding, TLS, the PROXY protocol and the HTTP client. Nothing here knows a messaging protocol or the broker.

pub mod http_client;
#[cfg(feature = "sim")]
pub mod pipe;
pub mod proxy;
pub mod socket;
pub mod stream;
pub mod tls;
pub mod wire;
