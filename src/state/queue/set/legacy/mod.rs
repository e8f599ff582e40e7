//! The code that only the data of earlier releases needs. Each module belongs to the [layer](super) of the same name.

pub(super) mod machine;
mod queue;
pub(super) mod tier;
