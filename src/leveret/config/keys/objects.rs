//! Configuration keys for object limits, queue equivalence, redelivery counting and message interceptors.

use super::super::value;
use super::{ConfigKey, assign, set, switch};

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "channel_max_per_node",
        "count, or infinity",
        "infinity",
        "maximum number of channels per node",
        |d, _, v| assign(&mut d.config.objects.channels, value::limit(v)?),
    ),
    set(
        "cluster_queue_limit",
        "count, or infinity",
        "infinity",
        "maximum number of queues in the cluster",
        |d, _, v| assign(&mut d.config.objects.queues, value::limit(v)?),
    ),
    set(
        "cluster_exchange_limit",
        "count, or infinity",
        "infinity",
        "maximum number of exchanges in the cluster, including the predeclared ones",
        |d, _, v| assign(&mut d.config.objects.exchanges, value::limit(v)?),
    ),
    switch(
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration",
        "false",
        "allow an existing quorum queue to be redeclared as a classic queue with the same limits",
        |d| &mut d.config.objects.relaxed_redeclaration,
    ),
    switch(
        "leveret.count_every_return",
        "false",
        "count every requeue of a message towards its delivery limit, as RabbitMQ did before 4.3",
        |d| &mut d.config.queue_defaults.count_every_return,
    ),
    set(
        "message_interceptors.incoming.set_header_timestamp.overwrite",
        "switch",
        "",
        "if set, adds the `timestamp` property and the `timestamp_in_ms` header to published messages; `true` also overwrites \
         the publisher's values",
        |d, _, v| assign(&mut d.config.session.stamps.received, Some(value::switch(v)?)),
    )
    .live(),
    set(
        "message_interceptors.incoming.set_header_routing_node.overwrite",
        "switch",
        "",
        "if set, adds the node name to published messages as the `x-routed-by` header; `true` also overwrites the publisher's value",
        |d, _, v| assign(&mut d.config.session.stamps.routed_by, Some(value::switch(v)?)),
    )
    .live(),
    switch(
        "message_interceptors.outgoing.timestamp.enabled",
        "false",
        "add the delivery time to messages as the `x-opt-rabbitmq-sent-time` header",
        |d| &mut d.config.session.stamps.sent,
    )
    .live(),
    set(
        "event_exchange.vhost",
        "name",
        "",
        "the vhost of the exchange `amq.rabbitmq.event`, instead of `default_vhost`; setting it creates the exchange",
        |d, _, v| {
            d.config.event_exchange = true;
            super::some(&mut d.config.event_vhost, v)
        },
    ),
    set("shovel.shovels.$name", "Erlang term", "", "a static shovel, as in `advanced.config`", super::links::static_shovel),
    switch(
        "shovel.topology.predeclared",
        "false",
        "shovels fail on a missing queue instead of declaring it, unless their definition specifies otherwise",
        |d| &mut d.config.shovels_predeclared,
    ),
];
