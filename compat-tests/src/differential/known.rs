//! The accepted differences between Leveret and RabbitMQ, and their reasons.
//!
//! An intended difference must not hide an unintended one. [`NORMALIZATIONS`] are applied before comparison. [`AVOIDED`] lists behaviour
//! that programs do not exercise. [`EXPLAINED`] differences are recognised by the shrunk program and the first lines that differ. Every
//! entry has a reason, and docs/compatibility.md lists all but the corner cases.

use super::client::sort_headers;
use super::lockstep::Difference;
use super::program::{self, Step};
use raw_amqp::method::{Method, Properties};
use raw_amqp::value::{Arg, Table, Value};

/// A rewrite that is applied to both brokers' output before comparison.
pub struct Normalization {
    /// The difference that it hides.
    pub description: &'static str,
    /// The reason why the difference is acceptable.
    pub reason: &'static str,
    normalize: fn(&mut Method, &mut Properties),
}

/// All normalisations.
pub const NORMALIZATIONS: &[Normalization] = &[
    Normalization {
        description: "order of headers, and headers with one name",
        reason: "RabbitMQ sorts them and keeps the first of a name since 3.13; here they pass as they came",
        normalize: |_, properties| sort_headers(properties),
    },
    Normalization {
        description: "time in x-death, and the order of what stands in it",
        reason: "the brokers' timestamps differ, and tables are unordered",
        normalize: |_, properties| {
            for death in deaths(properties) {
                death.sort_by(|(left, _), (right, _)| left.cmp(right));
                for (name, value) in death {
                    if name == "time" && matches!(value, Value::Time(_)) {
                        *value = Value::Time(0);
                    }
                }
            }
        },
    },
    Normalization {
        description: "x-acquired-count, x-delivery-count",
        reason: "since 4.3 there are two counts, and a nack is not a failed delivery; an older oracle has one count for both",
        normalize: |_, properties| {
            if let Some(headers) = properties.headers_mut() {
                headers
                    .retain(|(name, _)| name != "x-acquired-count" && name != "x-delivery-count");
            }
        },
    },
    Normalization {
        description: "unknown and invalid exchange types",
        reason: "RabbitMQ's wording depends on which atoms its virtual machine knows",
        normalize: |method, _| {
            if method.name() == "channel.close"
                && method.text_of("text").contains("invalid exchange type")
            {
                let text = method
                    .text_of("text")
                    .replace("invalid exchange type", "unknown exchange type");
                set_reply_text(method, text);
            }
        },
    },
    Normalization {
        description: "bytes of a frame quoted in a 501 or 505",
        reason: "Erlang's notation of bytes; clients do not parse it",
        normalize: |method, _| {
            let closes = method.name() == "connection.close";
            if closes && [501, 505].contains(&method.num_of("code")) {
                let text = method.text_of("text").split(", all octets").next();
                let text = text.and_then(|text| text.split(", first 16 octets").next());
                let kind = text.and_then(|text| text.split_inclusive("FRAME - type ").nth(1));
                let text = if kind.is_some() {
                    text.and_then(|text| text.split(',').next())
                } else {
                    text
                };
                let text = text.unwrap_or_default().to_owned();
                set_reply_text(method, text);
            }
        },
    },
];

/// Output that is not compared, with the reason. [`super::side`] and [`super::observer`] leave it out.
pub const IGNORED: &[(&str, &str)] = &[
    (
        "consumers of quorum queues",
        "RabbitMQ counts every client that holds an unsettled message",
    ),
    (
        "order of basic.cancel from the broker and of answers",
        "the one comes from the queue, the other from the channel",
    ),
];

/// Behaviour that programs do not exercise, with the reason.
pub const AVOIDED: &[(&str, &str)] = &[
    ("hash and random exchanges", "placement is the broker's own"),
    (
        "a client's basic.cancel-ok",
        "ignored since 4.3, 503 before",
    ),
    (
        "expirations with a sign or leading zeros",
        "RabbitMQ sends on the number it read, Leveret the text",
    ),
    (
        "an empty x-queue-type",
        "treated as absent since 4.1, refused before",
    ),
    (
        "the tag of a direct reply-to consumer taken again",
        "530 here; RabbitMQ goes on and finds something else wrong, or nothing",
    ),
    (
        "queues with hundreds of priorities",
        "RabbitMQ takes seconds to declare one",
    ),
    ("expiry of queues", "asking a queue renews its lease"),
    (
        "priorities on quorum queues",
        "strict since 4.3, two classes before",
    ),
    (
        "a queue type for a queue named by the server",
        "one that is not known is a crash and a 541 there, 406 here",
    ),
    (
        "methods behind an unanswered tx.commit",
        "504 there, a wait here",
    ),
    (
        "x-queue-mode, x-queue-version, x-queue-master-locator",
        "refused by one version, ignored by the next",
    ),
];

/// A difference that is intended, or that concerns unspecified behaviour.
pub struct KnownDifference {
    /// Describes the difference.
    pub description: &'static str,
    /// The reason why the difference is acceptable.
    pub reason: &'static str,
    /// Recognises the difference from the shrunk program's text and the first differing line of the oracle and of Leveret.
    applies: fn(&str, &str, &str) -> bool,
}

/// Differences that are counted and do not fail the comparison.
pub const EXPLAINED: &[KnownDifference] = &[
    KnownDifference {
        description: "order of messages requeued to a quorum queue",
        reason: "in order of return there; here each message is at its old place, so that a consumer that comes after a \
                 failure finds the publisher's order",
        applies: |program, theirs, ours| {
            has_quorum(program) && is_redelivered(theirs) && is_redelivered(ours)
        },
    },
    KnownDifference {
        description: "messages left, in get-ok of a quorum queue",
        reason: "there an expired message behind the head may still count",
        applies: |program, theirs, ours| {
            let alike = without_field(theirs, " messages=") == without_field(ours, " messages=");
            has_quorum(program) && theirs.starts_with("basic.get-ok") && alike
        },
    },
    KnownDifference {
        description: "which of several wrong arguments is named",
        reason: "in the order of names here; there it depends on the version",
        applies: |_, theirs, ours| match (wrong_argument(theirs), wrong_argument(ours)) {
            (Some(left), Some(right)) => left != right,
            _ => false,
        },
    },
    KnownDifference {
        description: "a message requeued to a classic queue at its length limit",
        reason: "RabbitMQ drops it even if a consumer is waiting; Leveret delivers it first",
        applies: |program, theirs, ours| {
            let nothing = theirs.is_empty() || theirs.starts_with("basic.get-empty");
            !has_quorum(program)
                && program.contains("x-max-length")
                && nothing
                && is_redelivered(ours)
        },
    },
    KnownDifference {
        description: "BCC twice in one message",
        reason: "the second one stays visible there",
        applies: |program, _, _| program.lines().any(|line| line.matches("BCC=").count() > 1),
    },
    KnownDifference {
        description: "a message that no queue limit and no time to live leaves room for",
        reason: "both apply at once; the reported reason depends on the order of two checks",
        applies: |program, theirs, ours| {
            program.contains("x-message-ttl=0:")
                && program.contains("x-max-length")
                && theirs.replace("\"maxlen\"", "\"expired\"")
                    == ours.replace("\"maxlen\"", "\"expired\"")
        },
    },
    KnownDifference {
        description: "a message of a higher priority that expires in a classic queue",
        reason: "there it waits, and counts, until something else happens to the queue: the timer is set by the message that \
                 came to an empty one",
        applies: |program, theirs, ours| {
            !has_quorum(program)
                && program.contains("x-max-priority")
                && program.contains("expiration=")
                && matches!((message_count(theirs), message_count(ours)), (Some(left), Some(right)) if left > right)
        },
    },
    KnownDifference {
        description: "a dead letter that comes to a quorum queue",
        reason: "RabbitMQ keeps its counts, so its first delivery is marked redelivered; Leveret resets them",
        applies: |program, theirs, ours| {
            has_quorum(program)
                && ours.contains("x-death=")
                && is_redelivered(theirs)
                && theirs.replacen(" redelivered", "", 1) == ours
        },
    },
    KnownDifference {
        description: "order of deliveries of two queues on one channel",
        reason: "two queues are two processes there, and may be two broker sets here",
        applies: |program, theirs, ours| {
            program.matches("basic.consume").count() > 1
                && theirs.starts_with("basic.deliver")
                && without_field(theirs, " tag=") == without_field(ours, " tag=")
        },
    },
];

/// The row that explains a difference, if there is one.
#[must_use]
pub fn explained(program: &[Step], difference: &Difference) -> Option<&'static KnownDifference> {
    let text = program::text(program);
    let (theirs, ours) = &difference.lines;
    EXPLAINED
        .iter()
        .find(|row| (row.applies)(&text, theirs, ours))
}

fn has_quorum(program: &str) -> bool {
    program.contains("x-queue-type=\"quorum\"")
}

fn is_redelivered(line: &str) -> bool {
    let delivery = line.starts_with("basic.deliver") || line.starts_with("basic.get-ok");
    delivery && line.contains(" redelivered")
}

/// Parses the message count from a line such as `2 messages, 0 consumers`.
fn message_count(line: &str) -> Option<u64> {
    line.split_once(" messages,")?.0.parse().ok()
}

/// Removes the word that begins with `start` from a line.
fn without_field(line: &str, start: &str) -> String {
    let Some((before, rest)) = line.split_once(start) else {
        return line.to_owned();
    };
    let after = rest.split_once(' ').map_or("", |(_, after)| after);
    format!("{before} {after}")
}

/// The argument named in an `invalid arg` error.
fn wrong_argument(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once("PRECONDITION_FAILED - invalid arg '")?;
    Some(rest.split_once('\'')?.0)
}

/// Applies all normalisations.
pub fn normalize(method: &mut Method, properties: &mut Properties) {
    for row in NORMALIZATIONS {
        (row.normalize)(method, properties);
    }
    // This also removes a header table that has become empty.
    sort_headers(properties);
}

fn set_reply_text(method: &mut Method, text: String) {
    *method = method.clone().with("text", Arg::Text(text));
}

fn deaths(properties: &mut Properties) -> impl Iterator<Item = &mut Table> {
    let headers = properties.headers_mut().into_iter().flatten();
    headers
        .filter(|(name, _)| name == "x-death")
        .filter_map(|(_, value)| match value {
            Value::Array(deaths) => Some(deaths),
            _ => None,
        })
        .flatten()
        .filter_map(|death| match death {
            Value::Table(table) => Some(table),
            _ => None,
        })
}
