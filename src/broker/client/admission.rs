//! The rules for a new message's size and properties. Every publisher is checked by these functions, whatever its protocol.
//!
//! The error texts are RabbitMQ's. Alarms and back-pressure need the node's state and belong to the broker.

use bytes::Bytes;

use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::limits::{BODY_SIZE_CEILING_BYTES, TTL_MS_MAX};
use leveret_base::{BrokerError, ErrorCause, ErrorCode};

/// The prefix of a direct reply-to address.
pub const REPLY_ADDRESS_PREFIX: &[u8] = b"amq.rabbitmq.reply-to.";
/// The limit on the words in the keys of `CC` and `BCC`. A topic exchange may compare each word with every binding.
const EXTRA_WORDS_MAX: usize = 16_384;
/// The limit on the direct reply-to addresses among those keys. Each gets its own copy of the message.
const EXTRA_REPLY_ADDRESSES_MAX: usize = 16;

fn precondition(text: impl Into<String>) -> BrokerError {
    BrokerError::new(ErrorCode::PreconditionFailed, text)
}

/// The values that routing and expiry need from a message's properties.
#[derive(Debug)]
pub struct Admitted {
    /// The `expiration` property in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The routing keys of the `CC` header, followed by those of `BCC`.
    pub extra_keys: Vec<Bytes>,
    /// The number of keys that come from `BCC`.
    pub bcc_count: usize,
}

/// Checks the size of a body against `max_message_size`.
///
/// # Errors
/// 406 if it is larger.
#[inline]
pub fn check_size(size: u64, max: u64) -> Result<(), BrokerError> {
    match size > max {
        true => Err(too_large(size, max)),
        false => Ok(()),
    }
}

#[cold]
fn too_large(size: u64, max: u64) -> BrokerError {
    let qualifier = match max >= BODY_SIZE_CEILING_BYTES {
        true => "",
        false => "configured ",
    };
    precondition(format!(
        "message size {size} is larger than {qualifier}max size {max}"
    ))
}

/// Checks the properties of a message that `user` publishes. `is_impersonator` is called only if `user_id` names another user.
///
/// # Errors
/// 406 for an invalid `expiration`, `CC`, `BCC` or `user_id`, in that order.
#[inline]
pub fn check_properties(
    properties: &RawProperties,
    user: &str,
    is_impersonator: impl FnOnce() -> bool,
) -> Result<Admitted, BrokerError> {
    let ttl_ms = match properties.expiration() {
        Some(text) => Some(parse_expiration(&text)?),
        None => None,
    };
    let (extra_keys, bcc_count) = match properties.has_headers() {
        true => cc_and_bcc_keys(properties)?,
        false => (Vec::new(), 0),
    };
    if !extra_keys.is_empty() {
        check_extra_keys(&extra_keys)?;
    }
    if let Some(id) = properties.user_id()
        && id[..] != *user.as_bytes()
        && !is_impersonator()
    {
        return Err(precondition(format!(
            "user_id property set to '{}' but authenticated user was '{user}'",
            String::from_utf8_lossy(&id),
        ))
        .caused_by(ErrorCause::WrongUserId));
    }
    Ok(Admitted {
        ttl_ms,
        extra_keys,
        bcc_count,
    })
}

fn check_extra_keys(keys: &[Bytes]) -> Result<(), BrokerError> {
    let words = keys
        .iter()
        .filter(|key| !key.is_empty())
        .flat_map(|key| key.split(|byte| *byte == b'.'));
    let addresses = keys
        .iter()
        .filter(|key| key.starts_with(REPLY_ADDRESS_PREFIX));
    for (count, max, unit) in [
        (words.count(), EXTRA_WORDS_MAX, "words"),
        (
            addresses.count(),
            EXTRA_REPLY_ADDRESSES_MAX,
            "direct reply-to addresses",
        ),
    ] {
        if count > max {
            return Err(precondition(format!(
                "the headers CC and BCC have {count} {unit}; the limit is {max}"
            )));
        }
    }
    Ok(())
}

/// Reads the same values from a message that the broker accepted earlier. An `expiration` above the limit, which older releases
/// accepted over HTTP, is ignored.
///
/// # Errors
/// 406 for an invalid `CC` or `BCC`.
pub fn read_stored(properties: &RawProperties) -> Result<Admitted, BrokerError> {
    let (extra_keys, bcc_count) = cc_and_bcc_keys(properties)?;
    let text = properties.expiration();
    Ok(Admitted {
        ttl_ms: text.and_then(|text| parse_expiration(&text).ok()),
        extra_keys,
        bcc_count,
    })
}

/// Returns the routing keys of `CC` followed by those of `BCC`, and the number that come from `BCC`.
///
/// # Errors
/// 406 if either header is not an array.
pub fn cc_and_bcc_keys(properties: &RawProperties) -> Result<(Vec<Bytes>, usize), BrokerError> {
    let mut all = header_keys(properties, "CC")?;
    let bcc_keys = header_keys(properties, "BCC")?;
    let count = bcc_keys.len();
    all.extend(bcc_keys);
    Ok((all, count))
}

/// Returns the routing keys of a `CC` or `BCC` header. As in RabbitMQ, elements that are not long strings are skipped.
fn header_keys(properties: &RawProperties, name: &str) -> Result<Vec<Bytes>, BrokerError> {
    match properties.header(name.as_bytes()) {
        None => Ok(Vec::new()),
        Some(AMQPValue::FieldArray(header_keys)) => Ok(header_keys
            .as_slice()
            .iter()
            .filter_map(|key| match key {
                AMQPValue::LongString(key) => Some(Bytes::copy_from_slice(key.as_bytes())),
                _ => None,
            })
            .collect()),
        Some(value) => Err(precondition(format!(
            "invalid message: {{unacceptable_type_in_header,\"{name}\",{}}}",
            type_name(&value)
        ))),
    }
}

/// Reads `expiration`: an optional sign and decimal digits, 0 to ten years in milliseconds.
fn parse_expiration(text: &[u8]) -> Result<u64, BrokerError> {
    let shown = String::from_utf8_lossy(text);
    let invalid = |reason: String| precondition(format!("invalid expiration '{shown}': {reason}"));
    let (negative, unsigned) = match shown.as_bytes() {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        all => (false, all),
    };
    let digits = unsigned
        .iter()
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    if digits == 0 {
        return Err(invalid("no_integer".to_owned()));
    }
    let (number, rest) = unsigned.split_at(digits);
    if !rest.is_empty() {
        let rest = String::from_utf8_lossy(rest);
        return Err(invalid(format!("{{leftover_string,\"{rest}\"}}")));
    }
    let number = String::from_utf8_lossy(number);
    let number = match number.trim_start_matches('0') {
        "" => "0",
        significant => significant,
    };
    match number.parse() {
        Ok(0) => Ok(0),
        _ if negative => Err(invalid(format!("{{value_negative,-{number}}}"))),
        Ok(ms) if ms <= TTL_MS_MAX => Ok(ms),
        _ => Err(invalid(format!("{{value_too_large,{number}}}"))),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn cc_is_limited_in_words_and_reply_addresses() {
        for (key, max) in [("a.b", 8_192), ("amq.rabbitmq.reply-to.x", 16)] {
            let is_accepted = |count| {
                let keys = vec![AMQPValue::LongString(key.into()); count];
                let properties = leveret_amqp::Properties::default().encode();
                let properties =
                    properties.with_headers_set(&[("CC", AMQPValue::FieldArray(keys.into()))]);
                check_properties(&properties, "", || false).is_ok()
            };
            assert!(is_accepted(max) && !is_accepted(max + 1), "{key}");
        }
    }

    #[test]
    fn expiration_is_parsed_like_rabbitmq() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("-0", Ok(0)),
            ("+60", Ok(60)),
            ("007", Ok(7)),
            ("315360000000", Ok(315_360_000_000)),
            ("", Err("'': no_integer")),
            ("ms", Err("'ms': no_integer")),
            ("-", Err("'-': no_integer")),
            ("10ms", Err("'10ms': {leftover_string,\"ms\"}")),
            ("1.5", Err("'1.5': {leftover_string,\".5\"}")),
            ("-1", Err("'-1': {value_negative,-1}")),
            (
                "315360000001",
                Err("'315360000001': {value_too_large,315360000001}"),
            ),
            (
                "99999999999999999999999",
                Err("'99999999999999999999999': {value_too_large,99999999999999999999999}"),
            ),
        ] {
            let read = parse_expiration(text.as_bytes()).map_err(|error| error.to_string());
            let expected = expected
                .map_err(|text| format!("406 PRECONDITION_FAILED - invalid expiration {text}"));
            assert_eq!(read, expected);
        }
    }
}
