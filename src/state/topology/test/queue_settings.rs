use std::collections::BTreeMap;

use crate::test::{META, args, declare, long, none, open, queue, run};
use crate::*;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::coding::Reader;
use leveret_base::limits::KEYS_PER_USER_MAX;
use leveret_base::{Millis, Timestamp};
use leveret_queue::Meta;
use leveret_queue::set::{DeathReason, Overflow, QueueConfig};

const NOON: Meta = Meta {
    index: 2,
    now: Timestamp(1_800_000_000_000),
};

fn int(value: i64) -> AMQPValue {
    AMQPValue::LongLongInt(value)
}

/// A topology at feature level 4, with a queue `q`.
fn at_fourth_level() -> (Topology, QueueId) {
    let mut topology = open();
    let level = ClusterLevel::FOURTH;
    run(
        &mut topology,
        TopologyCommand::Members(MembersCommand::EnableLevel { level }),
    )
    .unwrap();
    let id = declare(&mut topology, queue("q", none())).unwrap();
    (topology, id)
}

fn restored(topology: &Topology) -> Topology {
    let mut copy = Topology::new();
    copy.restore(&topology.snapshot()).unwrap();
    copy
}

fn key(id: &str, user: &str, secret: &[u8]) -> TopologyCommand {
    TopologyCommand::Keys(KeyCommand::Put {
        id: id.into(),
        user: user.into(),
        vhost: "/".into(),
        sealed: secret.to_vec(),
        note: "für den Laden".into(),
    })
}

fn update(queue: QueueId, settings: FieldTable, tags: &[(&str, Option<&str>)]) -> TopologyCommand {
    let tag = |(name, value): &(&str, Option<&str>)| ((*name).into(), value.map(str::to_owned));
    TopologyCommand::UpdateQueue(UpdateQueue {
        queue,
        values: settings,
        tags: tags.iter().map(tag).collect(),
    })
}

fn config(topology: &Topology) -> QueueConfig {
    let record = topology.queue("/", "q").unwrap();
    record.config(&QueueDefaults::default(), ClusterLevel::NEWEST)
}

#[test]
fn commands_round_trip_and_their_results_survive_a_snapshot() {
    let (mut topology, id) = at_fourth_level();
    let settings = args(&[
        ("visibility-timeout", int(45_000)),
        ("dead-letter-queue", long("dead")),
        ("text.Policy", long("{}")),
        ("content-based-deduplication", AMQPValue::Boolean(true)),
    ]);
    let commands = [
        key("AKID1", "guest", b"sealed"),
        key("AKID2", "guest", b"sealed"),
        TopologyCommand::Keys(KeyCommand::Reseal {
            id: "AKID1".into(),
            from: b"sealed".to_vec(),
            to: b"resealed".to_vec(),
        }),
        TopologyCommand::Keys(KeyCommand::Delete { id: "AKID2".into() }),
        update(id, settings, &[("team", Some("ü")), ("none", None)]),
        update(id, args(&[("text.Policy", AMQPValue::Void)]), &[]),
        TopologyCommand::SetAccount {
            vhost: "/".into(),
            account: 123_456_789_012,
        },
    ];
    for command in commands {
        assert_eq!(command.required_level(), ClusterLevel::FOURTH);
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        let mut reader = Reader::new(&bytes);
        assert_eq!(TopologyCommand::decode(&mut reader).unwrap(), command);
        assert!(reader.is_empty());
        for cut in 0..bytes.len() {
            assert!(TopologyCommand::decode(&mut Reader::new(&bytes[..cut])).is_err());
        }
        let before = topology.version();
        let reply = topology.apply(NOON, command);
        assert!(!matches!(reply, TopologyReply::Failed(_)), "{reply:?}");
        assert!(topology.version() > before);
        assert_eq!(restored(&topology).digest(), topology.digest());
    }
    let copy = restored(&topology);
    let known = copy.user_table().key("AKID1").unwrap();
    assert_eq!(
        (&*known.sealed, known.created),
        (&b"resealed"[..], NOON.now)
    );
    assert!(copy.user_table().key("AKID2").is_none());
    assert_eq!(copy.vhost_table().of_account(123_456_789_012), Some("/"));
    let queue_settings = &copy.queue("/", "q").unwrap().settings;
    assert_eq!(queue_settings.values.inner().len(), 3);
    assert_eq!(
        queue_settings.tags,
        BTreeMap::from([("team".into(), "ü".into())])
    );
    assert_eq!(
        (queue_settings.created, queue_settings.modified),
        (META.now, NOON.now)
    );
    assert_eq!(config(&copy), config(&topology));
}

#[test]
fn state_and_snapshot_format_are_unchanged_below_level_four() {
    let mut topology = open();
    topology.apply(NOON, TopologyCommand::DeclareQueue(queue("q", none())));
    assert_eq!(
        topology.queue("/", "q").unwrap().settings,
        QueueSettings::default()
    );
    assert_eq!(topology.vhost_table().settings("/").unwrap().account, None);
    assert_eq!(restored(&topology).digest(), topology.digest());
    let level = ClusterLevel::THIRD;
    let raise = |level| TopologyCommand::Members(MembersCommand::EnableLevel { level });
    run(&mut topology, raise(level)).unwrap();
    assert_eq!(topology.snapshot()[0], 4);
    run(&mut topology, raise(ClusterLevel::FOURTH)).unwrap();
    assert_eq!(
        topology.vhost_table().settings("/").unwrap().account,
        Some(0)
    );
    assert_eq!(restored(&topology).digest(), topology.digest());
}

#[test]
fn key_belongs_to_one_user_and_is_deleted_with_its_user_or_vhost() {
    let (mut topology, _) = at_fourth_level();
    for name in ["ada", "bob"] {
        let put = TopologyCommand::PutUser {
            name: name.into(),
            password_hash: String::new(),
            tags: Vec::new(),
        };
        run(&mut topology, put).unwrap();
    }
    run(&mut topology, key("a", "ada", b"1")).unwrap();
    run(&mut topology, key("a", "ada", b"2")).unwrap();
    run(&mut topology, key("b", "bob", b"1")).unwrap();
    assert_eq!(topology.user_table().key("a").unwrap().sealed, b"2");
    let refused = run(&mut topology, key("a", "bob", b"3")).unwrap_err();
    assert_eq!(refused, "406 access key 'a' belongs to another user");
    let refused = run(&mut topology, key("c", "eve", b"3")).unwrap_err();
    assert_eq!(refused, "404 no such user: 'eve'");
    // A reseal of an old secret does not overwrite a newer one.
    let late = TopologyCommand::Keys(KeyCommand::Reseal {
        id: "a".into(),
        from: b"1".to_vec(),
        to: b"4".to_vec(),
    });
    run(&mut topology, late).unwrap();
    assert_eq!(topology.user_table().key("a").unwrap().sealed, b"2");
    run(
        &mut topology,
        TopologyCommand::DeleteUser { name: "ada".into() },
    )
    .unwrap();
    assert_eq!(
        topology
            .user_table()
            .keys()
            .map(|key| &*key.id)
            .collect::<Vec<_>>(),
        ["b"]
    );
    for number in 1..KEYS_PER_USER_MAX {
        run(&mut topology, key(&number.to_string(), "bob", b"1")).unwrap();
    }
    assert!(run(&mut topology, key("one more", "bob", b"1")).is_err());
    run(&mut topology, key("b", "bob", b"2")).unwrap();
    run(
        &mut topology,
        TopologyCommand::DeleteVhost { name: "/".into() },
    )
    .unwrap();
    assert_eq!(topology.user_table().keys().count(), 0);
}

#[test]
fn setting_overrides_its_argument_and_is_limited_by_policies() {
    let (mut topology, _) = at_fourth_level();
    let declared = args(&[
        ("x-max-length", int(50)),
        ("x-visibility-timeout", int(5_000)),
        ("x-dead-letter-exchange", long("dlx")),
    ]);
    let mut named = queue("q", declared);
    let id = topology.queue("/", "q").unwrap().id;
    run(&mut topology, TopologyCommand::DeleteQueue { id }).unwrap();
    let id = declare(&mut topology, named.clone()).unwrap();
    let settings = args(&[
        ("max-length", int(70)),
        ("overflow", long("reject-publish")),
        ("visibility-timeout", int(0)),
        ("retention", int(60_000)),
        ("rewind", int(60_000)),
        ("dead-letter-queue", long("dead")),
        ("receive-limit", int(3)),
    ]);
    run(&mut topology, update(id, settings, &[])).unwrap();
    let now = config(&topology);
    assert_eq!((now.max_length, now.visibility), (Some(70), Millis(1_000)));
    assert_eq!(now.overflow, Overflow::RejectPublish);
    assert_eq!(now.receive_limit, Some(3));
    assert_eq!(now.message_ttl, Some(Millis(60_000)));
    assert_eq!(now.retain.unwrap().rewind, Millis(60_000));
    let record = topology.queue("/", "q").unwrap();
    assert_eq!(record.setting("visibility-timeout"), Some(&int(0)));
    let target = record.dead_letter_for(DeathReason::Rejected).unwrap();
    let to = (target.exchange.as_str(), target.routing_key.as_deref());
    assert_eq!(to, ("", Some("dead")));
    assert_eq!(record.dead_letter_for(DeathReason::Expired), None);

    // With `dead-letter-after`, expired messages go to the dead-letter queue too.
    let by_age = args(&[("dead-letter-after", int(30_000))]);
    run(&mut topology, update(id, by_age, &[])).unwrap();
    assert_eq!(config(&topology).message_ttl, Some(Millis(30_000)));
    let record = topology.queue("/", "q").unwrap();
    assert!(record.dead_letter_for(DeathReason::Expired).is_some());

    let limits = Policy {
        vhost: "/".into(),
        name: "limits".into(),
        pattern: Pattern::new(".*".into()),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: args(&[("max-length", int(60))]),
    };
    let limits = SettingsCommand::PutPolicy {
        scope: PolicyScope::Operator,
        policy: limits,
    };
    run(&mut topology, TopologyCommand::Settings(limits)).unwrap();
    assert_eq!(config(&topology).max_length, Some(60));

    // Redeclaring the queue with its original arguments still succeeds.
    assert_eq!(declare(&mut topology, named.clone()), Ok(id));
    named.arguments = args(&[("x-max-length", int(70))]);
    assert!(declare(&mut topology, named).is_err());

    let back = ["max-length", "dead-letter-queue", "dead-letter-after"];
    let back = back.map(|name| (name, AMQPValue::Void));
    run(&mut topology, update(id, args(&back), &[])).unwrap();
    assert_eq!(config(&topology).max_length, Some(50));
    let record = topology.queue("/", "q").unwrap();
    assert_eq!(record.dead_letter.as_ref().unwrap().exchange, "dlx");
}

#[test]
fn invalid_settings_are_refused_and_change_nothing() {
    let (mut topology, id) = at_fourth_level();
    let cases = [
        (args(&[("colour", long("red"))]), "no setting 'colour'"),
        (
            args(&[("delay", int(-1))]),
            "'delay' must be a number from 0",
        ),
        (
            args(&[("delay", long("1"))]),
            "'delay' must be a number from 0",
        ),
        (args(&[("retention", int(59_999))]), "from 60000"),
        (args(&[("overflow", long("spill"))]), "one of drop-head"),
        (args(&[("text.x", int(1))]), "'text.x' must be a string"),
        (
            args(&[("rewind", int(70_000)), ("retention", int(60_000))]),
            "longer than 'retention'",
        ),
        (args(&[("dead-letter-queue", long("q"))]), "its own"),
    ];
    let before = topology.digest();
    for (settings, words) in cases {
        let refused = run(&mut topology, update(id, settings, &[("a", Some("b"))])).unwrap_err();
        assert!(
            refused.starts_with("406") && refused.contains(words),
            "{refused}"
        );
    }
    let tags: Vec<String> = (0..51).map(|number| number.to_string()).collect();
    let tags: Vec<(&str, Option<&str>)> = tags.iter().map(|tag| (&**tag, Some("x"))).collect();
    assert!(run(&mut topology, update(id, none(), &tags)).is_err());
    assert!(run(&mut topology, update(QueueId(99), none(), &[])).is_err());
    assert_eq!(topology.digest(), before);
    run(&mut topology, update(id, none(), &tags[..50])).unwrap();
}

#[test]
fn change_log_lists_changed_queues_or_reports_a_gap() {
    let (mut topology, id) = at_fourth_level();
    assert_eq!(
        topology.queue_table().settings_changed_since(0),
        (0, Some(Vec::new()))
    );
    for _ in 0..3 {
        run(&mut topology, update(id, none(), &[])).unwrap();
    }
    assert_eq!(
        topology.queue_table().settings_changed_since(1),
        (3, Some(vec![id, id]))
    );
    assert_eq!(
        topology.queue_table().settings_changed_since(3),
        (3, Some(Vec::new()))
    );
    assert_eq!(topology.queue_table().settings_changed_since(7), (3, None));
    for _ in 0..2_000 {
        run(&mut topology, update(id, none(), &[])).unwrap();
    }
    assert_eq!(
        topology.queue_table().settings_changed_since(3),
        (2_003, None)
    );
}

#[test]
fn each_vhost_has_a_unique_account_id() {
    let (mut topology, _) = at_fourth_level();
    let make = |name: &str| TopologyCommand::AddVhost {
        name: name.into(),
        default_queue_type: String::new(),
    };
    let set = |vhost: &str, account| TopologyCommand::SetAccount {
        vhost: vhost.into(),
        account,
    };
    run(&mut topology, make("shop")).unwrap();
    let derived = topology
        .vhost_table()
        .settings("shop")
        .unwrap()
        .account
        .unwrap();
    assert!(derived > 0 && derived < 1_000_000_000_000);
    assert_eq!(topology.vhost_table().of_account(derived), Some("shop"));
    let refused = run(&mut topology, set("shop", 0)).unwrap_err();
    assert_eq!(
        refused,
        "406 account 000000000000 already belongs to vhost '/'"
    );
    assert!(run(&mut topology, set("shop", 1_000_000_000_000)).is_err());
    assert!(run(&mut topology, set("nowhere", 1)).is_err());
    run(&mut topology, set("shop", 12)).unwrap();
    assert_eq!(topology.vhost_table().of_account(derived), None);
    // Another vhost takes the freed number before a vhost of the same name is created again.
    run(&mut topology, set("/", derived)).unwrap();
    run(
        &mut topology,
        TopologyCommand::DeleteVhost {
            name: "shop".into(),
        },
    )
    .unwrap();
    assert_eq!(topology.vhost_table().of_account(12), None);
    run(&mut topology, make("shop")).unwrap();
    assert_eq!(topology.vhost_table().of_account(derived + 1), Some("shop"));
}
