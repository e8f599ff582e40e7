//! Load-based scheduling of queues.

mod options;

pub use self::options::{BalanceMode, BalanceOptions};
