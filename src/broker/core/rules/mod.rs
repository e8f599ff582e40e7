//! Functions on messages and answers that need no state of the node.

pub(crate) mod answers;
pub(crate) mod death;
pub(crate) mod filter;
pub(crate) mod headers;
pub(crate) mod stream;
