//! The keys of load-based scheduling, failover and home zones.

use super::{ConfigKey, assign, set, store};
use crate::config::cluster::zone_name;
use crate::config::value::{self, seconds, size};
use leveret_control::BalanceMode;
use leveret_topology::QuorumPlacement;

const DAY_SECONDS: u64 = 86_400;

pub(super) const KEYS: &[ConfigKey] = &[
    set(
        "leveret.cluster.balance",
        "on, advise or off",
        "on",
        "whether the controller moves and spreads queues by load and disk space, only reports what it would do, or does neither",
        |d, _, v| {
            assign(
                &mut d.config.balance.mode,
                match &*value::one_of(v, &["on", "advise", "off"])? {
                    "on" => BalanceMode::On,
                    "advise" => BalanceMode::Advise,
                    _ => BalanceMode::Off,
                },
            )
        },
    ),
    set(
        "leveret.cluster.balance.window",
        "seconds",
        "60",
        "time over which load is averaged; the controller's other periods are multiples of it",
        |d, _, v| store(&mut d.config.balance.window, seconds(v, 1, DAY_SECONDS)),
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
        |d, _, v| store(&mut d.config.balance.move_rate, size(v, 1 << 18, u64::MAX)),
    ),
    set(
        "leveret.cluster.failover_after",
        "seconds",
        "10",
        "time without a leader after which a broker set's queues take new messages in other sets; 0 turns failover off",
        |d, _, v| {
            let after = seconds(v, 0, DAY_SECONDS)?;
            d.config.balance.failover_after = (!after.is_zero()).then_some(after);
            Ok(None)
        },
    ),
    set(
        "queue_leader_locator",
        "balanced or client-local",
        "balanced",
        "with `client-local`, the zone of this node becomes the home zone of the queues that its clients declare",
        |d, _, v| {
            d.cluster.config.is_client_local = v == "client-local";
            let is_known = ["client-local", "balanced", "random", "least-leaders"].contains(&v);
            Ok((!is_known)
                .then_some("its value is neither balanced nor client-local, so balanced applies"))
        },
    ),
    set(
        "leveret.cluster.quorum",
        "spread or home",
        "spread",
        "with `home`, each broker set has its majority in its home zone, and loses its last messages if that zone is destroyed; \
         a new value takes effect when all nodes have it",
        |d, _, v| {
            assign(
                &mut d.cluster.config.zones.quorum,
                match &*value::one_of(v, &["spread", "home"])? {
                    "home" => QuorumPlacement::Home,
                    _ => QuorumPlacement::Spread,
                },
            )
        },
    ),
    set(
        "leveret.cluster.main_zone",
        "zone",
        "",
        "the zone that leads the topology and holds the internal queues; of two zones, it has the topology's majority; \
         a new value takes effect when all nodes have it",
        |d, _, v| assign(&mut d.cluster.config.zones.main_zone, zone_name(v)),
    ),
];
