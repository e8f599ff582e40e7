//! Tests of exports and import plans, on topologies in memory.

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::{QueueId, SessionId};
use leveret_topology::{
    Bind, DeclareQueue, Destination, LimitKind, PauseQueue, PolicyScope, SettingsCommand,
    UpdateQueue,
};
use serde_json::json;

use super::*;
use crate::api::topology::definitions;

fn run(topology: &mut Topology, command: TopologyCommand) {
    let (index, now) = (0, leveret_base::Timestamp(0));
    let reply = topology.apply(leveret_queue::Meta { index, now }, command);
    assert!(
        !matches!(reply, leveret_topology::TopologyReply::Failed(_)),
        "{reply:?}"
    );
}

fn empty() -> Topology {
    let (mut topology, level) = (Topology::new(), ClusterLevel::NEWEST);
    let enable = TopologyCommand::Members(MembersCommand::EnableLevel { level });
    run(&mut topology, enable);
    topology
}

fn plan_into(topology: Topology, vhost: Option<&str>, documents: &[Value]) -> (Plan, Topology) {
    let document = |value: &Value| Document::unnamed(JsonBody(value.as_object().unwrap().clone()));
    let documents: Vec<_> = documents.iter().map(document).collect();
    let options = ApiOptions::default();
    let planner = ImportPlanner::new(topology, &options, vhost.or(Some("shop")), vhost);
    planner.plan(&documents).unwrap()
}

fn imported(topology: Topology, vhost: Option<&str>, document: &Value) -> Topology {
    let (plan, topology) = plan_into(topology, vhost, std::slice::from_ref(document));
    let refusals: Vec<_> = plan.refusals.iter().map(RefusedRow::to_string).collect();
    assert!(refusals.is_empty(), "{refusals:?}");
    topology
}

fn subjects(plan: &Plan) -> Vec<&str> {
    let steps = plan.stages.iter().flatten();
    steps.map(|step| step.subject.as_str()).collect()
}

fn queue(name: &str) -> Value {
    json!({"vhost": "shop", "name": name, "durable": true})
}

fn binding(source: &str, queue: &str) -> Value {
    json!({"vhost": "shop", "source": source, "destination": queue, "destination_type": "queue"})
}

fn policy(name: &str, priority: i64, definition: &Value) -> Value {
    json!({"vhost": "shop", "name": name, "pattern": ".", "priority": priority, "definition": definition})
}

fn parameter(component: &str, name: &str, value: &Value) -> Value {
    json!({"vhost": "shop", "component": component, "name": name, "value": value})
}

fn shovel() -> Value {
    let value =
        json!({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"});
    parameter("shovel", "move", &value)
}

fn upstream() -> Value {
    parameter("federation-upstream", "up", &json!({"uri": "amqp:///up"}))
}

/// A topology in which everything that definitions describe differs from its default.
fn everything() -> Topology {
    let operator = json!({"pattern": "^a", "priority": 2, "apply-to": "queues", "definition": {"max-length": 9}});
    let document = json!({
        "users": [{"name": "app", "password": "secret", "tags": ["two words"], "limits": {"max-connections": 3, "max-channels": 4}}],
        "vhosts": [{
            "name": "shop", "description": "d", "tags": ["t"], "default_queue_type": "quorum", "limits": {"max-connections": 5},
            "metadata": {"account": "123456789012"},
        }],
        "permissions": [{"user": "app", "vhost": "shop", "configure": "c", "write": "w", "read": "r"}],
        "topic_permissions": [{"user": "app", "vhost": "shop", "exchange": "amq.topic", "write": "w", "read": "r"}],
        "global_parameters": [{"name": "any", "value": {"list": [1, null, "undefined"]}}],
        "policies": [policy("cap", 1, &json!({"max-length": 5}))],
        "parameters": [shovel(), upstream(), parameter("operator_policy", "op", &operator)],
        "exchanges": [
            {"vhost": "shop", "name": "x", "type": "headers", "auto_delete": true, "internal": true, "arguments": {"alternate-exchange": "y"}},
        ],
        "bindings": [{"vhost": "shop", "source": "amq.rabbitmq.event", "destination": "a", "destination_type": "queue", "routing_key": "#"}],
        "queues": [
            {"vhost": "shop", "name": "a", "durable": true, "arguments": {"x-parts": 2}, "settings": {"delay": 5}, "tags": {"k": "v"}},
            {"vhost": "shop", "name": "b", "auto_delete": true},
        ],
    });
    let mut topology = imported(empty(), None, &document);
    let bind = |arguments| {
        TopologyCommand::Bind(Bind {
            vhost: "shop".to_owned(),
            source: "x".to_owned(),
            destination: Destination::Queue("amq.gen-1".to_owned()),
            routing_key: "key".to_owned(),
            arguments,
            session: SessionId(1),
        })
    };
    let commands = [
        TopologyCommand::DeclareQueue(DeclareQueue {
            server_named: true,
            ..DeclareQueue::durable("shop", "amq.gen-1", table([]))
        }),
        bind(table([("present", AMQPValue::Void)])),
        bind(table([("text", long_string("undefined"))])),
        bind(table([
            ("narrow", AMQPValue::LongInt(1)),
            ("time", AMQPValue::Timestamp(2)),
        ])),
        TopologyCommand::PauseQueue(PauseQueue {
            queue: topology.queue("shop", "a").unwrap().id,
            paused: true,
        }),
        TopologyCommand::Settings(SettingsCommand::PutVhost {
            name: "shop".to_owned(),
            description: None,
            tags: None,
            default_queue_type: None,
            tracing: Some(true),
            protected: Some(true),
        }),
        // The limit was lowered after the queues had been declared.
        TopologyCommand::Settings(SettingsCommand::SetVhostLimit {
            vhost: "shop".to_owned(),
            limit: LimitKind::Queues,
            value: Some(1),
        }),
    ];
    for command in commands {
        run(&mut topology, command);
    }
    topology
}

/// Lists whole records, so that a field which the export forgets is noticed. Only IDs and versions are cleared.
fn vhost_records(topology: &Topology) -> Vec<String> {
    let (vhosts, mut all) = (topology.vhost_table(), Vec::new());
    let mut settings = vhosts.settings("shop").unwrap().clone();
    settings.created_version = 0;
    all.push(format!("{settings:?}"));
    for mut queue in topology.queues().cloned() {
        queue.id = QueueId(0);
        all.push(format!("{queue:?}"));
    }
    all.extend(vhosts.exchanges().map(|one| format!("{one:?}")));
    let policies = [PolicyScope::User, PolicyScope::Operator].map(|scope| vhosts.policies(scope));
    all.extend(policies.into_iter().flatten().map(|one| format!("{one:?}")));
    all.extend(topology.bindings().all().map(|one| {
        let ends = (one.source, one.destination, one.routing_key);
        format!("{ends:?} {:?}", one.arguments())
    }));
    let parameters = topology.parameter_table().parameters();
    all.extend(parameters.map(|one| format!("{one:?}")));
    all.sort();
    all
}

fn cluster_records(topology: &Topology) -> Vec<String> {
    let mut all = vhost_records(topology);
    for mut user in topology.user_table().users().cloned() {
        user.created_version = 0;
        all.push(format!("{user:?}"));
    }
    let globals = topology.parameter_table().globals();
    all.extend(globals.map(|one| format!("{one:?}")));
    all
}

#[test]
fn an_export_and_its_import_lose_nothing() {
    let original = everything();
    let export = Value::Object(definitions::cluster_definitions(&original, "id"));
    let copy = imported(empty(), None, &export);
    assert_eq!(cluster_records(&copy), cluster_records(&original));
    let again = imported(copy, None, &export);
    assert_eq!(cluster_records(&again), cluster_records(&original));
}

#[test]
fn the_export_of_a_vhost_has_its_settings_only_for_a_vhost_of_the_same_name() {
    let original = everything();
    let export = Value::Object(definitions::vhost_definitions(&original, "shop"));
    let vhost = |name| imported(empty(), None, &json!({"vhosts": [{"name": name}]}));
    let copy = imported(vhost("shop"), Some("shop"), &export);
    assert_eq!(vhost_records(&copy), vhost_records(&original));
    let other = imported(vhost("other"), Some("other"), &export);
    assert!(other.queue("other", "a").is_some());
    assert!(!other.vhost_table().settings("other").unwrap().protected);
}

#[test]
fn the_export_of_an_unconfigured_vhost_resets_no_setting() {
    let plain = imported(empty(), None, &json!({"vhosts": [{"name": "shop"}]}));
    let export = Value::Object(definitions::vhost_definitions(&plain, "shop"));
    let after = imported(everything(), Some("shop"), &export);
    assert_eq!(vhost_records(&after), vhost_records(&everything()));
}

#[test]
fn the_export_of_a_vhost_is_imported_without_an_account_that_another_vhost_has() {
    let export = Value::Object(definitions::vhost_definitions(&everything(), "shop"));
    let vhosts = json!({"vhosts": [{"name": "shop"}, {"name": "other", "metadata": {"account": "123456789012"}}]});
    let after = imported(imported(empty(), None, &vhosts), Some("shop"), &export);
    let vhosts = after.vhost_table();
    assert_eq!(vhosts.of_account(123_456_789_012), Some("other"));
    assert!(vhosts.settings("shop").unwrap().protected);
}

#[test]
fn a_repeated_import_completes_a_queue_but_undoes_no_change() {
    let declared = json!({"vhosts": [{"name": "shop"}], "queues": [queue("a")]});
    let row = json!({"vhost": "shop", "name": "a", "settings": {"delay": 5}, "paused": true});
    let document = json!({"queues": [row]});
    let mut topology = imported(imported(empty(), None, &declared), None, &document);
    let record = topology.queue("shop", "a").unwrap().clone();
    assert!(record.is_paused() && !record.settings.values.inner().is_empty());
    let (queue, paused) = (record.id, false);
    let resume = TopologyCommand::PauseQueue(PauseQueue { queue, paused });
    run(&mut topology, resume);
    let clear = TopologyCommand::UpdateQueue(UpdateQueue {
        queue,
        values: table([("delay", AMQPValue::Void)]),
        tags: [].into(),
    });
    let (index, now) = (0, leveret_base::Timestamp(1));
    topology.apply(leveret_queue::Meta { index, now }, clear);
    let (plan, _) = plan_into(topology, None, &[document]);
    assert!(subjects(&plan).is_empty() && plan.warnings.is_empty());
}

#[test]
fn a_binding_keeps_the_text_undefined_and_binds_a_queue_unless_it_names_an_exchange() {
    let mut row = binding("amq.match", "a");
    (row["destination_type"], row["arguments"]) = (json!("q"), json!({"k": "undefined"}));
    let document = json!({"vhosts": [{"name": "shop"}], "queues": [queue("a")], "bindings": [row]});
    let topology = imported(empty(), None, &document);
    let found = topology
        .bindings()
        .all()
        .find(|one| one.source == "amq.match");
    let value = found.unwrap().arguments().inner().get("k").cloned();
    assert_eq!(value, Some(long_string("undefined")));
}

#[test]
fn an_edit_of_a_bindings_arguments_overrides_their_exact_form() {
    let export = Value::Object(definitions::cluster_definitions(&everything(), "id"));
    let edited = export.to_string().replace("\"narrow\":1", "\"narrow\":7");
    let copy = imported(empty(), None, &serde_json::from_str(&edited).unwrap());
    let value =
        |one: leveret_topology::BindingRef<'_>| one.arguments().inner().get("narrow").cloned();
    let values: Vec<_> = copy.bindings().all().filter_map(value).collect();
    assert_eq!(values, [AMQPValue::LongLongInt(7)]);
}

#[test]
fn a_refusal_names_the_object_and_the_cause() {
    let history = json!({"vhost": "full", "name": "h", "type": "x-recent-history"});
    let settings = json!({"vhost": "shop", "name": "q", "settings": {"delay": -1}});
    let stranger =
        json!({"user": "who", "vhost": "shop", "configure": "", "write": "", "read": ""});
    let cases = [
        ("users", json!({"tags": ""}), "entry 1 of users", "name"),
        (
            "permissions",
            stranger,
            "permission 'who' in vhost 'shop'",
            "user",
        ),
        (
            "policies",
            policy("cap", 0, &json!({"max-length": "lots"})),
            "policy 'cap' in vhost 'shop'",
            "lots",
        ),
        (
            "parameters",
            parameter("shovel", "s", &json!({})),
            "shovel 's' in vhost 'shop'",
            "uri",
        ),
        (
            "exchanges",
            history,
            "exchange 'h' in vhost 'full'",
            "queue limit",
        ),
        ("queues", settings, "queue 'q' in vhost 'shop'", "'delay'"),
        ("queues", queue(&"q".repeat(256)), "queue 'qqq", "255 bytes"),
        (
            "bindings",
            binding("amq.direct", "typo"),
            "binding from 'amq.direct' to 'typo' in vhost 'shop'",
            "no queue 'typo'",
        ),
    ];
    let vhosts =
        json!({"vhosts": [{"name": "shop"}, {"name": "full", "limits": {"max-queues": 0}}]});
    for (section, row, object, cause) in cases {
        let topology = imported(empty(), None, &vhosts);
        let (plan, _) = plan_into(topology, None, &[json!({section: [row]})]);
        let text = plan.refusals[0].to_string();
        assert!(text.starts_with(object) && text.contains(cause), "{text}");
        assert!(subjects(&plan).is_empty(), "{text}");
    }
}

#[test]
fn shovels_and_upstreams_follow_the_objects_of_every_file() {
    let links = json!({"parameters": [shovel(), upstream()]});
    let objects = json!({"vhosts": [{"name": "shop"}], "queues": [queue("a")], "bindings": [binding("amq.direct", "a")]});
    let (plan, _) = plan_into(empty(), None, &[links, objects]);
    let kinds = subjects(&plan)
        .into_iter()
        .flat_map(|one| one.split(' ').next());
    assert!(kinds.eq(["vhost", "queue", "binding", "shovel", "federation-upstream"]));
}

#[test]
fn a_policy_that_starts_links_follows_the_queues_and_precedes_those_that_it_overrides() {
    let existing = json!({"vhosts": [{"name": "shop"}], "parameters": [upstream()]});
    let (limit, federate) = (
        json!({"max-length": 1}),
        json!({"federation-upstream": "up"}),
    );
    let policies = [
        policy("low", 0, &limit),
        policy("link", 1, &federate),
        policy("high", 2, &limit),
    ];
    let document = json!({"policies": policies, "queues": [queue("a")]});
    let (plan, _) = plan_into(imported(empty(), None, &existing), None, &[document]);
    let names = subjects(&plan)
        .into_iter()
        .flat_map(|one| one.split('\'').nth(1));
    assert!(names.eq(["high", "a", "link", "low"]));
}

#[test]
fn a_temporary_queue_with_a_generated_name_is_skipped_with_its_bindings() {
    let temporary = json!({"vhost": "shop", "name": "amq.gen-1", "auto_delete": true});
    let document = json!({"vhosts": [{"name": "shop"}], "queues": [temporary], "bindings": [binding("amq.direct", "amq.gen-1")]});
    let (plan, _) = plan_into(empty(), None, &[document]);
    assert_eq!(subjects(&plan), ["vhost 'shop'"]);
    assert_eq!((plan.refusals.len(), plan.warnings.len()), (0, 2));
}
