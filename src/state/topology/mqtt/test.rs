use super::*;
use crate::{DeclareQueue, MembersCommand, TopologyCommand};
use crate::{Topology, TopologyReply};
use leveret_base::ClusterLevel;
use leveret_base::SetId;
use leveret_base::coding::Reader;
use leveret_base::{ErrorCode, NodeId, Timestamp};
use leveret_queue::Meta;

const NODE: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};

/// A topology that is rebuilt from its snapshot before each command, and gets each command through its encoding.
struct Replica(Topology);

impl Replica {
    fn new() -> Self {
        let mut topology = Topology::new();
        topology.add_vhost("/", String::new());
        topology.level = ClusterLevel::SIXTH;
        Self(topology)
    }

    fn apply(&mut self, now: u64, command: TopologyCommand) -> Result<Vec<String>, ErrorCode> {
        let (snapshot, mut bytes) = (self.0.snapshot(), Vec::new());
        self.0.restore(&snapshot).unwrap();
        command.encode(&mut bytes);
        assert_eq!(
            TopologyCommand::decode(&mut Reader::new(&bytes)).unwrap(),
            command
        );
        match self.0.apply(
            Meta {
                index: 1,
                now: Timestamp(now),
            },
            command,
        ) {
            TopologyReply::Removed(removed) => {
                Ok(removed.queues.into_iter().map(|queue| queue.name).collect())
            }
            TopologyReply::Failed(error) => Err(error.code),
            _ => Ok(Vec::new()),
        }
    }

    fn mqtt(&mut self, now: u64, command: MqttCommand) -> Result<Vec<String>, ErrorCode> {
        self.apply(now, TopologyCommand::Mqtt(command))
    }

    fn change(
        &mut self,
        now: u64,
        client: &str,
        session: u64,
        change: MqttSessionChange,
    ) -> Result<Vec<String>, ErrorCode> {
        self.mqtt(
            now,
            MqttCommand::Session(("/".into(), client.into()), SessionId(session), change),
        )
    }

    fn declare(&mut self, name: &str) {
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            server_named: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: leveret_amqp::FieldTable::default(),
            session: SessionId(0),
            node: NODE.node,
            incarnation: 1,
            sets: vec![SetId(1)],
            relaxed: false,
            is_client_local: false,
            user: String::new(),
        };
        self.apply(0, TopologyCommand::DeclareQueue(declare))
            .unwrap();
    }

    fn wills(&self) -> usize {
        self.0.mqtt().legacy().due_wills().count()
    }
}

fn message(topic: &str, body: &'static str, ttl: Option<u64>) -> MqttMessage {
    MqttMessage {
        topic: topic.into(),
        properties: Bytes::new(),
        body: body.into(),
        ttl: ttl.map(Millis),
    }
}

fn connect(clean_start: bool, expiry: u64, will_delay: Option<u64>) -> MqttSessionChange {
    let will = |delay| MqttWill {
        message: message("w", "x", None),
        exchange: "e".into(),
        routing_key: "w".into(),
        retain: true,
        delay,
    };
    MqttSessionChange::Connect {
        node: NODE,
        clean_start,
        expiry: Some(Millis(expiry)),
        will: will_delay.map(Millis).map(will).map(Box::new),
    }
}

fn disconnect(expiry: u64, discards_will: bool) -> MqttSessionChange {
    MqttSessionChange::Disconnect {
        expiry: Some(Millis(expiry)),
        discards_will,
        flows: Some("last".into()),
    }
}

#[test]
fn owner_that_is_asked_to_leave_can_still_discard_its_will() {
    let mut replica = Replica::new();
    replica
        .change(0, "c", 1, connect(false, 100, Some(0)))
        .unwrap();
    replica
        .change(1, "c", 2, MqttSessionChange::AskOwnerToLeave)
        .unwrap();
    replica.change(2, "c", 1, disconnect(100, true)).unwrap();
    replica
        .change(3, "c", 2, connect(false, 100, None))
        .unwrap();
    assert_eq!(replica.wills(), 0);
}

#[test]
fn takeover_keeps_the_flows_and_fences_the_old_owner() {
    let mut replica = Replica::new();
    replica
        .change(0, "c", 1, connect(false, 100, None))
        .unwrap();
    replica
        .change(0, "c", 1, MqttSessionChange::SaveFlows("one".into()))
        .unwrap();
    let version = replica.0.version();
    replica
        .change(5, "c", 2, connect(false, 100, None))
        .unwrap();
    assert_eq!(
        replica.change(6, "c", 1, disconnect(0, true)),
        Err(ErrorCode::ResourceLocked)
    );
    let record = replica
        .0
        .mqtt()
        .legacy()
        .session(&("/".into(), "c".into()))
        .unwrap();
    assert_eq!(
        (
            &record.flows[..],
            record.is_resumed,
            &record.earlier_owners[..]
        ),
        (&b"one"[..], true, &[SessionId(1)][..])
    );
    assert_eq!(replica.0.version(), version, "route caches stay valid");
}

#[test]
fn will_is_due_after_its_delay_unless_the_session_resumes_first() {
    // The delay, the session's expiry, the next connection's clean start, and the number of wills after that.
    for (delay, expiry, clean_start, expected) in [
        (0, 100, false, 1),
        (50, 100, false, 0),
        (50, 100, true, 1),
        (50, 0, false, 1),
        (5, 100, false, 1),
    ] {
        let mut replica = Replica::new();
        replica
            .change(0, "c", 1, connect(true, expiry, Some(delay)))
            .unwrap();
        replica
            .change(10, "c", 1, disconnect(expiry, false))
            .unwrap();
        replica
            .change(20, "c", 2, connect(clean_start, 100, Some(0)))
            .unwrap();
        replica.change(30, "c", 2, disconnect(100, true)).unwrap();
        assert_eq!(replica.wills(), expected, "{delay} {expiry} {clean_start}");
    }
}

#[test]
fn sessions_of_a_lost_node_publish_their_wills_and_expire_with_their_queues() {
    let mut replica = Replica::new();
    replica
        .change(0, "c", 1, connect(true, 100, Some(30)))
        .unwrap();
    replica.declare("mqtt-subscription-cqos1");
    replica
        .apply(
            10,
            TopologyCommand::Members(MembersCommand::CloseNode {
                node: NODE.node,
                incarnation: 1,
            }),
        )
        .unwrap();
    assert_eq!(
        (replica.mqtt(39, MqttCommand::Expire), replica.wills()),
        (Ok(vec![]), 0)
    );
    assert_eq!(
        (replica.mqtt(40, MqttCommand::Expire), replica.wills()),
        (Ok(vec![]), 1)
    );
    assert_eq!(
        replica.0.mqtt().legacy().next_deadline(),
        Some(Timestamp(110))
    );
    assert_eq!(
        replica.mqtt(110, MqttCommand::Expire),
        Ok(vec!["mqtt-subscription-cqos1".into()])
    );
    replica
        .mqtt(110, MqttCommand::WillsPublished(vec![0]))
        .unwrap();
    assert_eq!(
        (replica.wills(), replica.0.mqtt().legacy().totals()),
        (0, [0; 3])
    );
}

#[test]
fn shared_queue_goes_with_its_last_session() {
    let mut replica = Replica::new();
    let share = |subscription: Option<&'static str>| MqttSessionChange::Share {
        queue: "q".into(),
        subscription: subscription.map(Bytes::from),
    };
    for (client, session) in [("a", 1), ("b", 2), ("b", 2)] {
        replica
            .change(0, client, session, connect(true, 0, None))
            .unwrap();
        replica
            .change(0, client, session, share(Some("s")))
            .unwrap();
    }
    replica.declare("q");
    assert_eq!(replica.change(1, "a", 1, share(None)), Ok(vec![]));
    assert_eq!(
        replica.change(1, "b", 2, disconnect(0, true)),
        Ok(vec!["q".into()])
    );
}

#[test]
fn retained_messages_are_limited_replaced_and_expired() {
    let mut replica = Replica::new();
    let mut retain = |message| {
        replica
            .mqtt(
                0,
                MqttCommand::Retain(
                    "/".into(),
                    message,
                    RetainedLimits {
                        messages: 2,
                        bytes: 8,
                    },
                ),
            )
            .is_ok()
    };
    let messages = [
        ("a", "1", None),
        ("b", "2", Some(5)),
        ("c", "3", None),
        ("a", "too long", None),
        ("c", "4", None),
    ];
    assert_eq!(
        messages.map(|(topic, body, ttl)| retain(message(topic, body, ttl))),
        [true, true, false, false, true]
    );
    let topics = |replica: &Replica| {
        replica
            .0
            .mqtt()
            .legacy()
            .retained_from("/", "")
            .map(|(message, _)| message.topic.clone())
            .collect::<String>()
    };
    assert_eq!(topics(&replica), "bc", "an outdated value does not stay");
    replica.mqtt(5, MqttCommand::Expire).unwrap();
    assert_eq!(
        (topics(&replica), replica.0.mqtt().legacy().totals()),
        ("c".into(), [0, 1, 2])
    );
}

#[test]
fn long_client_ids_get_distinct_queue_names() {
    let [one, other] = ["a", "b"].map(|end| mqtt_queue_names(&("é".repeat(200) + end))[1].clone());
    assert!(one != other && one.len() <= QUEUE_NAME_BYTES_MAX && one.ends_with("qos1"));
}

#[test]
fn queues_that_may_deliver_at_qos_2_do_not_fail_over_by_default() {
    use crate::FailoverMode::{Ordered, Wait};
    let (mut replica, [qos0, qos1]) = (Replica::new(), crate::mqtt_queue_names("c"));
    let names = [
        qos0,
        qos1,
        crate::mqtt_shared_queue_name("g/t"),
        "qos1".to_owned(),
    ];
    let modes = names.map(|name| {
        replica.declare(&name);
        replica.0.queue("/", &name).unwrap().failover_mode()
    });
    assert_eq!(modes, [Ordered, Wait, Wait, Ordered]);
}

fn queue_names(replica: &Replica) -> Vec<String> {
    replica.0.queues().map(|queue| queue.name.clone()).collect()
}

#[test]
fn outage_does_not_count_towards_the_expiry_of_a_session() {
    for (level, ends_at) in [(ClusterLevel::SIXTH, 110), (ClusterLevel::SEVENTH, 5_100)] {
        let mut replica = Replica::new();

        replica.declare("mqtt-subscription-cqos1");
        let changes = [connect(false, 100, None), disconnect(100, true)];
        for change in changes {
            replica.change(10, "c", 1, change).unwrap();
        }
        replica.0.level = level;
        replica.0.resume(Timestamp(5_000));
        replica.0.level = ClusterLevel::SIXTH;
        assert_eq!(
            replica.0.mqtt().legacy().next_deadline(),
            Some(Timestamp(ends_at))
        );
        replica.mqtt(ends_at - 1, MqttCommand::Expire).unwrap();
        assert_eq!(queue_names(&replica), ["mqtt-subscription-cqos1"]);
        replica.mqtt(ends_at, MqttCommand::Expire).unwrap();
        assert!(queue_names(&replica).is_empty());
    }
}

#[test]
fn restored_session_of_a_connected_client_expires_from_the_time_of_the_backup() {
    let mut replica = Replica::new();
    replica
        .change(7_000, "c", 1, connect(false, 100, None))
        .unwrap();
    let mut restored = Topology::new();
    restored.restore(&replica.0.snapshot()).unwrap();
    restored
        .found_from_backup(Timestamp(8_000), 1, ("new", "", 9))
        .unwrap();
    assert_eq!(
        restored.mqtt().legacy().next_deadline(),
        Some(Timestamp(8_100))
    );
    assert_eq!(restored.level(), ClusterLevel::NEWEST);
}

#[test]
fn shards_take_over_from_the_topology_and_cannot_be_addressed() {
    let mut replica = Replica::new();
    replica
        .change(0, "c", 1, connect(false, 100, None))
        .unwrap();
    replica.0.level = ClusterLevel::SEVENTH;
    assert!(replica.change(1, "c", 1, disconnect(0, true)).is_err());
    assert_eq!(replica.0.mqtt.vhosts_to_open(), ["/"].into());
    for _ in 0..2 {
        replica
            .mqtt(1, MqttCommand::CreateShards("/".into(), vec![SetId(1); 8]))
            .unwrap();
    }
    let shards = replica.0.mqtt.shards("/").unwrap();
    replica
        .mqtt(1, MqttCommand::OpenShards("/".into(), shards.first))
        .unwrap();
    assert!(replica.0.mqtt.vhosts_to_open().is_empty());
    assert_eq!(
        (replica.0.queues().count(), replica.0.listed_queue_count()),
        (8, 0)
    );
    assert!(
        replica.0.queue("/", "amq.mqtt.0").is_none()
            && replica.0.queue_or_shard("/", "amq.mqtt.0").is_some()
    );
    for shard in shards.all() {
        let count = (0..8000)
            .filter(|number| shards.of(&format!("device{number}")) == shard)
            .count();
        assert!((800..1200).contains(&count), "{count}");
    }
}

#[test]
fn delayed_end_of_a_session_spares_the_next_one() {
    let (mut replica, key) = (Replica::new(), ("/".to_owned(), "c".to_owned()));
    replica.0.level = ClusterLevel::SEVENTH;
    replica.declare("shared");
    let end = |replica: &Replica| MqttCommand::EndSession(key.clone(), replica.0.queues.next_id());
    let delayed = end(&replica);
    replica
        .mqtt(
            0,
            MqttCommand::Share(key.clone(), "shared".into(), Some("s".into())),
        )
        .unwrap();
    replica.declare("mqtt-subscription-cqos1");
    assert_eq!(replica.mqtt(0, delayed), Ok(vec![]));
    assert_eq!(
        replica.mqtt(0, end(&replica)).unwrap(),
        ["shared", "mqtt-subscription-cqos1"]
    );
    assert!(!replica.0.has_mqtt_definitions(&key));
}

#[test]
fn a_queue_with_a_shortened_name_leads_to_its_client_id() {
    let mut replica = Replica::new();
    replica.declare(&mqtt_queue_names(&"unknown".repeat(50))[1]);
    let client_ids = [229, 230, 234, 1000].map(|length| "c".repeat(length));
    for client_id in &client_ids {
        replica.declare(&mqtt_queue_names(client_id)[1]);
        replica
            .change(1, client_id, 1, connect(false, 100, None))
            .unwrap();
    }
    replica.0.level = ClusterLevel::SEVENTH;
    let shard = replica.0.queues.next_id();
    replica
        .mqtt(2, MqttCommand::CreateShards("/".into(), vec![SetId(1)]))
        .unwrap();
    replica
        .mqtt(3, MqttCommand::OpenShards("/".into(), shard))
        .unwrap();
    assert_eq!(replica.0.mqtt_client_ids(shard), client_ids.into());

    let imported = ("/".to_owned(), "unknown".repeat(50));
    assert_eq!(replica.0.queues_without_client_id(&imported).len(), 1);
    replica
        .mqtt(4, MqttCommand::AddClientId(imported.clone()))
        .unwrap();
    assert!(replica.0.mqtt_client_ids(shard).contains(&imported.1));
}
