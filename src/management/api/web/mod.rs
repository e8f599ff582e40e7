//! Requests and responses: routes, logins, bodies, errors and lists.

pub mod audit;
pub mod auth;
pub mod body_limit;
pub mod context;
pub mod coverage;
pub mod encoding;
pub mod error;
pub mod frontend;
pub mod json;
pub mod lease;
pub mod list;
pub mod page;
pub mod request;
pub mod response;
pub mod routes;
pub mod row_filter;
pub mod session;
pub mod time_parser;
