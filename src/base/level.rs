//! What the nodes of a cluster have agreed to know.
//!
//! Need: nodes of two releases work as one cluster while it is upgraded, and either may go back until that is finished.
//! Shape: each build knows levels up to [`ClusterLevel::NEWEST`]; a cluster is at the lowest of its members, and is raised by a
//! command in the log of each machine. Invariant: what a level brings (a rule of a machine, a command, a version of a
//! snapshot) is neither done nor written below it, so replicas of two builds reach the same state.

/// See the module's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterLevel(pub u8);

impl ClusterLevel {
    /// The first release's.
    pub const FIRST: Self = Self(1);
    /// Consumers without acks give back what was not sent to them, only the message a dead consumer was at counts as failed,
    /// and queues can keep what was consumed and know repeats.
    pub const SECOND: Self = Self(2);
    /// Consumers read a queue's past, leases can outlive their connection and be settled by whoever has their receipt, and
    /// messages can be traced.
    pub const THIRD: Self = Self(3);
    /// Messages are received without a connection, and chosen ones are taken out of a queue; there are access keys.
    pub const FOURTH: Self = Self(4);
    /// Messages of a group are handed out one after another, and quick consumers are leased some ahead.
    pub const FIFTH: Self = Self(5);
    /// Abandoned commands expire, queues move in order, and a refused message is not remembered as a duplicate.
    pub const SIXTH: Self = Self(6);
    /// The highest this build knows.
    pub const NEWEST: Self = Self::SIXTH;
    /// Every level above the first, and what it brings, for operators.
    pub const ALL: [(Self, &'static str); 5] = [
        (
            Self::SECOND,
            "What a lost consumer was given and not sent goes back unblamed; queues with x-rewind and x-deduplication",
        ),
        (
            Self::THIRD,
            "Consumers with x-rewind-to, leases that outlive their connection, receipt handles, traced messages",
        ),
        (
            Self::FOURTH,
            "Messages received without a connection, and taken out of the middle of a queue; access keys",
        ),
        (
            Self::FIFTH,
            "Queues that hand out the messages of a group one after another; messages sent ahead to quick consumers' nodes",
        ),
        (
            Self::SIXTH,
            "Expiry of abandoned commands, ordered queue moves, and safe membership changes",
        ),
    ];
}

impl Default for ClusterLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl std::fmt::Display for ClusterLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
