//! The keys of load-based scheduling and failover.

use std::time::Duration;

use super::{ConfigKey, set};
use crate::config::value;
use leveret_cluster::BalanceMode;

const DAY_SECONDS: u64 = 86_400;

pub(super) const KEYS: &[ConfigKey] = &[
    set(
        "leveret.cluster.balance",
        "on, advise or off",
        "on",
        "whether the controller moves and spreads queues by load and disk space, only reports what it would do, or does neither",
        |d, _, v| {
            d.config.balance.mode = match &*value::one_of(v, &["on", "advise", "off"])? {
                "on" => BalanceMode::On,
                "advise" => BalanceMode::Advise,
                _ => BalanceMode::Off,
            };
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.balance.window",
        "seconds",
        "60",
        "time over which load is averaged; the controller's other periods are multiples of it",
        |d, _, v| {
            d.config.balance.window = Duration::from_secs(value::number(v, 1, DAY_SECONDS)?);
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.balance.set_capacity",
        "count",
        "0",
        "publishes plus deliveries per second at which a broker set counts as fully utilised; with 0, only its measured busy time counts",
        |d, _, v| {
            let capacity = value::number(v, 0, u32::MAX.into())?;
            d.config.balance.set_capacity = (capacity > 0).then_some(capacity);
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.move_rate",
        "bytes",
        "64MiB",
        "amount per second that a broker set copies of a moving queue's backlog, at least 256 KiB",
        |d, _, v| {
            d.config.balance.move_rate = value::within(value::own_bytes(v), 1 << 18, u64::MAX)?;
            Ok(None)
        },
    ),
    set(
        "leveret.cluster.failover_after",
        "seconds",
        "10",
        "time without a leader after which a broker set's queues take new messages in other sets; 0 turns failover off",
        |d, _, v| {
            let seconds = value::number(v, 0, DAY_SECONDS)?;
            d.config.balance.failover_after = (seconds > 0).then(|| Duration::from_secs(seconds));
            Ok(None)
        },
    ),
];
