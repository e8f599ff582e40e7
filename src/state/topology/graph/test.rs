//! Tests of the exchange graph without the topology.

use super::*;
use leveret_base::QueueId;

const QUEUE: Target = Target::Queue(QueueId(1));

/// A graph of fanout exchanges, each with whether it is auto-delete.
fn graph(exchanges: &[(&str, bool)]) -> ExchangeGraph {
    let topology = crate::test::open();
    let mut graph = ExchangeGraph::default();
    for &(name, auto_delete) in exchanges {
        let fanout = topology.exchange("/", "amq.fanout").unwrap().clone();
        graph.insert(Exchange {
            name: name.into(),
            auto_delete,
            ..fanout
        });
    }
    graph
}

fn bind(graph: &mut ExchangeGraph, source: &str, target: Target, key: &str) -> bool {
    graph.bind(source, target, key.to_owned(), FieldTable::default())
}

#[test]
fn deleting_a_queue_deletes_the_chain_of_auto_delete_exchanges_before_it() {
    let mut graph = graph(&[("kept", false), ("outer", true), ("inner", true)]);
    bind(&mut graph, "kept", Target::Exchange("outer".into()), "");
    bind(&mut graph, "outer", Target::Exchange("inner".into()), "");
    bind(&mut graph, "inner", QUEUE, "");
    let mut removed = Vec::new();
    graph.unbind_destination(&QUEUE, &mut removed);
    assert!(
        removed
            .iter()
            .map(|exchange| &exchange.name)
            .eq(["inner", "outer"])
    );
    assert_eq!(graph.names_where(|_| true), ["kept"]);
    assert_eq!(graph.get("kept").unwrap().bindings().len(), 0);
    assert!(graph.incoming.is_empty());
}

#[test]
fn exchange_stays_a_source_until_its_last_binding_to_the_queue_is_removed() {
    let mut graph = graph(&[("events", false)]);
    assert_eq!(
        ["a", "b", "a"].map(|key| bind(&mut graph, "events", QUEUE, key)),
        [true, true, false]
    );
    for (key, existed, sources) in [("a", true, 1), ("a", false, 1), ("b", true, 0)] {
        let unbound = graph.unbind(
            "events",
            QUEUE,
            key,
            &FieldTable::default(),
            &mut Vec::new(),
        );
        assert_eq!(
            (unbound, graph.sources_of(&QUEUE).count()),
            (existed, sources),
            "{key}"
        );
    }
}
