//! Cluster feature levels, and the features that each enables.
//!
//! During a rolling upgrade, nodes of two releases form one cluster, and any node may be downgraded until the upgrade is finalised. Each
//! build supports levels up to [`ClusterLevel::NEWEST`]. A cluster runs at the lowest level of its members, and a command in each state
//! machine's log increases it.
//!
//! Invariant: a state machine rule, command or snapshot version is never used below the level that introduces it, so replicas of different
//! builds reach the same state.

/// A feature level: the set of replicated features that all nodes of a cluster support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterLevel(pub u8);

impl ClusterLevel {
    /// The level of release 0.1.0, which has no [`Feature`].
    pub const FIRST: Self = Self(1);
    /// A level of release 0.2.0.
    pub const SECOND: Self = Self(2);
    /// A level of release 0.2.0.
    pub const THIRD: Self = Self(3);
    /// A level of release 0.2.0.
    pub const FOURTH: Self = Self(4);
    /// The highest level of release 0.2.0.
    pub const FIFTH: Self = Self(5);
    /// The level of release 0.3.0.
    pub const SIXTH: Self = Self(6);
    /// The level of release 0.4.0.
    pub const SEVENTH: Self = Self(7);
    /// The level of release 0.5.0.
    pub const EIGHTH: Self = Self(8);
    /// The level of release 0.6.0.
    pub const NINTH: Self = Self(9);
    /// The highest level that this build supports.
    pub const NEWEST: Self = Self::NINTH;
    /// The level of the previous release. A node converts older data before it serves.
    pub const OLDEST_SERVED: Self = Self(Self::NEWEST.0 - 1);

    /// Returns whether a node serves clients at this level.
    #[must_use]
    pub const fn is_served(self) -> bool {
        self.0 >= Self::OLDEST_SERVED.0
    }

    /// Returns whether this level enables a feature.
    #[inline]
    #[must_use]
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }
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

/// Declares each level's description for operators, and its features. Only the state machines ask for those of the oldest served level
/// and below, when they replay an old log.
macro_rules! features {
    ($($level:ident = $text:literal { $($(#[$doc:meta])+ $feature:ident,)* })*) => {
        /// A command, format or rule that a node may use only when all nodes support it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($($(#[$doc])+ $feature,)*)*
        }

        impl Feature {
            /// Returns the first level with this feature.
            #[inline]
            #[must_use]
            pub const fn level(self) -> ClusterLevel {
                match self {
                    $($(Self::$feature => ClusterLevel::$level,)*)*
                }
            }
        }

        impl ClusterLevel {
            /// Every level above the first, with a description for operators.
            pub const ALL: [(Self, &'static str); Self::NEWEST.0 as usize - 1] = [$((Self::$level, $text)),*];
        }
    };
}

features! {
    SECOND = "Rewind and deduplication; requeuing of unsent deliveries without counting them as redeliveries" {
        /// A queue can retain acknowledged messages, and recognise duplicates.
        RetentionAndDeduplication,
    }
    THIRD = "Consumers with x-rewind-to, and leases that outlive their connection; receipt handles; message tracing" {
        /// A queue can trace its messages.
        Tracing,
    }
    FOURTH = "Receiving messages over HTTP; selecting messages anywhere in a queue; access keys" {
        /// A client can receive messages without a connection.
        ReceivingOverHttp,
        /// Users have access keys, and each vhost has an account number.
        Accounts,
        /// A queue records when it was declared and changed.
        QueueTimes,
    }
    FIFTH = "Message groups; read-ahead for fast consumers" {
        /// The messages of a group are delivered in order.
        MessageGroups,
    }
    SIXTH = "MQTT; AMQP 1.0; the stream protocol; federation; migration; fair queues; SMS subscriptions; full SQS purges; \
        scheduling; ordered moves; zones and access nodes; safe membership changes; expiry of abandoned commands" {
        /// The MQTT listener accepts clients.
        Mqtt,
        /// Federation links run, and the exchange type `x-federation-upstream` exists.
        Federation,
        /// A queue can serve its groups in turn.
        FairQueuing,
        /// Nodes report their load, and the controller moves, spreads and fails over queues.
        Scheduling,
        /// A pipe has epochs, so the commands that its node has abandoned expire.
        PipeEpochs,
        /// A node that has left the cluster cannot announce a start.
        DepartedNodesStayOut,
        /// Clients can declare `amq.rabbitmq.event`.
        EventExchange,
        /// A pattern is searched in bounded time, and one that cannot be is refused.
        BoundedPatterns,
        /// The IDs of nodes and broker sets go beyond 1,023.
        WideIds,
    }
    SEVENTH = "Tiered storage; moves with messages; delivery limits and message keys; delayed exchanges that route when the delay \
        ends; expiry that ignores outages; at-most-once delivery; topology leases; the quick release of failed nodes; recovery \
        of lost quorums; internal queues without policies" {
        /// Queues have delivery limits and message keys, and the exchange type `x-message-deduplication` exists.
        LimitsAndKeys,
        /// A delayed exchange keeps its messages in a holding queue.
        DelayedQueues,
        /// An outage counts towards the expiry of neither a queue nor an MQTT session.
        ExpiryIgnoresOutages,
        /// A failed node's queues and consumers are released within seconds, and its clients learn what they have lost.
        NodeFailures,
        /// No policy applies to an internal queue.
        InternalQueuesHaveNoPolicy,
        /// The sessions and retained messages of MQTT are in the broker sets.
        MqttShards,
        /// The exchange type `x-jms-topic` exists.
        JmsExchanges,
        /// A non-durable exchange stays when the node that declared it restarts.
        ExchangesOutliveTheirNode,
        /// The record of a deleted queue stays until its dead letters have been published.
        DeadLettersOutliveTheirQueue,
        /// Only a queue's oldest partition expires or auto-deletes it.
        HomeSetDeletesQueue,
        /// A queue with message groups can have several partitions.
        GroupsSpread,
    }
    EIGHTH = "Flow control for nodes without a replica; delivery limits that prefer idle workers and exempt moves; nacks for \
        duplicates; service through other replicas while a node's own lags; atomic transactions; dead-lettering without \
        duplicates; deletion of tiered objects after restarts; home zones" {
        /// The deduplication plugin's argument refuses duplicates, and its policy keys apply.
        RefusalOfDuplicates,
        /// A declaration with an unusable delivery limit is equivalent to a queue without that argument.
        UnusableLimitsAreNotCompared,
        /// A member that starts under another name is renamed.
        RenamingOfNodes,
        /// Broker sets have ranks, they and queues have home zones, and the nodes store where quorums and the topology's leader should be.
        HomeZones,
    }
    NINTH = "Forwarding in order; atomic acknowledgements in several broker sets; no loss of failed messages by default; RabbitMQ's \
        patterns; mirroring of non-durable queues; no connections between nodes without TLS" {
        /// Only a set's leader forwards messages. A queue takes them in order, and forgets their source once that has finished.
        OrderedForwarding,
        /// The sets that do not decide a transaction prepare its acknowledgements.
        PreparedSettlements,
        /// A failed message is not dropped at a default delivery limit or at a full dead-letter queue. A queue counts what it discards.
        FailedMessagesStay,
        /// A pattern has the syntax and the meaning of PCRE, and a policy can have RabbitMQ's keys for mirroring.
        RabbitMqPolicies,
        /// Every member uses TLS between nodes, so a node refuses connections without it.
        EncryptedPeers,
        /// No member needs the former forms of the requests and responses between nodes.
        TypedRequests,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_level_has_its_own_and_all_earlier_features() {
        assert!(!ClusterLevel::SIXTH.has(Feature::NodeFailures));
        assert!(ClusterLevel::SEVENTH.has(Feature::NodeFailures));
        assert!(ClusterLevel::NEWEST.has(Feature::NodeFailures));
    }

    #[test]
    fn the_descriptions_list_the_features_of_each_level_in_order() {
        let levels = ClusterLevel::ALL.map(|(level, _)| level.0);
        assert!(levels.into_iter().eq(2..=ClusterLevel::NEWEST.0));
        let fifth = "Message groups; read-ahead for fast consumers";
        assert_eq!(ClusterLevel::ALL[3], (ClusterLevel::FIFTH, fifth));
    }
}
