//! The building blocks of generated programs: names, keys, arguments and properties.
//!
//! The pools are small, so that steps often use the same queues, exchanges, keys and values. Each pool has valid, invalid and unusual
//! values.

use super::rng::Rng;
use raw_amqp::method::Properties;
use raw_amqp::value::{Arg, Table, Value};

/// Names of exchanges that programs declare.
pub const EXCHANGES: &[&str] = &["~e0", "~e1", "~e2"];
/// Names of queues that programs declare.
pub const QUEUES: &[&str] = &["~q0", "~q1", "~q2"];
/// Types of exchanges.
pub const TYPES: &[&str] = &["direct", "fanout", "topic", "headers"];

const KEYS: &[&str] = &[
    "a", "a.b", "a.b.c", "b", "", "a..b", ".", "a.b.", "~q0", "~q1",
];
const PATTERNS: &[&str] = &[
    "#", "*", "a.*", "*.b", "a.#", "#.b", "#.#", "*.*", "a.#.c", "", "a*", "*.#", "a.b", "a",
    "#.a.#", "*.", "~q0",
];

/// A queue's name.
pub fn queue(rng: &mut Rng) -> String {
    let name = match rng.below(100) {
        0..88 => QUEUES[rng.below(QUEUES.len())],
        88..92 => "",
        92..95 => "<g0>",
        95..97 => "~none",
        97 => "~q0\r\n",
        _ => "amq.none",
    };
    name.into()
}

/// The name of an exchange.
pub fn exchange(rng: &mut Rng) -> String {
    let name = match rng.below(100) {
        0..75 => EXCHANGES[rng.below(EXCHANGES.len())],
        75..92 => rng.pick(&[
            "amq.direct",
            "amq.fanout",
            "amq.topic",
            "amq.headers",
            "amq.match",
        ]),
        92..95 => "",
        95..98 => "~none",
        98 => "amq.none",
        _ => "amq.rabbitmq.trace",
    };
    name.into()
}

/// A routing key.
pub fn key(rng: &mut Rng) -> String {
    rng.pick(KEYS).into()
}

/// The key of a binding.
pub fn pattern(rng: &mut Rng) -> String {
    let pool = if rng.chance(60) { PATTERNS } else { KEYS };
    rng.pick(pool).into()
}

/// The tag of a consumer.
pub fn tag(rng: &mut Rng) -> String {
    (rng.pick(&["~c0", "~c1", "~c2", "~c0", ""])).into()
}

fn text(text: &str) -> Value {
    Value::Text(text.into())
}

/// A field value of any type, from a few samples of each.
pub fn value(rng: &mut Rng) -> Value {
    match rng.below(24) {
        0 => Value::Bool(rng.chance(50)),
        1 => Value::I8(1),
        2 => Value::U8(1),
        3 => Value::I16(-1),
        4 => Value::U16(1),
        5..7 => Value::I32(1),
        7 => Value::U32(1),
        8 => Value::I64(rng.pick(&[1, -1, i64::MAX])),
        9 => Value::F32(1.0),
        10 => Value::F64(1.0),
        11 => Value::Decimal(0, 1),
        12..17 => text(rng.pick(&["1", "a", "", "ü"])),
        17 => Value::Bytes(b"a".to_vec()),
        18 => Value::Table(vec![("in".into(), text("a"))]),
        19 => Value::Array(vec![text("a"), Value::I32(1)]),
        _ => Value::Void,
    }
}

const HEADERS: &[&str] = &["h0", "h1", "x-h", "h2"];

fn headers(rng: &mut Rng) -> Table {
    let mut table = Table::new();
    for _ in 0..rng.below(4) {
        table.push(((rng.pick(HEADERS)).into(), value(rng)));
    }
    if rng.chance(12) {
        let keys = (0..rng.below(3)).map(|_| text(&key(rng))).collect();
        let name = rng.pick(&["CC", "BCC"]);
        table.push((name.into(), Value::Array(keys)));
    }
    if rng.chance(3) {
        let name = rng.pick(&["CC", "BCC"]);
        table.push((name.into(), value(rng)));
    }
    if rng.chance(2) {
        table.push(("x-death".into(), value(rng)));
    }
    table
}

/// The arguments of a binding to a headers exchange.
pub fn binding_arguments(rng: &mut Rng) -> Table {
    let mut table = Table::new();
    if rng.chance(70) {
        let match_mode = rng.pick(&[
            "all",
            "any",
            "all-with-x",
            "any-with-x",
            "all",
            "any",
            "some",
        ]);
        table.push(("x-match".into(), text(match_mode)));
    } else if rng.chance(5) {
        table.push(("x-match".into(), value(rng)));
    }
    for name in HEADERS {
        if rng.chance(35) {
            table.push(((*name).into(), value(rng)));
        }
    }
    table
}

/// The properties of a message.
pub fn properties(rng: &mut Rng, headers_likely: bool) -> Properties {
    let mut properties = Properties::default();
    if rng.chance(if headers_likely { 90 } else { 30 }) {
        properties.set("headers", Arg::Table(headers(rng)));
    }
    if rng.chance(40) {
        let mode = rng.pick(&[1, 2, 2, 2, 0, 3]);
        properties.set("delivery-mode", Arg::Num(mode));
    }
    if rng.chance(25) {
        let priority = rng.pick(&[0, 1, 2, 5, 9, 255]);
        properties.set("priority", Arg::Num(priority));
    }
    for (name, texts) in [
        ("content-type", &["text/plain", ""][..]),
        ("content-encoding", &["utf-8"]),
        ("correlation-id", &["7"]),
        (
            "reply-to",
            &["~q0", "amq.rabbitmq.reply-to", "amq.rabbitmq.reply-to"],
        ),
        ("message-id", &["m"]),
        ("type", &["t"]),
        ("app-id", &["app"]),
        ("cluster-id", &["c"]),
    ] {
        if rng.chance(4) {
            properties.set(name, Arg::Text((rng.pick(texts)).into()));
        }
    }
    if rng.chance(4) {
        properties.set("timestamp", Arg::Num(1_700_000_000));
    }
    if rng.chance(3) {
        properties.set(
            "user-id",
            Arg::Text((rng.pick(&["guest", "guest", "other", ""])).into()),
        );
    }
    if rng.chance(10) {
        let expirations = [
            "0",
            "3600000",
            "3600000",
            "10",
            "",
            "-1",
            "x",
            "10ms",
            "1.5",
            "315360000001",
            " 1",
        ];
        properties.set("expiration", Arg::Text((rng.pick(&expirations)).into()));
    }
    properties
}

/// The arguments of a queue. `quorum` selects the queue type, and `unusual` mixes in invalid arguments.
pub fn queue_arguments(rng: &mut Rng, quorum: bool, unusual: bool) -> Table {
    let mut table = Table::new();
    if quorum {
        table.push(("x-queue-type".into(), text("quorum")));
    } else if rng.chance(8) {
        table.push(("x-queue-type".into(), text("classic")));
    }
    let count = rng.pick(&[0, 0, 1, 1, 2, 2, 3]);
    for _ in 0..count {
        let (name, value) = argument(rng, quorum, unusual);
        if table.iter().all(|(other, _)| *other != name) {
            let needs_exchange = name == "x-dead-letter-routing-key" && !rng.chance(10);
            table.push((name, value));
            if needs_exchange
                && table
                    .iter()
                    .all(|(other, _)| other != "x-dead-letter-exchange")
            {
                table.push((
                    "x-dead-letter-exchange".into(),
                    text(rng.pick(&["", "~e0"])),
                ));
            }
        }
    }
    table
}

/// Adds arguments that dead-letter to another queue.
pub fn add_dead_letters(rng: &mut Rng, table: &mut Table) {
    table.retain(|(name, _)| !name.starts_with("x-dead-letter"));
    let exchange = rng.pick(&["", "", "amq.fanout", "~e0"]);
    table.push(("x-dead-letter-exchange".into(), text(exchange)));
    if rng.chance(80) {
        let key = rng.pick(&["~q0", "~q1", "~q2"]);
        table.push(("x-dead-letter-routing-key".into(), text(key)));
    }
}

fn argument(rng: &mut Rng, quorum: bool, unusual: bool) -> (String, Value) {
    if unusual && rng.chance(50) {
        return unusual_argument(rng);
    }
    let small = |rng: &mut Rng, from: &[i32]| {
        let number = rng.pick(from);
        match rng.below(8) {
            0 => Value::I64(number.into()),
            1 => Value::I16(i16::try_from(number).unwrap_or(7)),
            _ => Value::I32(number),
        }
    };
    let (name, value) = match rng.below(if quorum { 9 } else { 10 }) {
        0 => ("x-message-ttl", small(rng, &[3_600_000, 0, 10])),
        1 => ("x-expires", Value::I32(3_600_000)),
        2 | 3 => ("x-max-length", small(rng, &[0, 1, 2, 3])),
        4 => ("x-max-length-bytes", small(rng, &[0, 4, 9])),
        5 => {
            let kinds = [
                "drop-head",
                "reject-publish",
                "reject-publish",
                "reject-publish-dlx",
            ];
            let kinds = if quorum { &kinds[..1] } else { &kinds[..] };
            ("x-overflow", text(rng.pick(kinds)))
        }
        6 => (
            "x-dead-letter-exchange",
            text(rng.pick(&["", "~e0", "~e1", "amq.fanout", "~none"])),
        ),
        7 => (
            "x-dead-letter-routing-key",
            text(rng.pick(&["~q0", "~q1", "~q2", "a.b"])),
        ),
        8 => ("x-single-active-consumer", Value::Bool(rng.chance(80))),
        _ => ("x-max-priority", small(rng, &[1, 5, 10, 0, 16])),
    };
    (name.into(), value)
}

/// An argument that is invalid, or that looks invalid.
fn unusual_argument(rng: &mut Rng) -> (String, Value) {
    const NAMES: &[&str] = &[
        "x-message-ttl",
        "x-expires",
        "x-max-length",
        "x-max-length-bytes",
        "x-overflow",
        "x-dead-letter-exchange",
        "x-dead-letter-routing-key",
        "x-dead-letter-strategy",
        "x-max-priority",
        "x-single-active-consumer",
        "x-queue-type",
        "x-queue-leader-locator",
        "x-quorum-initial-group-size",
        "x-delivery-limit",
        "x-max-in-memory-length",
        "x-initial-cluster-size",
        "x-max-age",
        "x-stream-max-segment-size-bytes",
        "x-unknown",
        "alternate-exchange",
    ];
    let name = rng.pick(NAMES);
    let value = match rng.below(12) {
        0 => Value::I32(-1),
        1 => Value::I32(0),
        2 => Value::I64(315_360_000_001),
        3 => Value::I32(256),
        4 => text("drop-head"),
        5 => text("quorum"),
        6 => text("balanced"),
        7 => text("at-least-once"),
        8 => Value::I64(i64::MAX),
        _ => value(rng),
    };
    if name == "x-queue-type" && value == text("") {
        return (name.into(), text("none"));
    }
    (name.into(), value)
}

/// Arguments of a consumer.
pub fn consumer_arguments(rng: &mut Rng) -> Table {
    if !rng.chance(20) {
        return Table::new();
    }
    let value = match rng.below(8) {
        0 => value(rng),
        1 => Value::I32(-1),
        2 => Value::I64(10),
        _ => Value::I32(rng.pick(&[0, 1, 5])),
    };
    let name = rng.pick(&[
        "x-priority",
        "x-priority",
        "x-priority",
        "x-unknown",
        "x-cancel-on-ha-failover",
    ]);
    vec![(name.into(), value)]
}

/// Arguments of an exchange.
pub fn exchange_arguments(rng: &mut Rng) -> Table {
    match rng.below(100) {
        0..20 => vec![(
            "alternate-exchange".into(),
            text(rng.pick(&["~e0", "~e1", "~e2", "~none", "amq.fanout"])),
        )],
        20..23 => vec![("alternate-exchange".into(), value(rng))],
        23..26 => vec![("x-unknown".into(), value(rng))],
        _ => Table::new(),
    }
}
