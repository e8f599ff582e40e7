use proptest::prelude::*;

use super::topic::STEPS_MAX;
use super::topic::Trie;
use super::*;
use leveret_base::ErrorCode;

fn hits(pattern: &str, key: &str) -> bool {
    let mut trie = Trie::default();
    trie.insert(pattern.as_bytes(), &Target::Queue(QueueId(1)));
    let mut hit = false;
    trie.matches(key.as_bytes(), STEPS_MAX, &mut None, &mut |targets| {
        hit |= !targets.is_empty()
    });
    hit
}

#[test]
fn topic_patterns_match_the_expected_keys() {
    let table = [
        ("#", "", true),
        ("#", "a.b", true),
        ("", "", true),
        ("", "a", false),
        ("*", "", false),
        ("*", "a", true),
        ("*", "a.b", false),
        ("#.#", "", true),
        ("#.#", "a.b.c", true),
        ("#.a", "a", true),
        ("#.a", "b.c.a", true),
        ("a.#", "a", true),
        ("a.#", "b", false),
        ("*.#", "", false),
        ("*.#", "a", true),
        ("a.*.b", "a..b", true),
        ("a.*", "a.", true),
        ("a..b", "a..b", true),
        ("a..b", "a.b", false),
        ("a*", "ab", false),
        ("a*", "a*", true),
        ("A", "a", false),
        (".a", "a", false),
        (".a", ".a", true),
    ];
    for (pattern, key, expected) in table {
        assert_eq!(hits(pattern, key), expected, "{pattern:?} on {key:?}");
    }
}

#[test]
fn message_that_takes_too_many_steps_is_refused() {
    use crate::test::{binding, declare, exchange, none, open, queue, run, to_queue};

    let mut topology = open();
    declare(&mut topology, queue("q", none())).unwrap();
    let declaration = exchange("t", "topic", none());
    run(
        &mut topology,
        crate::TopologyCommand::DeclareExchange(declaration),
    )
    .unwrap();
    for number in 0..1000 {
        let bind = binding("t", to_queue("q"), &format!("#.{number}.#"), none());
        run(&mut topology, crate::TopologyCommand::Bind(bind)).unwrap();
    }
    let words = (0..60).map(|number| number.to_string());
    let key = Vec::from_iter(words).join(".");
    for (count, expected) in [(100, None), (1000, Some(ErrorCode::PreconditionFailed))] {
        let input = RouteInput {
            vhost: "/",
            exchange: b"t",
            keys: &vec![key.as_bytes(); count],
            properties: &RawProperties::default(),
            random: 0,
        };
        let routed = topology.router().route(&input, &mut Vec::new());
        assert_eq!(routed.err().map(|error| error.code), expected);
    }
}

#[test]
fn routing_in_slices_finds_the_same_queues_as_routing_at_once() {
    use crate::TopologyCommand::{Bind, DeclareExchange};
    use crate::test::{args, binding, declare, exchange, long, none, open, queue, run, to_queue};

    let mut topology = open();
    let alternate = || args(&[("alternate-exchange", long("rest"))]);
    for (name, kind, arguments) in [
        ("t", "topic", alternate()),
        ("inner", "topic", none()),
        ("rest", "fanout", none()),
    ] {
        run(
            &mut topology,
            DeclareExchange(exchange(name, kind, arguments)),
        )
        .unwrap();
    }
    for (source, name, key) in [
        ("t", "a", "a.#"),
        ("inner", "b", "*.b"),
        ("rest", "other", ""),
    ] {
        declare(&mut topology, queue(name, none())).unwrap();
        run(
            &mut topology,
            Bind(binding(source, to_queue(name), key, none())),
        )
        .unwrap();
    }
    let inner = crate::Destination::Exchange("inner".into());
    run(&mut topology, Bind(binding("t", inner, "c.*", none()))).unwrap();
    for (keys, count) in [
        (["a.x", "x", "y"], 1),
        (["x.b", "a", "c.x"], 2),
        (["x", "y", "z"], 1),
    ] {
        let input = RouteInput {
            vhost: "/",
            exchange: b"t",
            keys: &keys.map(str::as_bytes),
            properties: &RawProperties::default(),
            random: 0,
        };
        let (mut expected, mut route) =
            (Vec::new(), topology.router().begin_sliced_route("/", &None));
        topology.router().route(&input, &mut expected).unwrap();
        assert_eq!(expected.len(), count, "{keys:?}");
        assert_eq!(topology.router().route_within(&input, &None, 1), None);
        assert_eq!(
            topology.router().route_within(&input, &None, 100).as_ref(),
            Some(&expected)
        );
        let sliced = (0..30).find_map(|_| topology.router().route_slice(&input, &mut route, 1));
        assert_eq!(sliced, Some(expected), "{keys:?}");
    }
}

#[test]
fn route_for_wanted_queues_skips_the_others_but_shows_that_there_are_some() {
    use crate::TopologyCommand::{Bind, DeclareExchange};
    use crate::test::{binding, declare, exchange, none, open, queue, run, to_queue};

    let mut topology = open();
    for name in ["all", "inner"] {
        run(
            &mut topology,
            DeclareExchange(exchange(name, "fanout", none())),
        )
        .unwrap();
    }
    let inner = crate::Destination::Exchange("inner".into());
    run(&mut topology, Bind(binding("all", inner, "", none()))).unwrap();
    for number in 0..100 {
        let (name, source) = (format!("q{number}"), ["all", "inner"][number % 2]);
        declare(&mut topology, queue(&name, none())).unwrap();
        run(
            &mut topology,
            Bind(binding(source, to_queue(&name), "", none())),
        )
        .unwrap();
    }
    let input = RouteInput {
        vhost: "/",
        exchange: b"all",
        keys: &[b"key"],
        properties: &RawProperties::default(),
        random: 0,
    };
    let route = |names: &[&str]| {
        let names = names
            .iter()
            .map(|name| leveret_queue::set::TargetName::of(name));
        let wanted = Some(topology.router().queues_with_names("/", names));
        let targets = topology
            .router()
            .route_within(&input, &wanted, 100)
            .unwrap();
        let name_of = |to: &QueueTarget| topology.queue_by_id(to.queue).unwrap().name.to_string();
        Vec::from_iter(targets.iter().map(name_of))
    };
    assert_eq!(route(&["q7", "q4"]), ["q4", "q7", "q98", "q99"]);
    assert_eq!(route(&["deleted"]), ["q98", "q99"]);
}

#[test]
fn queue_that_replaces_its_binding_between_slices_is_found() {
    use crate::TopologyCommand::{Bind, Unbind};
    use crate::test::{binding, declare, none, open, queue, run, to_queue};

    let mut topology = open();
    let bound = |name, key| binding("amq.topic", to_queue(name), key, none());
    for name in ["rebound", "steady"] {
        declare(&mut topology, queue(name, none())).unwrap();
        run(&mut topology, Bind(bound(name, "a.b.c"))).unwrap();
    }
    let input = RouteInput {
        vhost: "/",
        exchange: b"amq.topic",
        keys: &[b"a.b.c"],
        properties: &RawProperties::default(),
        random: 0,
    };
    let mut route = topology.router().begin_sliced_route("/", &None);
    assert_eq!(topology.router().route_slice(&input, &mut route, 1), None);
    run(&mut topology, Bind(bound("rebound", "*.b.c"))).unwrap();
    run(&mut topology, Unbind(bound("rebound", "a.b.c"))).unwrap();
    let routed = topology.router().route_slice(&input, &mut route, 100);
    assert_eq!(routed.map(|queues| queues.len()), Some(2));
}

#[test]
fn new_bindings_do_not_prolong_a_route_that_finds_nothing() {
    use crate::TopologyCommand::Bind;
    use crate::test::{binding, declare, none, open, queue, run, to_queue};

    let mut topology = open();
    declare(&mut topology, queue("q", none())).unwrap();
    let bind = |key: &str| Bind(binding("amq.topic", to_queue("q"), key, none()));
    run(&mut topology, bind("#.other")).unwrap();
    let input = RouteInput {
        vhost: "/",
        exchange: b"amq.topic",
        keys: &[b"a.b.c"],
        properties: &RawProperties::default(),
        random: 0,
    };
    let mut route = topology.router().begin_sliced_route("/", &None);
    let routed = (0..10).find_map(|round| {
        run(&mut topology, bind(&format!("new.{round}"))).unwrap();
        topology.router().route_slice(&input, &mut route, 1)
    });
    assert_eq!(routed, Some(Vec::new()));
}

#[test]
fn keys_that_match_nothing_count_as_steps() {
    let topology = crate::test::open();
    let input = RouteInput {
        vhost: "/",
        exchange: b"amq.direct",
        keys: &vec![&b"key"[..]; STEPS_MAX + 1],
        properties: &RawProperties::default(),
        random: 0,
    };
    assert!(topology.router().route(&input, &mut Vec::new()).is_err());
}

fn naive(pattern: &[&str], key: &[&str]) -> bool {
    match pattern.split_first() {
        None => key.is_empty(),
        Some((&"#", rest)) => (0..=key.len()).any(|skip| naive(rest, &key[skip..])),
        Some((word, rest)) => key
            .split_first()
            .is_some_and(|(first, tail)| (*word == "*" || word == first) && naive(rest, tail)),
    }
}

fn split(text: &str) -> Vec<&str> {
    if text.is_empty() {
        Vec::new()
    } else {
        text.split('.').collect()
    }
}

fn joined(words: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(words), 0..6).prop_map(|words| words.join("."))
}

proptest! {
    #[test]
    fn the_trie_agrees_with_a_naive_matcher(
        patterns in prop::collection::vec(joined(&["a", "b", "*", "#", ""]), 1..12),
        removed in 0usize..12,
        key in joined(&["a", "b", "c", ""]),
    ) {
        let mut trie = Trie::default();
        for (at, pattern) in patterns.iter().enumerate() {
            trie.insert(pattern.as_bytes(), &Target::Queue(QueueId(at as u64)));
        }
        for (at, pattern) in patterns.iter().enumerate().take(removed) {
            trie.remove(pattern.as_bytes(), &Target::Queue(QueueId(at as u64)));
        }
        let mut found = Vec::new();
        let mut paused = None;
        // With so few steps, most matches are paused and resumed.
        while trie.matches(key.as_bytes(), 3, &mut paused, &mut |targets| {
            found.extend(targets.0.iter().map(|(target, _)| target.clone()));
        }).is_none() {}
        found.sort();
        let expected = patterns.iter().enumerate().skip(removed)
            .filter(|(_, pattern)| naive(&split(pattern), &split(&key)))
            .map(|(at, _)| Target::Queue(QueueId(at as u64)))
            .collect::<Vec<_>>();
        prop_assert_eq!(found, expected);
        for (at, pattern) in patterns.iter().enumerate().skip(removed) {
            trie.remove(pattern.as_bytes(), &Target::Queue(QueueId(at as u64)));
        }
        prop_assert_eq!(trie.nodes_in_use(), 1);
    }
}
