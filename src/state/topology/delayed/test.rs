use super::*;
use crate::route::RouteInput;
use crate::test::{
    args, binding, declare, exchange, long, none, open, queue, routed, run, to_queue,
};
use crate::{DeclareQueue, Destination, MembersCommand, TopologyCommand};
use leveret_amqp::RawProperties;
use leveret_base::ClusterLevel;

/// Returns a topology in which `front` (a fanout) is bound to the queue 1 and to the delayed exchange `later`, which is bound to queue 2.
fn with_delayed_exchange(level: ClusterLevel) -> Topology {
    let mut topology = open();
    let arguments = args(&[("x-delayed-type", long("direct"))]);
    declare(&mut topology, queue("now", none())).unwrap();
    declare(&mut topology, queue("due", none())).unwrap();
    let later = Destination::Exchange("later".into());
    for command in [
        TopologyCommand::Members(MembersCommand::EnableLevel { level }),
        TopologyCommand::DeclareExchange(exchange("later", "x-delayed-message", arguments)),
        TopologyCommand::DeclareExchange(exchange("front", "fanout", none())),
        TopologyCommand::Bind(binding("front", to_queue("now"), "", none())),
        TopologyCommand::Bind(binding("front", later, "", none())),
        TopologyCommand::Bind(binding("later", to_queue("due"), "k", none())),
    ] {
        run(&mut topology, command).unwrap();
    }
    topology
}

fn declare_holding_queue(topology: &mut Topology) -> QueueId {
    let holding = DeclareQueue {
        server_named: true,
        ..queue(&delayed_queue("later"), delayed_queue_arguments("later"))
    };
    declare(topology, holding).unwrap()
}

fn open_holding_queue(topology: &mut Topology) -> QueueId {
    let id = declare_holding_queue(topology);
    let change = UpdateQueue::open_delayed_queue(id, "later");
    run(topology, TopologyCommand::UpdateQueue(change)).unwrap();
    id
}

fn routed_with_delay(topology: &Topology, exchange: &str, key: &str) -> Vec<u64> {
    let input = RouteInput {
        vhost: "/",
        exchange: exchange.as_bytes(),
        keys: &[key.as_bytes()],
        properties: &RawProperties::default(),
        random: 0,
    };
    let mut out = Vec::new();
    topology.router().route_delayed(&input, &mut out).unwrap();
    out.iter().map(|target| target.queue.0).collect()
}

fn lacks_queue(topology: &Topology) -> bool {
    topology
        .router()
        .lacks_delayed_queue(topology.exchange("/", "later").unwrap())
}

#[test]
fn holding_queue_is_used_from_level_seven_once_it_is_open() {
    assert!(!lacks_queue(&with_delayed_exchange(ClusterLevel::SIXTH)));
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    declare_holding_queue(&mut topology);
    assert!(lacks_queue(&topology));
    assert_eq!(routed_with_delay(&topology, "later", "k"), [2]);
    open_holding_queue(&mut topology);
    let mut restored = Topology::new();
    restored.restore(&topology.snapshot()).unwrap();
    assert!(!lacks_queue(&restored));
    assert_eq!(routed_with_delay(&restored, "later", "k"), [3]);
}

#[test]
fn only_delayed_messages_stop_at_a_delayed_exchange() {
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    open_holding_queue(&mut topology);
    assert_eq!(routed_with_delay(&topology, "later", "unbound"), [3]);
    assert_eq!(routed_with_delay(&topology, "front", "k"), [1, 3]);
    let properties = RawProperties::default();
    assert_eq!(routed(&topology, "front", "k", &properties), [1, 2]);
}

#[test]
fn only_its_exchange_routes_to_a_holding_queue() {
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    open_holding_queue(&mut topology);
    let name = delayed_queue("later");
    assert!(routed_with_delay(&topology, "", &name).is_empty());
    let bind = binding("front", to_queue(&name), "", none());
    let refused = run(&mut topology, TopologyCommand::Bind(bind)).unwrap_err();
    assert!(refused.starts_with("406 "), "{refused}");
}

#[test]
fn holding_queue_can_be_deleted_only_after_its_exchange() {
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    let id = open_holding_queue(&mut topology);
    assert!(run(&mut topology, TopologyCommand::DeleteQueue { id }).is_err());
    let delete = TopologyCommand::DeleteExchange {
        vhost: "/".into(),
        name: "later".into(),
        if_unused: false,
    };
    assert_eq!(run(&mut topology, delete).unwrap().queues, []);
    let removed = run(&mut topology, TopologyCommand::DeleteQueue { id }).unwrap();
    assert_eq!(removed.queues.len(), 1);
}

#[test]
fn holding_queues_are_exempt_from_queue_limits() {
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    let set_limit = |topology: &mut Topology, limit| {
        topology
            .vhosts
            .get_mut("/")
            .unwrap()
            .settings_mut()
            .max_queues = Some(limit);
    };
    set_limit(&mut topology, 2);
    open_holding_queue(&mut topology);
    assert!(declare(&mut topology, queue("third", none())).is_err());
    assert!(!topology.has_reached_queue_limit(None, 3));
    set_limit(&mut topology, 3);
    declare(&mut topology, queue("third", none())).unwrap();
    assert!(topology.has_reached_queue_limit(None, 3));
}

#[test]
fn holding_queues_of_deleted_exchanges_limit_new_delayed_exchanges() {
    let mut topology = with_delayed_exchange(ClusterLevel::SEVENTH);
    open_holding_queue(&mut topology);
    let has_room = |topology: &Topology, name, limit| {
        let room = topology.check_room_for_delayed_exchange("/", name, limit);
        room.is_ok()
    };
    assert!(has_room(&topology, "other", Some(1)));
    let delete = TopologyCommand::DeleteExchange {
        vhost: "/".into(),
        name: "later".into(),
        if_unused: false,
    };
    run(&mut topology, delete).unwrap();
    assert!(has_room(&topology, "other", Some(2)));
    assert!(!has_room(&topology, "other", Some(1)));
    topology
        .vhosts
        .get_mut("/")
        .unwrap()
        .settings_mut()
        .max_queues = Some(1);
    assert!(!has_room(&topology, "other", None));
    assert!(has_room(&topology, "later", None));
}
