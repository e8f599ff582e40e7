//! The settings of load-based scheduling and failover. The current controller decides by its own.

use std::time::Duration;

/// `leveret.cluster.balance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalanceMode {
    /// The controller moves and spreads queues.
    On,
    /// The controller only reports what it would do.
    Advise,
    /// The controller does not schedule by load or disk space.
    Off,
}

impl BalanceMode {
    /// Returns the value as it is written in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::On => "on",
            Self::Advise => "advise",
            Self::Off => "off",
        }
    }
}

/// The settings of load-based scheduling and failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceOptions {
    /// Default [`BalanceMode::On`].
    pub mode: BalanceMode,
    /// The time over which load is averaged. All of the scheduler's other periods are multiples of it. Default 60 seconds.
    pub window: Duration,
    /// The publishes and deliveries per second at which a broker set counts as fully utilised, however little time they take.
    pub set_capacity: Option<u64>,
    /// The time without a leader after which a broker set's queues get new partitions elsewhere. Default 10 seconds.
    pub failover_after: Option<Duration>,
    /// The bytes per second at which a broker set that this node leads copies a moving queue's backlog. Default 64 MiB.
    pub move_rate: u64,
}

impl Default for BalanceOptions {
    fn default() -> Self {
        Self {
            mode: BalanceMode::On,
            window: Duration::from_secs(60),
            set_capacity: None,
            failover_after: Some(Duration::from_secs(10)),
            move_rate: 64 << 20,
        }
    }
}
