//! Destinations, and the queues that they imply.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use md5::{Digest, Md5};

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_client::QueueDeclaration;

use crate::error::StompError;
use crate::frame::StompFrame;

pub(crate) const TEMP_QUEUE: &str = "/temp-queue/";
const PREFIXES: [&str; 6] = [
    "/temp-queue",
    "/exchange",
    "/topic",
    "/queue",
    "/amq/queue",
    "/reply-queue/",
];
const NAME_BYTES_MAX: usize = 255;

const NUMBER_ARGUMENTS: [&str; 7] = [
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
];
const TEXT_ARGUMENTS: [&str; 4] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-age",
    "x-queue-type",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StompDestination {
    /// A queue that is declared when it is first used.
    Queue(String),
    /// `/amq/queue` or `/reply-queue`.
    ExistingQueue(String),
    Topic(String),
    /// An exchange and a routing key.
    Exchange(String, String),
}

pub(crate) fn has_destination_prefix(text: &[u8]) -> bool {
    PREFIXES
        .iter()
        .any(|prefix| text.starts_with(prefix.as_bytes()))
}

impl StompDestination {
    /// Parses the `destination` header of a SEND or SUBSCRIBE.
    pub fn of(frame: &StompFrame) -> Result<Self, StompError> {
        let command = String::from_utf8_lossy(&frame.command);
        let text = String::from_utf8_lossy(required_header(frame, "destination")?);
        let invalid = |detail| StompError::new("Invalid destination", detail);
        if text.is_empty() {
            return Err(invalid("Destination cannot be blank".to_owned()));
        }
        let Some((prefix, rest)) = PREFIXES.iter().find_map(|prefix| {
            let rest = text.strip_prefix(prefix.trim_end_matches('/'))?;
            (rest.is_empty() || rest.starts_with('/')).then_some((*prefix, rest))
        }) else {
            let detail = || {
                format!(
                    "'{text}' is not a valid destination.\nValid destination types are: {}.\n",
                    PREFIXES.join(", ")
                )
            };
            let is_name = !text.contains('/') && text.len() <= NAME_BYTES_MAX;
            return is_name
                .then(|| Self::Queue(text.replace("%2F", "/")))
                .ok_or_else(|| StompError::new("Unknown destination", detail()));
        };
        let names: Vec<String> = rest
            .split('/')
            .skip(1)
            .map(|name| name.replace("%2F", "/"))
            .collect();
        let parsed = match (prefix, &names[..]) {
            ("/temp-queue", _) => {
                return Err(invalid(format!(
                    "'{text}' is not a valid destination for '{command}'\n"
                )));
            }
            _ if names.iter().any(|name| name.len() > NAME_BYTES_MAX) => None,
            ("/exchange", [name]) => Some(Self::Exchange(name.clone(), String::new())),
            ("/exchange", [name, key]) => Some(Self::Exchange(name.clone(), key.clone())),
            ("/topic", [key]) => Some(Self::Topic(key.clone())),
            ("/queue", [name]) => Some(Self::Queue(name.clone())),
            ("/amq/queue", [name]) => Some(Self::ExistingQueue(name.clone())),
            ("/reply-queue/", [_, ..]) if rest.len() <= NAME_BYTES_MAX + 1 => {
                Some(Self::ExistingQueue(names.join("/")))
            }
            _ => None,
        };
        let kind = if prefix.contains("queue") {
            "queue"
        } else {
            &prefix[1..]
        };
        let is_named = |parsed: &Self| match parsed {
            Self::Queue(name) | Self::ExistingQueue(name) | Self::Exchange(name, _) => {
                !name.is_empty()
            }
            _ => true,
        };
        parsed
            .filter(is_named)
            .ok_or_else(|| invalid(format!("'{rest}' is not a valid {kind} destination\n")))
    }

    /// Returns the exchange and the routing key.
    pub fn address(self, topic_exchange: &str) -> (String, String) {
        match self {
            Self::Queue(name) | Self::ExistingQueue(name) => (String::new(), name),
            Self::Topic(key) => (topic_exchange.to_owned(), key),
            Self::Exchange(name, key) => (name, key),
        }
    }

    /// Returns the declaration of the destination's queue, or of a subscription's own queue.
    pub fn declaration(&self, frame: &StompFrame) -> Result<QueueDeclaration, StompError> {
        let is_queue = matches!(self, Self::Queue(_));
        let is_replicated = frame
            .header("x-queue-type")
            .is_some_and(|kind| kind == "quorum" || kind == "stream");
        let durable = is_replicated || is_durable(frame).unwrap_or(is_queue);
        // Several subscribers may name the same queue.
        let is_private = matches!(self, Self::Exchange(..))
            || (!durable && (is_queue || frame.header("x-queue-name").is_none()));
        Ok(QueueDeclaration {
            queue: self.queue_name(frame)?,
            passive: false,
            durable,
            exclusive: !is_replicated && frame.flag("exclusive").unwrap_or(is_private),
            auto_delete: !is_replicated
                && frame.flag("auto-delete").unwrap_or(!durable || !is_queue),
            arguments: queue_arguments(frame)?,
        })
    }

    pub fn queue_name(&self, frame: &StompFrame) -> Result<String, StompError> {
        let key = match (self, frame.text("x-queue-name")) {
            (Self::Queue(name) | Self::ExistingQueue(name), _) => return Ok(name.clone()),
            (_, Some(name)) if name.is_empty() || name.len() > NAME_BYTES_MAX => {
                return Err(StompError::processing("x-queue-name"));
            }
            (_, Some(name)) => return Ok(name),
            (Self::Topic(key) | Self::Exchange(_, key), None) => key,
        };
        let suffix = match (is_durable(frame), frame.header("id")) {
            (Some(true), None) => {
                return Err(StompError::new(
                    "Missing Header",
                    "Header 'id' is required for durable subscriptions",
                ));
            }
            (Some(true), Some(id)) => durable_name_hash(key.as_bytes(), id),
            _ => rand::random(),
        };
        Ok(format!(
            "stomp-subscription-{}",
            URL_SAFE_NO_PAD.encode(suffix)
        ))
    }
}

pub(crate) fn required_header<'a>(
    frame: &'a StompFrame,
    name: &str,
) -> Result<&'a Bytes, StompError> {
    frame.header(name).ok_or_else(|| {
        let command = String::from_utf8_lossy(&frame.command);
        let detail = format!("\"{command}\" must include a '{name}' header\n");
        StompError::new(&format!("Missing {name}"), detail)
    })
}

pub(crate) fn is_durable(frame: &StompFrame) -> Option<bool> {
    frame.flag("durable").or_else(|| frame.flag("persistent"))
}

/// Returns the MD5 of the Erlang term `{Key, Id}`, from which RabbitMQ names a durable subscription's queue.
fn durable_name_hash(key: &[u8], id: &[u8]) -> [u8; 16] {
    let mut hash = Md5::new_with_prefix([0x83, 0x68, 0x02]);
    for text in [key, id] {
        match text.len() {
            0 => hash.update([0x6a]),
            length => hash.update([&[0x6b][..], &(length as u16).to_be_bytes(), text].concat()),
        }
    }
    hash.finalize().into()
}

pub(crate) fn number<T: std::str::FromStr>(
    frame: &StompFrame,
    name: &str,
) -> Result<Option<T>, StompError> {
    frame
        .text(name)
        .map(|text| {
            text.trim()
                .parse()
                .map_err(|_| StompError::processing(name))
        })
        .transpose()
}

fn queue_arguments(frame: &StompFrame) -> Result<FieldTable, StompError> {
    let mut arguments = Vec::new();
    for name in NUMBER_ARGUMENTS {
        arguments.extend(number(frame, name)?.map(|value| (name, AMQPValue::LongLongInt(value))));
    }
    arguments.extend(
        TEXT_ARGUMENTS
            .into_iter()
            .filter_map(|name| Some((name, long_string(&frame.text(name)?)))),
    );
    Ok(table(arguments))
}

pub(crate) fn consumer_arguments(frame: &StompFrame) -> Result<FieldTable, StompError> {
    let mut arguments = Vec::from_iter(
        number(frame, "x-priority")?
            .map(|priority| ("x-priority", AMQPValue::LongLongInt(priority))),
    );
    if let Some(text) = frame.text("x-stream-offset") {
        let offset = match text.split_once('=') {
            None => Some(long_string(&text)),
            Some(("offset", offset)) => offset.parse().ok().map(AMQPValue::LongLongInt),
            Some(("timestamp", seconds)) => seconds.parse().ok().map(AMQPValue::Timestamp),
            Some(_) => None,
        };
        arguments.push((
            "x-stream-offset",
            offset.ok_or_else(|| StompError::processing("x-stream-offset"))?,
        ));
    }
    let filter = |text: String| {
        AMQPValue::FieldArray(text.split(',').map(long_string).collect::<Vec<_>>().into())
    };
    arguments.extend(
        frame
            .text("x-stream-filter")
            .map(|text| ("x-stream-filter", filter(text))),
    );
    arguments.extend(
        frame
            .flag("x-stream-match-unfiltered")
            .map(|flag| ("x-stream-match-unfiltered", AMQPValue::Boolean(flag))),
    );
    Ok(table(arguments))
}

/// Returns the `destination` of a MESSAGE.
pub(crate) fn destination_of(exchange: &[u8], key: &[u8], topic_exchange: &str) -> Vec<u8> {
    let (prefix, names): (&str, &[&[u8]]) = match (exchange, key) {
        (b"", _) => ("/queue", &[key]),
        _ if exchange == topic_exchange.as_bytes() => ("/topic", &[key]),
        (_, b"") => ("/exchange", &[exchange]),
        _ => ("/exchange", &[exchange, key]),
    };
    let mut out = Vec::with_capacity(prefix.len() + exchange.len() + key.len() + 2);
    out.extend_from_slice(prefix.as_bytes());
    for name in names {
        out.push(b'/');
        for byte in *name {
            match byte {
                b'/' | b'%' | ..32 | 128.. => {
                    out.extend_from_slice(format!("%{byte:02X}").as_bytes())
                }
                _ => out.push(*byte),
            }
        }
    }
    out
}

#[cfg(test)]
mod test {
    use super::*;

    fn frame(headers: &[(&'static str, &'static str)]) -> StompFrame {
        StompFrame {
            command: "SEND".into(),
            headers: headers
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into()))
                .collect(),
            body: "".into(),
        }
    }

    #[test]
    fn destinations_are_parsed_as_in_rabbitmq() {
        for (text, expected) in [
            ("q", Ok(("", "q"))),
            ("/queue/a%2Fb%20", Ok(("", "a/b%20"))),
            ("/topic/a.*", Ok(("amq.topic", "a.*"))),
            ("/exchange/x", Ok(("x", ""))),
            ("/reply-queue/a/b", Ok(("", "a/b"))),
            (
                "/topic/a/b",
                Err("'/a/b' is not a valid topic destination\n"),
            ),
            ("/amq/queue/", Err("'/' is not a valid queue destination\n")),
            (
                "/temp-queue/a",
                Err("'/temp-queue/a' is not a valid destination for 'SEND'\n"),
            ),
        ] {
            let parsed = StompDestination::of(&frame(&[("destination", text)]))
                .map(|parsed| parsed.address("amq.topic"));
            assert_eq!(
                parsed
                    .as_ref()
                    .map(|(exchange, key)| (&**exchange, &**key))
                    .map_err(|error| &*error.detail),
                expected
            );
        }
    }

    #[test]
    fn durable_subscription_has_the_queue_name_that_rabbitmq_gave_it() {
        let name = StompDestination::Topic("d".into())
            .queue_name(&frame(&[("durable", "true"), ("id", "dur")]))
            .unwrap();
        assert_eq!(name, "stomp-subscription-WDnRtibmzmky_rmyCZJVjA");
    }
}
