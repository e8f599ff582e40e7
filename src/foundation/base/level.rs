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

/// Declares each level's features. A feature with a text appears in the level's description for operators. The first must have one.
macro_rules! features {
    ($($level:ident {
        $(#[$first_doc:meta])+ $first:ident = $first_text:literal,
        $($(#[$doc:meta])+ $feature:ident $(= $text:literal)?,)*
    })*) => {
        /// A command, format or rule that a node may use only when all nodes support it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$first_doc])+ $first, $($(#[$doc])+ $feature,)*)*
        }

        impl Feature {
            /// Returns the first level with this feature.
            #[inline]
            #[must_use]
            pub const fn level(self) -> ClusterLevel {
                match self {
                    $(Self::$first $(| Self::$feature)* => ClusterLevel::$level,)*
                }
            }
        }

        impl ClusterLevel {
            /// Every level above the first, with a description for operators.
            pub const ALL: [(Self, &'static str); Self::NEWEST.0 as usize - 1] =
                [$((Self::$level, concat!($first_text $($(, "; ", $text)?)*))),*];
        }
    };
}

features! {
    SECOND {
        /// A queue can retain acknowledged messages, and recognise duplicates.
        RetentionAndDeduplication = "Rewind and deduplication",
        /// The unsent messages of a no-ack consumer are requeued. Only the message that a crashed consumer was processing has failed.
        RequeueOfUnsentMessages = "requeuing of unsent deliveries without counting them as redeliveries",
        /// A broker set can forget a queue that has moved away and was then deleted.
        PruningOfMovedQueues,
    }
    THIRD {
        /// A consumer can read retained messages, or have leases that outlive its connection.
        ConsumerModes = "Consumers with x-rewind-to, and leases that outlive their connection",
        /// Any client can settle a delivery with its receipt.
        Receipts = "receipt handles",
        /// A queue can trace its messages.
        Tracing = "message tracing",
    }
    FOURTH {
        /// A client can receive messages without a connection.
        ReceivingOverHttp = "Receiving messages over HTTP",
        /// An operator can act on selected messages of a queue.
        MessageSelection = "selecting messages anywhere in a queue",
        /// Users have access keys, and each vhost has an account number.
        Accounts = "access keys",
        /// A queue has settings and tags.
        QueueSettings,
        /// A queue records when it was declared and changed.
        QueueTimes,
    }
    FIFTH {
        /// The messages of a group are delivered in order.
        MessageGroups = "Message groups",
        /// A fast consumer leases messages beyond its prefetch.
        ReadAhead = "read-ahead for fast consumers",
    }
    SIXTH {
        /// The MQTT listener accepts clients.
        Mqtt = "MQTT",
        /// Clients and shovels can use AMQP 1.0.
        Amqp10 = "AMQP 1.0",
        /// The stream listener accepts clients.
        StreamProtocol = "the stream protocol",
        /// Federation links run, and the exchange type `x-federation-upstream` exists.
        Federation = "federation",
        /// A migration from RabbitMQ can start.
        Migration = "migration",
        /// A queue can serve its groups in turn.
        FairQueuing = "fair queues",
        /// A topic can have SMS subscriptions.
        Sms = "SMS subscriptions",
        /// A purge can remove messages in every state.
        FullPurge = "full SQS purges",
        /// Nodes report their load, and the controller moves, spreads and fails over queues.
        Scheduling = "scheduling",
        /// A partition can be sealed, held and inspected, so that a queue keeps its order when it moves.
        OrderedMoves = "ordered moves",
        /// Nodes have zones and roles, and the controller removes broker sets that the cluster no longer needs.
        Layout = "zones and access nodes",
        /// A replica is deleted only when its leader releases it, or its broker set was removed.
        ReplicaRelease = "safe membership changes",
        /// A pipe has epochs, so the commands that its node has abandoned expire.
        PipeEpochs = "expiry of abandoned commands",
        /// A broker set applies no further command of a node that it has declared lost, and forgets a removed node.
        FencingOfLostNodes,
        /// A node that has left the cluster cannot announce a start.
        DepartedNodesStayOut,
        /// A node reports the members that it suspects, so it need not probe all of them.
        SharedSuspicions,
        /// The topology assigns each shovel and federation link to a node.
        AssignedRunners,
        /// One entry can have the batches of several pipes.
        MergedBatches,
        /// A consumer reads a stream without leases.
        StreamCursors,
        /// A consumer's leases can follow its link credit.
        LinkCredit,
        /// Clients can declare `amq.rabbitmq.event`.
        EventExchange,
        /// A pattern is searched in bounded time, and one that cannot be is refused.
        BoundedPatterns,
        /// The IDs of nodes and broker sets go beyond 1,023.
        WideIds,
    }
    SEVENTH {
        /// Old messages can move to a bucket.
        TieredStorage = "Tiered storage",
        /// A queue can move with its messages, and their receipts follow them.
        Transfers = "moves with messages",
        /// Queues have delivery limits and message keys, and the exchange type `x-message-deduplication` exists.
        LimitsAndKeys = "delivery limits and message keys",
        /// A delayed exchange keeps its messages in a holding queue.
        DelayedQueues = "delayed exchanges that route when the delay ends",
        /// An outage counts towards the expiry of neither a queue nor an MQTT session.
        ExpiryIgnoresOutages = "expiry that ignores outages",
        /// A node announces a no-ack delivery before it sends it, and reports those that it cannot read.
        AtMostOnceDelivery = "at-most-once delivery",
        /// A node acts on its copy of the topology only while it has a lease.
        TopologyLeases = "topology leases",
        /// A failed node's queues and consumers are released within seconds, and its clients learn what they have lost.
        NodeFailures = "the quick release of failed nodes",
        /// An operator can recover a broker set that has lost its quorum, while the cluster runs.
        OnlineRecovery = "recovery of lost quorums",
        /// No policy applies to an internal queue.
        InternalQueuesHaveNoPolicy = "internal queues without policies",
        /// The sessions and retained messages of MQTT are in the broker sets.
        MqttShards,
        /// The exchange type `x-jms-topic` exists.
        JmsExchanges,
        /// A non-durable exchange stays when the node that declared it restarts.
        ExchangesOutliveTheirNode,
        /// The record of a deleted queue stays until its dead letters have been published.
        DeadLettersOutliveTheirQueue,
        /// A broker set records which targets have accepted a dead letter.
        DeadLetterAcceptances,
        /// A publisher learns that a broker set has dropped its message, or does not know its queue.
        ReportsOfMissedQueues,
        /// Only a queue's oldest partition expires or auto-deletes it.
        HomeSetDeletesQueue,
        /// A queue with message groups can have several partitions.
        GroupsSpread,
        /// Publishers can switch to a partition that is not empty, and partitions share a length limit. More queues can thus fail over.
        CooperatingPartitions,
        /// A queue's configuration has an epoch, so an old one cannot replace a newer one.
        ConfigurationEpochs,
        /// Delayed messages can be purged, and a queue that has some is not empty.
        DelayedMessagesCount,
        /// A consumer can requeue a message with a delay.
        DelayedRequeue,
        /// A publish can have both a deduplication key and a link's sequence number.
        KeysWithSequences,
        /// Several nodes can have a lease pool for one queue.
        SharedLeasePools,
        /// The indexes of a node's broker sets share a memory budget.
        IndexBudget,
        /// A replica moves old messages from its log to block files.
        BlockFiles,
        /// A node serves single runs of messages to its peers, instead of whole entries.
        FetchingRuns,
        /// A load report has the node's disk times and alarms.
        DiskLoadReports,
        /// An operator can end a migration at once.
        ForcedEndOfMigration,
    }
    EIGHTH {
        /// A broker set keeps the results for a node without a replica until that node has acknowledged them.
        WatchFlowControl = "Flow control for nodes without a replica",
        /// A limited queue prefers idle consumers, and exempts the consumer of a move or a migration.
        Movers = "delivery limits that prefer idle workers and exempt moves",
        /// The deduplication plugin's argument refuses duplicates, and its policy keys apply.
        RefusalOfDuplicates = "nacks for duplicates",
        /// A change by key can continue after a position.
        ChangesByKeyInSteps,
        /// A declaration with an unusable delivery limit is equivalent to a queue without that argument.
        UnusableLimitsAreNotCompared,
        /// A migration records the operator's confirmation that the source has no delayed messages.
        ConfirmationOfDelayedMessages,
        /// The members of a broker set keep each other's results, so that a node whose replica lags can watch another.
        WatchesForLaggingReplicas = "service through other replicas while a node's own lags",
        /// A member that starts under another name is renamed.
        RenamingOfNodes,
        /// A broker set numbers the messages that it forwards, keeps a list for each target that holds them up, and decides transactions.
        Forwarding = "atomic transactions; dead-lettering without duplicates",
        /// A broker set records the names under which it owns its objects, and an operator can claim the earlier ones.
        BucketOwnership = "deletion of tiered objects after restarts",
        /// A queue's window keeps its fetched messages until they have been read.
        WideFetchWindows,
        /// Broker sets have ranks, they and queues have home zones, and the nodes store where quorums and the topology's leader should be.
        HomeZones = "home zones",
    }
    NINTH {
        /// Only a set's leader forwards messages. A queue takes them in order, and forgets their source once that has finished.
        OrderedForwarding = "Forwarding in order",
        /// The sets that do not decide a transaction prepare its acknowledgements.
        PreparedSettlements = "atomic acknowledgements in several broker sets",
        /// A failed message is not dropped at a default delivery limit or at a full dead-letter queue. A queue counts what it discards.
        FailedMessagesStay = "no loss of failed messages by default",
        /// A pattern has the syntax and the meaning of PCRE, and a policy can have RabbitMQ's keys for mirroring.
        RabbitMqPolicies = "RabbitMQ's patterns; mirroring of non-durable queues",
        /// Every member uses TLS between nodes, so a node refuses connections without it.
        EncryptedPeers = "no connections between nodes without TLS",
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_level_has_its_own_and_all_earlier_features() {
        assert!(!ClusterLevel::SIXTH.has(Feature::TieredStorage));
        assert!(ClusterLevel::SEVENTH.has(Feature::TieredStorage));
        assert!(ClusterLevel::NEWEST.has(Feature::TieredStorage));
    }

    #[test]
    fn the_descriptions_list_the_features_of_each_level_in_order() {
        let levels = ClusterLevel::ALL.map(|(level, _)| level.0);
        assert!(levels.into_iter().eq(2..=ClusterLevel::NEWEST.0));
        let fifth = "Message groups; read-ahead for fast consumers";
        assert_eq!(ClusterLevel::ALL[3], (ClusterLevel::FIFTH, fifth));
    }
}
