//! The queues that belong to the broker. From feature level 7 on, no policy or operator policy applies to them.
//!
//! They store messages on their way to other queues or endpoints, so a length limit, a TTL or an expiry that was meant for applications'
//! queues would lose confirmed messages. Each is declared as a classic queue, so no default queue type or delivery limit applies either.
//!
//! The queues of MQTT sessions and STOMP subscriptions, and the upstream queues of federation links, are not internal. Operators set
//! policies on them, as they do in RabbitMQ.

use crate::ParameterTable;
use crate::delayed::DELAYED_PREFIX;
use crate::migration::HOLDING_PREFIX;
use crate::queue::record::{HISTORY_PREFIX, QueueRecord};
use leveret_base::Digest;

/// The parameter component for the subscriptions of topics. Each parameter is named `TOPIC/SUBSCRIPTION`.
pub const SUBSCRIPTIONS: &str = "topic-subscription";
/// The maximum length of a queue name in AMQP, in bytes.
const QUEUE_NAME_MAX: usize = 255;

/// Returns the queue name for the subscription with this parameter name.
#[must_use]
pub fn subscription_queue_name(key: &str) -> String {
    let name = format!("{}{key}", QueueRecord::SUBSCRIPTION_PREFIX);
    if name.len() <= QUEUE_NAME_MAX {
        return name;
    }
    let mut digest = Digest::default();
    digest.bytes(name.as_bytes());
    let mut end = QUEUE_NAME_MAX - 17;
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}~{:016x}", &name[..end], digest.value())
}

impl QueueRecord {
    /// The name prefix of the queues that hold the backlog of a topic's subscription.
    pub const SUBSCRIPTION_PREFIX: &'static str = "subscription:";

    /// Returns whether a queue with this name belongs to the broker.
    #[must_use]
    pub fn is_internal_name(name: &str) -> bool {
        [
            HISTORY_PREFIX,
            DELAYED_PREFIX,
            HOLDING_PREFIX,
            crate::mqtt::SHARD_PREFIX,
        ]
        .iter()
        .any(|prefix| name.starts_with(prefix))
            || Self::is_subscription_name(name)
    }

    /// Returns whether a name has the form `subscription:TOPIC/NAME`, or that of such a name after it was shortened with `~` and a digest.
    #[must_use]
    pub fn is_subscription_name(name: &str) -> bool {
        name.strip_prefix(Self::SUBSCRIPTION_PREFIX)
            .is_some_and(|key| key.contains(['/', '~']))
    }
}

impl ParameterTable {
    /// Returns the topic and name of the subscription whose backlog this queue holds.
    #[must_use]
    pub fn subscription_of_queue<'a>(
        &'a self,
        vhost: &'a str,
        queue: &'a str,
    ) -> Option<(&'a str, &'a str)> {
        let key = queue.strip_prefix(QueueRecord::SUBSCRIPTION_PREFIX)?;
        // A shortened name ends with `~` and a digest.
        let prefix = key.rsplit_once('~').map_or(key, |(prefix, _)| prefix);
        let mut candidates = self.parameters_with_prefix(SUBSCRIPTIONS, vhost, prefix);
        let (key, _) = candidates.find(|(key, _)| subscription_queue_name(key) == queue)?;
        key.split_once('/')
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::{Permission, Principal, Resource};
    use leveret_amqp::{AMQPValue, FieldTable};
    use leveret_base::ClusterLevel;

    use crate::test::{args, declare, open, queue, run};
    use crate::{
        ApplyTo, DeclareQueue, MembersCommand, Pattern, Policy, PolicyScope, QueueDefaults,
        SettingsCommand, Topology, TopologyCommand,
    };

    const INTERNAL: [&str; 4] = [
        "amq.recent-history.news",
        "amq.delayed.reminders",
        "leveret.migration.hold.7",
        "subscription:orders/mail",
    ];
    const ORDINARY: [&str; 5] = [
        "amq.gen-abc",
        "federation: orders -> paris",
        "mqtt-subscription-sensorqos1",
        "stomp-subscription-abc",
        "subscription:renewals",
    ];

    fn enable(topology: &mut Topology, level: ClusterLevel) {
        let command = MembersCommand::EnableLevel { level };
        run(topology, TopologyCommand::Members(command)).unwrap();
    }

    fn declare_all(topology: &mut Topology) {
        for name in INTERNAL.into_iter().chain(ORDINARY) {
            let declaration = DeclareQueue {
                server_named: true,
                ..queue(name, FieldTable::default())
            };
            declare(topology, declaration).unwrap();
        }
    }

    fn limit_all(topology: &mut Topology, scope: PolicyScope) {
        let policy = Policy {
            vhost: "/".into(),
            name: "all".into(),
            pattern: Pattern::new(".*".into()),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: args(&[("max-length", AMQPValue::LongLongInt(10))]),
        };
        let command = SettingsCommand::PutPolicy { scope, policy };
        run(topology, TopologyCommand::Settings(command)).unwrap();
    }

    /// Returns the queues with a length limit, which must be the same after a restart.
    fn limited(topology: &Topology) -> Vec<String> {
        let mut restored = Topology::new();
        restored.restore(&topology.snapshot()).unwrap();
        let [names, restored_names] = [topology, &restored].map(|topology| {
            let queues = topology.queues().filter(|queue| {
                let config = queue.config(&QueueDefaults::default(), topology.level());
                config.max_length.is_some()
            });
            queues.map(|queue| queue.name.clone()).collect::<Vec<_>>()
        });
        assert_eq!(names, restored_names);
        names
    }

    #[test]
    fn policies_skip_internal_queues_whichever_is_created_first() {
        for scope in [PolicyScope::User, PolicyScope::Operator] {
            let [mut queues_first, mut policy_first] = [open(), open()];
            enable(&mut queues_first, ClusterLevel::SEVENTH);
            declare_all(&mut queues_first);
            limit_all(&mut queues_first, scope);
            assert_eq!(limited(&queues_first), ORDINARY);

            enable(&mut policy_first, ClusterLevel::SEVENTH);
            limit_all(&mut policy_first, scope);
            declare_all(&mut policy_first);
            assert_eq!(limited(&policy_first), ORDINARY);
        }
    }

    #[test]
    fn an_internal_queue_needs_a_permission_on_its_owner() {
        let mut topology = open();
        let permissions = TopologyCommand::SetPermissions {
            user: "guest".into(),
            vhost: "/".into(),
            configure: String::new(),
            write: String::new(),
            read: "^(?!secret)".into(),
        };
        run(&mut topology, permissions).unwrap();
        let client = crate::Principal::internal("guest", Vec::new());
        for (owner, is_allowed) in [("secret", false), ("public", true)] {
            let id = declare(&mut topology, queue(owner, FieldTable::default())).unwrap();
            let holding = topology.queue_by_id(id).unwrap().holding_queue();
            declare(&mut topology, queue(&holding, FieldTable::default())).unwrap();
            for name in [
                holding.clone(),
                format!("amq.delayed.{owner}"),
                format!("amq.recent-history.{owner}"),
                format!("subscription:{owner}/mail"),
            ] {
                let resource = crate::Resource::Queue(&name);
                let checked = topology.access(&client).check_permission(
                    "/",
                    resource,
                    crate::Permission::Read,
                );
                assert_eq!(checked.is_ok(), is_allowed, "{name}");
            }
            run(&mut topology, TopologyCommand::DeleteQueue { id }).unwrap();
            let administrator = Principal::internal("guest", vec!["administrator".into()]);
            let may_read = |user| {
                topology
                    .access(user)
                    .check_permission("/", Resource::Queue(&holding), Permission::Read)
                    .is_ok()
            };
            assert_eq!([&client, &administrator].map(may_read), [false, true]);
        }
    }

    #[test]
    fn a_shortened_subscription_queue_needs_a_permission_on_the_whole_topic_name() {
        let mut topology = open();
        enable(&mut topology, ClusterLevel::SEVENTH);
        let permissions = TopologyCommand::SetPermissions {
            user: "guest".into(),
            vhost: "/".into(),
            configure: String::new(),
            write: String::new(),
            read: "^(?!.*secret$)".into(),
        };
        run(&mut topology, permissions).unwrap();
        let client = Principal::internal("guest", Vec::new());
        for (end, is_allowed) in [("secret", false), ("public", true)] {
            let key = format!("{}{end}/mail", "t".repeat(240));
            let name = subscription_queue_name(&key);
            declare(&mut topology, queue(&name, FieldTable::default())).unwrap();
            let subscribe = SettingsCommand::PutParameter {
                component: SUBSCRIPTIONS.to_owned(),
                vhost: "/".into(),
                name: key,
                value: AMQPValue::Void,
            };
            run(&mut topology, TopologyCommand::Settings(subscribe)).unwrap();
            let checked = topology.access(&client).check_permission(
                "/",
                Resource::Queue(&name),
                Permission::Read,
            );
            assert_eq!(checked.is_ok(), is_allowed, "{end}");
        }
    }

    #[test]
    fn a_client_cannot_create_an_internal_queue() {
        let topology = open();
        let client = crate::Principal::internal("guest", Vec::new());
        for (name, is_allowed) in [("subscription:a/b", false), ("subscription:a", true)] {
            let declare = queue(name, FieldTable::default());
            let authorized = topology
                .access(&client)
                .authorize_queue_declaration(&declare);
            assert_eq!(authorized.is_ok(), is_allowed, "{name}");
        }
    }

    #[test]
    fn internal_queues_lose_their_policies_when_level_7_is_enabled() {
        let mut topology = open();
        enable(&mut topology, ClusterLevel::SIXTH);
        declare_all(&mut topology);
        limit_all(&mut topology, PolicyScope::User);
        assert_eq!(limited(&topology), [&INTERNAL[..], &ORDINARY[..]].concat());
        let version = topology.policies_version();
        enable(&mut topology, ClusterLevel::SEVENTH);
        assert_eq!(limited(&topology), ORDINARY);
        assert_ne!(topology.policies_version(), version);
    }
}
