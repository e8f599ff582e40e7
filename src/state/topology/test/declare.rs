//! Regression tests for declarations and bindings, from the differential test against RabbitMQ.

use crate::Topology;
use crate::command::{Removed, TopologyCommand};
use crate::test::{args, binding, declare, exchange, long, none, open, queue, run, to_queue};
use leveret_amqp::AMQPValue;
use leveret_base::SessionId;

#[test]
fn first_inequivalent_argument_depends_on_the_queue_type() {
    let mut topology = open();
    let ttl = ("x-message-ttl", AMQPValue::LongInt(1));
    let exchange = ("x-dead-letter-exchange", long(""));
    let quorum = ("x-queue-type", long("quorum"));
    let both = [ttl.clone(), exchange.clone()];
    declare(&mut topology, queue("classic", args(&both))).unwrap();
    declare(
        &mut topology,
        queue("quorum", args(&[ttl, exchange, quorum])),
    )
    .unwrap();
    let nested = AMQPValue::FieldTable(args(&[("in", long("a"))]));
    let nested = queue("classic", args(&[("x-message-ttl", nested)]));
    let text = declare(&mut topology, nested).unwrap_err();
    let shown = r#"received '[{<<"in">>,longstr,<<"a">>}]' but current is '1'"#;
    assert!(text.contains(shown), "{text}");
    let refused =
        |topology: &mut Topology, name| declare(topology, queue(name, none())).unwrap_err();
    assert!(refused(&mut topology, "classic").contains("'x-message-ttl'"));
    assert!(refused(&mut topology, "quorum").contains("'x-dead-letter-exchange'"));
}

#[test]
fn unbind_checks_exclusive_ownership_only_if_the_binding_exists() {
    let mut topology = open();
    let mut own = queue("own", none());
    own.exclusive = true;
    declare(&mut topology, own).unwrap();
    let mut bind = binding("amq.direct", to_queue("own"), "k", none());
    run(&mut topology, TopologyCommand::Bind(bind.clone())).unwrap();
    bind.session = SessionId(8);
    let refused = run(&mut topology, TopologyCommand::Unbind(bind.clone())).unwrap_err();
    assert!(refused.starts_with("405"), "{refused}");
    bind.routing_key = "other".into();
    let done = run(&mut topology, TopologyCommand::Unbind(bind)).unwrap();
    assert_eq!(done, Removed::default());
}

#[test]
fn invalid_x_match_is_refused_with_rabbitmqs_text() {
    let mut topology = open();
    declare(&mut topology, queue("q", none())).unwrap();
    let expected = "expected all, any, all-with-x, or any-with-x";
    for (x_match, words) in [
        (
            long("some"),
            format!("field value <<\"some\">>; {expected}"),
        ),
        (long(""), format!("field value <<>>; {expected}")),
        (
            AMQPValue::ShortUInt(1),
            "field type unsignedshort (value 1); expected longstr".to_owned(),
        ),
    ] {
        let bind = binding(
            "amq.headers",
            to_queue("q"),
            "",
            args(&[("x-match", x_match)]),
        );
        let refused = run(&mut topology, TopologyCommand::Bind(bind)).unwrap_err();
        assert_eq!(refused, format!("406 Invalid x-match {words}"));
    }
}

#[test]
fn a_request_is_repeated_only_if_it_would_succeed_and_change_nothing() {
    let mut topology = open();
    let (mut own, mut lasting) = (queue("own", none()), exchange("x", "direct", none()));
    own.exclusive = true;
    let mut bind = binding("x", to_queue("own"), "k", none());
    assert!(topology.repeated_queue(&own).is_none() && !topology.is_repeated_exchange(&lasting));
    declare(&mut topology, own.clone()).unwrap();
    run(
        &mut topology,
        TopologyCommand::DeclareExchange(lasting.clone()),
    )
    .unwrap();
    assert!(!topology.is_repeated_binding(&bind));
    run(&mut topology, TopologyCommand::Bind(bind.clone())).unwrap();
    assert!(
        topology.repeated_queue(&own).is_some()
            && topology.is_repeated_exchange(&lasting)
            && topology.is_repeated_binding(&bind)
    );

    (own.session, bind.session, lasting.internal) = (SessionId(8), SessionId(8), true);
    assert!(
        topology.repeated_queue(&own).is_none()
            && !topology.is_repeated_exchange(&lasting)
            && !topology.is_repeated_binding(&bind)
    );

    let mut temporary = exchange("temporary", "direct", none());
    temporary.auto_delete = true;
    run(
        &mut topology,
        TopologyCommand::DeclareExchange(temporary.clone()),
    )
    .unwrap();
    assert!(!topology.is_repeated_exchange(&temporary));
}
