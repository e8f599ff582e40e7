//! Authentication, certificates and the limits on what a client may use.

mod auth_backends;
mod certificates;
mod http_limits;
