//! Tests of an MQTT shard, with a model of its retained messages.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::script::{Q, TestSet, plain};
use crate::set::model::LateReason;
use crate::set::mqtt::MqttDutyKind::{CloseOwner, EndSession, PublishWill};
use crate::set::mqtt::*;
use crate::set::*;
use leveret_base::coding::Stored;
use leveret_base::*;

const NODE: OwnerNode = OwnerNode {
    pipe: PipeId {
        node: NodeId(1),
        incarnation: 1,
    },
    closings: 0,
};

/// A shard that is rebuilt from its snapshot before each action, and gets each action through its encoding.
struct Shard(TestSet);

impl Shard {
    fn new() -> Self {
        let mut set = TestSet::new(plain());
        set.run(Command::EnableLevel {
            level: ClusterLevel::SEVENTH,
        });
        Self(set)
    }

    fn apply(&mut self, action: MqttAction) -> Reply {
        self.0.machine =
            SetMachine::restore(&self.0.machine.snapshot(), Box::new(MemoryPages::default()))
                .unwrap();
        match self
            .0
            .run(Command::Mqtt(
                Q,
                Box::new(MqttAction::from_bytes(&action.to_bytes()).unwrap()),
            ))
            .pop()
        {
            Some(Effect::Reply(_, Reply::Count(_))) => Reply::Done,
            Some(Effect::Reply(_, reply)) => reply,
            other => panic!("no reply: {other:?}"),
        }
    }

    fn connect(&mut self, session: u64, connect: MqttConnect) -> Reply {
        self.apply(MqttAction::Connect("c".into(), SessionId(session), connect))
    }

    fn disconnect(&mut self, session: u64, discards_will: bool) -> Reply {
        self.apply(MqttAction::Disconnect(
            "c".into(),
            SessionId(session),
            MqttDisconnect {
                expiry: Some(Millis(100)),
                discards_will,
                flows: None,
                queues: None,
            },
        ))
    }

    fn duties(&self) -> Vec<MqttDutyId> {
        let shard = self.0.machine.view().mqtt_shard(Q).unwrap();
        MqttDutyKind::ALL
            .into_iter()
            .flat_map(|kind| shard.duties(kind, None))
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn finish_duties(&mut self) -> Vec<MqttDutyKind> {
        let duties = self.duties();
        duties
            .iter()
            .for_each(|id| drop(self.apply(MqttAction::FinishDuty(id.clone()))));
        duties.iter().map(|id| id.kind).collect()
    }

    fn expire_after(&mut self, wait: u64) -> Vec<MqttDutyKind> {
        self.0.now += wait;
        self.apply(MqttAction::Expire);
        self.finish_duties()
    }

    /// Returns the matching topics, and the number of queries that has found them.
    fn search(&self, filter: &str) -> (Vec<RetainedTopic>, usize) {
        let (mut found, mut next, mut queries) = (Vec::new(), Some(String::new()), 0);
        while let Some(first) = next {
            let query = MqttQuery {
                sessions_from: None,
                owners_on: None,
                searches: vec![(filter.into(), first)],
                limit: 3,
            };
            let page = self
                .0
                .machine
                .view()
                .view_mqtt_shard(Q, &query)
                .unwrap()
                .retained
                .remove(0);
            found.extend(page.found);
            next = page.next;
            queries += 1;
        }
        (found, queries)
    }
}

fn with_will(delay: u64) -> MqttConnect {
    let will = MqttWill {
        message: MqttMessage::default(),
        exchange: "e".into(),
        routing_key: "w".into(),
        retain: true,
        delay: Millis(delay),
    };
    MqttConnect {
        node: NODE,
        clean_start: false,
        expiry: Some(Millis(100)),
        will: Some(Box::new(will)),
        has_definitions: false,
        displaces: None,
        awaits_wills: true,
    }
}

fn retain(topic: &str, writer: RetainedWriter) -> MqttRetain {
    MqttRetain {
        topic: topic.into(),
        slot: 0,
        body_bytes: 1,
        properties_bytes: 0,
        qos: 1,
        ttl: None,
        limits: RetainedLimits {
            messages: u64::MAX,
            bytes: u64::MAX,
        },
        writer,
    }
}

#[test]
fn owner_that_is_asked_to_leave_can_still_discard_its_will() {
    let mut shard = Shard::new();
    shard.connect(1, with_will(0));
    assert_eq!(shard.connect(2, with_will(0)), Reply::InUse);
    assert_eq!(shard.disconnect(1, true), Reply::Done);
    assert_eq!(shard.connect(2, with_will(0)), Reply::Done);
    assert_eq!(shard.finish_duties(), [CloseOwner]);
}

#[test]
fn will_that_a_new_connection_overtakes_is_not_retained() {
    let mut shard = Shard::new();
    shard.connect(1, with_will(0));
    assert_eq!(
        shard.connect(
            2,
            MqttConnect {
                displaces: Some(SessionId(1)),
                ..with_will(0)
            }
        ),
        Reply::Late(LateReason::SessionHasDuties)
    );
    let check = MqttAction::CheckDuty(shard.duties().pop().unwrap());
    assert_eq!(shard.apply(check.clone()), Reply::Done);
    assert_eq!(
        shard.connect(
            2,
            MqttConnect {
                awaits_wills: false,
                ..with_will(0)
            }
        ),
        Reply::Done
    );
    assert_eq!(
        (shard.apply(check), shard.disconnect(1, true)),
        (Reply::Late(LateReason::DutyIsObsolete), Reply::InUse)
    );
    // A leader may have passed its check just before.
    let writers = [
        RetainedWriter::Will(0),
        RetainedWriter::Will(0),
        RetainedWriter::Client,
        RetainedWriter::Will(0),
        RetainedWriter::Import,
    ];
    let replies =
        writers.map(|writer| shard.apply(MqttAction::Retain(retain("w", writer))) == Reply::Done);
    assert_eq!(replies, [true, true, true, false, false]);
}

#[test]
fn clean_start_waits_until_the_earlier_queues_are_deleted() {
    let (mut shard, clean) = (
        Shard::new(),
        MqttConnect {
            clean_start: true,
            ..with_will(50)
        },
    );
    assert_eq!(
        shard.connect(
            1,
            MqttConnect {
                has_definitions: true,
                ..clean.clone()
            }
        ),
        Reply::Late(LateReason::SessionHasDuties)
    );
    assert_eq!(
        shard.connect(2, with_will(0)),
        Reply::Late(LateReason::SessionHasDuties)
    );
    assert_eq!(shard.finish_duties(), [EndSession]);
    assert_eq!(shard.connect(1, clean.clone()), Reply::Done);
    shard.disconnect(1, false);
    assert_eq!(
        shard.connect(3, clean),
        Reply::Late(LateReason::SessionHasDuties)
    );
    assert_eq!(shard.finish_duties(), [EndSession, PublishWill]);
}

#[test]
fn session_of_a_failed_node_publishes_its_will_and_expires_but_not_in_an_outage() {
    let mut shard = Shard::new();
    shard.connect(1, with_will(30));
    shard.apply(MqttAction::ReleaseNode(OwnerNode {
        closings: 1,
        ..NODE
    }));
    assert_eq!(shard.expire_after(1000), []);
    shard.apply(MqttAction::ReleaseNode(NODE));
    shard.0.now += 1000;
    shard.0.machine.resume(Timestamp(shard.0.now));
    assert_eq!(
        [29, 1, 69, 1].map(|wait| shard.expire_after(wait)),
        [vec![], vec![PublishWill], vec![], vec![EndSession]]
    );
    assert_eq!(
        shard
            .0
            .machine
            .view()
            .mqtt_shard(Q)
            .unwrap()
            .owner_nodes()
            .count(),
        0
    );
}

#[test]
fn search_skips_the_topics_that_cannot_match() {
    let mut shard = Shard::new();
    for number in 0..10_000 {
        let topic = format!("site{}/device{}/state", number % 2, number / 2);
        shard.0.machine.change_mqtt_shard(
            Q,
            MqttAction::Retain(retain(&topic, RetainedWriter::Client)),
        );
    }
    for (filter, count) in [
        ("+/device7/#", 2),
        ("site1/device7/+", 1),
        ("+", 0),
        ("+/other", 0),
    ] {
        let (found, queries) = shard.search(filter);
        assert_eq!((found.len(), queries), (count, 1), "{filter}");
    }
}

fn model_matches(filter: &[&str], topic: &[&str]) -> bool {
    match (filter, topic) {
        (["#"], _) | ([], []) => true,
        ([wanted, filter @ ..], [level, topic @ ..]) => {
            (wanted == level || *wanted == "+") && model_matches(filter, topic)
        }
        _ => false,
    }
}

proptest! {
    #![proptest_config(super::proptest_config())]
    #[test]
    fn retained_messages_follow_the_model(
        changes in prop::collection::vec(("[a$]?[!0]?(/[a!]?0?){0,3}", 0..4u32, prop::option::of(1..30u64)), 0..60),
        filters in prop::collection::vec("#|([a$]!?|\\+)(/([a!]?|\\+)){0,3}(/#)?", 8),
    ) {
        let (mut shard, mut model) = (Shard::new(), BTreeMap::new());
        for (topic, body_bytes, ttl) in changes {
            let limits = RetainedLimits { messages: 20, bytes: u64::MAX };
            let message = retain(&topic, RetainedWriter::Client);
            shard.apply(MqttAction::Retain(MqttRetain { body_bytes, ttl: ttl.map(Millis), limits, ..message }));
            model.remove(&topic);
            if body_bytes > 0 && model.len() < 20 {
                model.insert(topic, (Position::new(shard.0.index, 0), ttl.map_or(u64::MAX, |ttl| shard.0.now + ttl)));
            }
            shard.expire_after(1);
            model.retain(|_, (_, end)| *end > shard.0.now);
        }
        for filter in filters {
            let expected = model.iter().filter(|(topic, _)| {
                let is_hidden = topic.starts_with('$') && !filter.starts_with('$');
                !is_hidden && model_matches(&Vec::from_iter(filter.split('/')), &Vec::from_iter(topic.split('/')))
            });
            let found = Vec::from_iter(shard.search(&filter).0.iter().map(|topic| topic.position));
            prop_assert_eq!(found, Vec::from_iter(expected.map(|(_, (position, _))| *position)), "{}", filter);
        }
        shard.0.run(Command::delete(Q));
        prop_assert_eq!(shard.0.machine.live().total(), 0);
    }
}

#[test]
fn an_adopted_session_keeps_its_queues_until_it_expires() {
    let mut shard = Shard::new();
    let adopt = || MqttAction::Adopt(vec!["c".into()], Some(Millis(500)));
    shard.connect(1, with_will(0));
    shard.apply(adopt());
    assert_eq!(shard.disconnect(1, true), Reply::Done);
    shard.0.now += 100;
    shard.apply(MqttAction::Expire);
    assert_eq!(shard.duties().len(), 1);
    shard.apply(adopt());
    assert_eq!(shard.expire_after(400), []);
    assert_eq!(shard.expire_after(100), [EndSession]);
}
