use super::definition::*;
use leveret_amqp::{AMQPValue, FieldArray, FieldTable};

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

fn table(rows: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (key, value) in rows {
        table.insert((*key).into(), value.clone());
    }
    table
}

fn parse(value: &AMQPValue) -> Result<ShovelDefinition, String> {
    ShovelDefinition::parse("s", value).map_err(|error| error.to_string())
}

/// Parses a definition with the required keys plus `rows`.
fn read(rows: &[(&str, AMQPValue)]) -> Result<ShovelDefinition, String> {
    let needed = [
        ("src-uri", text("amqp://")),
        ("dest-uri", text("amqp://")),
        ("src-queue", text("a")),
        ("dest-queue", text("b")),
    ];
    let rows: Vec<_> = needed.into_iter().chain(rows.to_vec()).collect();
    parse(&AMQPValue::FieldTable(table(&rows)))
}

#[test]
fn parses_the_web_ui_move_messages_definition() {
    let definition = read(&[
        ("src-delete-after", text("queue-length")),
        ("src-prefetch-count", AMQPValue::LongLongInt(7)),
        ("dest-add-forward-headers", AMQPValue::Boolean(false)),
        ("ack-mode", text("on-confirm")),
    ]);
    let definition = definition.unwrap();
    assert_eq!(definition.delete_after, DeleteAfter::QueueLength);
    assert_eq!(definition.ack_mode, AckMode::OnConfirm);
    assert_eq!(definition.prefetch, 7);
    assert_eq!(definition.source_uris[0].trusted_vhost(), Some("/"));
    assert_eq!(definition.destination_uris[0].trusted_vhost(), Some("/"));
    let places = [
        ("src-queue", "a".to_owned()),
        ("dest-queue", "b".to_owned()),
    ];
    assert_eq!(definition.fields(), places);
}

#[test]
fn legacy_key_names_are_aliases() {
    let definition = read(&[
        ("delete-after", AMQPValue::LongLongInt(3)),
        ("prefetch-count", AMQPValue::LongLongInt(9)),
        ("add-forward-headers", AMQPValue::Boolean(true)),
        ("add-timestamp-header", AMQPValue::Boolean(true)),
    ]);
    let definition = definition.unwrap();
    assert_eq!(definition.delete_after, DeleteAfter::Messages(3));
    assert_eq!(definition.prefetch, 9);
    assert!(definition.forward_headers && definition.timestamp_header);
}

#[test]
fn prefetch_is_always_bounded() {
    for (count, bound) in [(0, 1000), (-1, 1000), (65_535, 65_535), (70_000, 65_535)] {
        let definition = read(&[("src-prefetch-count", AMQPValue::LongLongInt(count))]);
        assert_eq!(definition.unwrap().prefetch, bound, "{count}");
    }
}

#[test]
fn zero_reconnect_delay_disables_restarts() {
    let delay = |seconds| {
        let definition = read(&[("reconnect-delay", AMQPValue::LongLongInt(seconds))]);
        definition
            .unwrap()
            .reconnect_delay
            .map(|delay| delay.as_secs())
    };
    assert_eq!(delay(0), None);
    assert_eq!(delay(2), Some(2));
    assert_eq!(read(&[]).unwrap().reconnect_delay.unwrap().as_secs(), 5);
}

#[test]
fn uri_may_be_a_string_or_a_list() {
    let mut many = FieldArray::default();
    many.push(text("amqp://h1"));
    many.push(text("amqp://u:p@/v"));
    let definition = read(&[("src-uri", AMQPValue::FieldArray(many))]).unwrap();
    assert_eq!(definition.source_uris.len(), 2);
    // A URI with credentials is checked at login instead.
    assert!(
        definition
            .source_uris
            .iter()
            .all(|uri| uri.trusted_vhost().is_none())
    );
}

#[test]
fn errors_use_rabbitmq_wording() {
    let number = |value| AMQPValue::LongLongInt(value);
    let row = |key, value| (key, value);
    for (rows, error) in [
        (
            vec![row("src-exchange", text("e"))],
            "Cannot specify 'src-exchange' and 'src-queue'",
        ),
        (
            vec![row("dest-exchange", text("e"))],
            "Cannot specify 'dest-exchange' and 'dest-queue'",
        ),
        (
            vec![
                row("src-delete-after", number(5)),
                row("ack-mode", text("no-ack")),
            ],
            "Cannot specify 'no-ack' and numerical 'delete-after'",
        ),
        (
            vec![row("src-delete-after", number(-1))],
            "src-delete-after should be a number greater than or equal to 0, \"never\" or \"queue-length\", actually was -1",
        ),
        (
            vec![row("ack-mode", text("bad"))],
            "ack-mode should be one of [no-ack, on-publish, on-confirm], actually was \"bad\"",
        ),
        (
            vec![row("src-prefetch-count", text("x"))],
            "src-prefetch-count should be a number, actually was \"x\"",
        ),
        (
            vec![row("dest-add-forward-headers", number(1))],
            "dest-add-forward-headers should be boolean, actually was 1",
        ),
        (
            vec![row("dest-publish-properties", text("x"))],
            "dest-publish-properties not a list \"x\"",
        ),
        (vec![row("x", number(1))], "Unrecognised terms [x] in s"),
        (
            vec![row("dest-queue", text(&"q".repeat(256)))],
            "dest-queue is longer than 255 bytes",
        ),
        (
            vec![row("src-queue", number(7))],
            "src-queue should be binary, actually was 7\nMust specify 'src-exchange' or 'src-queue'",
        ),
        (
            vec![row("src-uri", number(5))],
            "src-uri should be list, actually was 5",
        ),
        (
            vec![row("src-protocol", text("xyz"))],
            "src-protocol should be one of [amqp091, local, amqp10], actually was \"xyz\"",
        ),
        (
            vec![row("src-protocol", text("amqp10"))],
            "Key \"src-address\" not found in s\nUnrecognised terms [src-queue] in s",
        ),
        (
            vec![row("src-consumer-args", text("k"))],
            "src-consumer-args not a list \"k\"",
        ),
    ] {
        assert_eq!(read(&rows).unwrap_err(), error);
    }
    let nothing = AMQPValue::FieldTable(FieldTable::default());
    assert_eq!(
        parse(&nothing).unwrap_err(),
        "Must specify 'src-exchange' or 'src-queue'\nKey \"dest-uri\" not found in s\nKey \"src-uri\" not found in s"
    );
    assert!(
        parse(&text("str"))
            .unwrap_err()
            .starts_with("s should be an object, actually was \"str\"")
    );
}

#[test]
fn properties_that_are_set_replace_those_of_the_message() {
    let set = table(&[
        ("content_type", text("text/plain")),
        ("delivery_mode", AMQPValue::LongLongInt(2)),
    ]);
    let definition = read(&[("dest-publish-properties", AMQPValue::FieldTable(set))]).unwrap();
    let before = leveret_amqp::Properties {
        content_type: Some("json".into()),
        message_id: Some("7".into()),
        ..Default::default()
    };
    let after = definition.apply_publish_properties(before);
    assert_eq!(after.content_type.unwrap(), "text/plain");
    assert_eq!(after.message_id.unwrap(), "7");
    assert_eq!(after.delivery_mode, Some(2));
    let unknown = table(&[("foo", AMQPValue::LongLongInt(1))]);
    let refused = read(&[("dest-publish-properties", AMQPValue::FieldTable(unknown))]);
    assert_eq!(
        refused.unwrap_err(),
        "Unrecognised terms [foo] in dest-publish-properties"
    );
    let wrong = table(&[("delivery_mode", text("x"))]);
    let refused = read(&[("dest-publish-properties", AMQPValue::FieldTable(wrong))]);
    assert_eq!(
        refused.unwrap_err(),
        "delivery_mode should be a number, actually was \"x\""
    );
}

#[test]
fn amqp10_endpoint_has_its_own_keys() {
    let rows = [
        ("src-uri", text("amqp://h")),
        ("src-protocol", text("amqp10")),
        ("src-address", text("/queues/a")),
        ("src-delete-after", text("never")),
        ("dest-uri", text("amqp://")),
        ("dest-queue", text("b")),
    ];
    let definition = parse(&AMQPValue::FieldTable(table(&rows))).unwrap();
    assert_eq!(
        definition.source,
        ShovelSource::Address("/queues/a".to_owned())
    );
    assert_eq!(definition.fields()[0].0, "src-address");
}

#[test]
fn redrive_excludes_other_destinations_and_requires_confirms() {
    let redrive = |more: &[(&str, AMQPValue)]| {
        let rows = [
            ("src-uri", text("amqp://")),
            ("dest-uri", text("amqp://")),
            ("src-queue", text("dead")),
            ("dest-original-queue", AMQPValue::Boolean(true)),
            ("rate", AMQPValue::LongLongInt(50)),
        ];
        let rows: Vec<_> = rows.into_iter().chain(more.to_vec()).collect();
        parse(&AMQPValue::FieldTable(table(&rows)))
    };
    let definition = redrive(&[]).unwrap();
    assert_eq!(definition.destination, ShovelDestination::OriginalQueue);
    assert_eq!(definition.rate, Some(50));
    for (key, value, words) in [
        ("dest-queue", text("x"), "dest-original-queue"),
        ("ack-mode", text("on-publish"), "on-confirm"),
        ("rate", AMQPValue::LongLongInt(0), "rate"),
    ] {
        let error = redrive(&[(key, value)]).unwrap_err();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn rewind_and_filter_set_consumer_arguments() {
    let filter = table(&[
        ("routing-key", text("eu.#")),
        ("header", text("order=4711")),
    ]);
    let to = 1_801_396_800_250;
    let copies = read(&[
        ("src-rewind-to", AMQPValue::LongLongInt(to)),
        ("filter", AMQPValue::FieldTable(filter.clone())),
    ]);
    let copies = copies.unwrap();
    assert!(copies.read_only && copies.filter.is_some());
    let arguments = copies.consumer_arguments.inner();
    assert_eq!(
        arguments.get("x-rewind-to"),
        Some(&AMQPValue::LongLongInt(to))
    );
    assert!(!arguments.contains_key("x-visibility-timeout"));
    // Messages that do not match the filter are held, so the consumer requests the longest lease.
    let filtered = read(&[
        ("filter", AMQPValue::FieldTable(filter)),
        ("src-delete-after", text("queue-length")),
    ]);
    let filtered = filtered.unwrap();
    assert!(!filtered.read_only);
    assert_eq!(
        filtered
            .consumer_arguments
            .inner()
            .get("x-visibility-timeout"),
        Some(&AMQPValue::LongLongInt(43_200_000))
    );
}

#[test]
fn invalid_filter_or_rewind_is_refused_with_a_reason() {
    let of = |key, value| AMQPValue::FieldTable(table(&[(key, value)]));
    let id = || of("message-id", text("m1"));
    let end = || ("src-delete-after", text("queue-length"));
    for (rows, error) in [
        (
            vec![("filter", text("order=4711")), end()],
            "filter should be a non-empty object, actually was \"order=4711\"",
        ),
        (
            vec![("filter", of("color", text("red"))), end()],
            "Unrecognised terms [color] in filter",
        ),
        (
            vec![("filter", of("header", text("order"))), end()],
            "header of filter should be NAME=VALUE, actually was \"order\"",
        ),
        (
            vec![("filter", of("message-id", AMQPValue::LongInt(7))), end()],
            "message-id of filter should be text, actually was 7",
        ),
        (
            vec![("filter", id())],
            "Cannot specify 'filter' without 'src-delete-after'",
        ),
        (
            vec![("filter", id()), end(), ("ack-mode", text("no-ack"))],
            "Cannot specify 'filter' without the ack-mode 'on-confirm'",
        ),
        (
            vec![("src-rewind-to", AMQPValue::LongLongInt(-1))],
            "src-rewind-to should be seconds ago or a Unix timestamp, actually was -1",
        ),
        (
            vec![("src-rewind-to", text("1h"))],
            "src-rewind-to should be a number, actually was \"1h\"",
        ),
    ] {
        assert_eq!(read(&rows).unwrap_err(), error);
    }
    let rows = [
        ("src-uri", text("amqp://")),
        ("dest-uri", text("amqp://")),
        ("src-exchange", text("e")),
        ("src-rewind-to", AMQPValue::LongLongInt(60)),
    ];
    let refused = parse(&AMQPValue::FieldTable(table(&rows)));
    assert_eq!(
        refused.unwrap_err(),
        "Cannot specify 'src-rewind-to' without 'src-queue'"
    );
}
