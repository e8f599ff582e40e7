//! Parsers for configuration values: numbers, sizes, durations, switches and addresses. On failure, each returns a description of the
//! expected value.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{ListenerOverride, LogLevel, Threshold};

/// A description of the expected value, for error messages.
pub type Expected = String;

/// `true`/`false`, also `on`/`off` and `yes`/`no`.
///
/// # Errors
/// Anything else.
pub fn switch(value: &str) -> Result<bool, Expected> {
    match value {
        "true" | "on" | "yes" => Ok(true),
        "false" | "off" | "no" => Ok(false),
        _ => Err("true or false".to_owned()),
    }
}

/// A whole number from `min` to `max`.
///
/// # Errors
/// Not a number, or out of the range.
pub fn number(value: &str, min: u64, max: u64) -> Result<u64, Expected> {
    let bound = if max == u64::MAX {
        format!("from {min}")
    } else {
        format!("{min} to {max}")
    };
    let read: Option<u64> = value.parse().ok();
    read.filter(|n| (min..=max).contains(n))
        .ok_or_else(|| format!("a whole number, {bound}"))
}

/// As [`number`], in 32 bits.
///
/// # Errors
/// As [`number`].
pub fn number_u32(value: &str, min: u32) -> Result<u32, Expected> {
    let n = number(value, u64::from(min), u64::from(u32::MAX))?;
    u32::try_from(n).map_err(|_| "a smaller number".to_owned())
}

/// As [`number`], from 0, in 16 bits.
///
/// # Errors
/// As [`number`].
pub fn number_u16(value: &str) -> Result<u16, Expected> {
    value
        .parse()
        .map_err(|_| "a whole number, 0 to 65535".to_owned())
}

/// `infinity`, or a number from 1.
///
/// # Errors
/// Anything else.
pub fn limit(value: &str) -> Result<Option<u32>, Expected> {
    if value == "infinity" {
        return Ok(None);
    }
    number_u32(value, 1)
        .map(Some)
        .map_err(|e| format!("{e}, or infinity"))
}

/// Parses a size like most RabbitMQ keys: `kB`, `MB`, … and bare letters are powers of ten, and `KiB`, `MiB`, … are powers of two.
///
/// # Errors
/// The value is malformed or exceeds 64 bits.
pub fn bytes(value: &str) -> Result<u64, Expected> {
    parse_size(value, [1_000, 1_000])
}

/// Parses a size for the few RabbitMQ keys in which every unit is a power of two.
///
/// # Errors
/// As [`bytes()`].
pub fn binary_bytes(value: &str) -> Result<u64, Expected> {
    parse_size(value, [1_024, 1_024])
}

/// Parses a size for Leveret's own keys, and for RabbitMQ keys that take no unit there. Like [`bytes()`], but bare letters are powers of
/// two.
///
/// # Errors
/// As [`bytes()`].
pub fn own_bytes(value: &str) -> Result<u64, Expected> {
    parse_size(value, [1_024, 1_000])
}

/// `bases` holds the base for a bare letter (`M`), and for a letter followed by `B` (`MB`).
fn parse_size(value: &str, bases: [u64; 2]) -> Result<u64, Expected> {
    let expected = || "a size such as 1048576, 512MiB, 2GB".to_owned();
    let digits = value
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(value.len());
    let (count, unit) = value.split_at(digits);
    let count: u64 = count.parse().map_err(|_| expected())?;
    let unit = unit.trim().to_ascii_lowercase();
    let (base, letter) = match (unit.strip_suffix("ib"), unit.strip_suffix('b')) {
        (Some(letter), _) => (1_024, letter),
        (None, Some(letter)) => (bases[1], letter),
        (None, None) => match unit.strip_suffix('i') {
            Some(letter) => (1_024, letter),
            None => (bases[0], unit.as_str()),
        },
    };
    let power = ["", "k", "m", "g", "t", "p"]
        .iter()
        .position(|known| *known == letter)
        .and_then(|power| u32::try_from(power).ok())
        .filter(|power| *power > 0 || !unit.contains('i'));
    let factor = base.checked_pow(power.ok_or_else(expected)?);
    let bytes = factor.and_then(|factor: u64| count.checked_mul(factor));
    bytes.ok_or_else(expected)
}

/// Checks that a parsed size is within a range.
///
/// # Errors
/// Parsing failed, or the size is out of range.
pub fn within(read: Result<u64, Expected>, min: u64, max: u64) -> Result<u64, Expected> {
    match read? {
        n if (min..=max).contains(&n) => Ok(n),
        _ => Err(format!("a size of {min} to {max} bytes")),
    }
}

/// Like [`own_bytes`], for a size from `min` to `max`.
pub(super) fn size(value: &str, min: u64, max: u64) -> Result<u64, Expected> {
    within(own_bytes(value), min, max)
}

/// A whole number of seconds from `min` to `max`.
pub(super) fn seconds(value: &str, min: u64, max: u64) -> Result<Duration, Expected> {
    number(value, min, max).map(Duration::from_secs)
}

/// A whole number of milliseconds from `min`, in 32 bits.
pub(super) fn millis(value: &str, min: u32) -> Result<Duration, Expected> {
    number_u32(value, min).map(|ms| Duration::from_millis(ms.into()))
}

/// Parses a duration of at least `min` milliseconds. As in RabbitMQ, it is a number of milliseconds, or numbers with units
/// (`1w2d3h4m5s6ms`).
///
/// # Errors
/// The value is malformed, less than `min`, or exceeds 32 bits.
pub fn duration_ms(value: &str, min: u64) -> Result<u64, Expected> {
    let max = u64::from(u32::MAX);
    let ms = leveret_base::text::parse_duration_ms(value).filter(|ms| (min..=max).contains(ms));
    ms.ok_or_else(|| format!("a duration such as 90s, 1h30m or 500ms, of {min} to {max} ms"))
}

/// Parses a fraction of memory, greater than 0 and at most `max`.
///
/// # Errors
/// The value is not a number, or is out of range.
pub fn part(value: &str, max: f64) -> Result<Threshold, Expected> {
    let read: Option<f64> = value.parse().ok();
    let within =
        read.filter(|fraction| fraction.is_finite() && *fraction > 0.0 && *fraction <= max);
    within
        .map(Threshold::Relative)
        .ok_or_else(|| format!("a number greater than 0, at most {max}"))
}

/// Parses a [`Threshold`] as sent by the CLI: `relative 0.4` (from 0 to `max`) or `absolute 1GB`.
///
/// # Errors
/// The value is malformed.
pub fn threshold(value: &str, max: f64) -> Result<Threshold, Expected> {
    match value.split_once(' ') {
        Some(("absolute", size)) => bytes(size).map(Threshold::Absolute),
        Some(("relative", fraction)) => {
            let read: Option<f64> = fraction.parse().ok();
            let within = read.filter(|fraction| (0.0..=max).contains(fraction));
            let expected = || format!("a number from 0 to {max}");
            within.map(Threshold::Relative).ok_or_else(expected)
        }
        _ => Err("relative or absolute, and a value".to_owned()),
    }
}

pub(super) fn ip(value: &str) -> Result<IpAddr, Expected> {
    value.parse().map_err(|_| "an IP address".to_owned())
}

/// Parses a port, `ip:port` or `localhost:port`. A port alone is combined with `ip`.
///
/// # Errors
/// Any other value, including other host names, which are not resolved.
pub fn address(value: &str, ip: IpAddr) -> Result<SocketAddr, Expected> {
    if let Ok(port) = value.parse::<u16>() {
        return Ok(SocketAddr::new(ip, port));
    }
    if let Some(port) = value
        .strip_prefix("localhost:")
        .and_then(|p| p.parse().ok())
    {
        return Ok(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port));
    }
    // RabbitMQ's tutorials write `:::5672` for the unspecified IPv6 address.
    if let Some((ip, port)) = value.rsplit_once(':')
        && let (Ok(ip), Ok(port)) = (ip.parse::<IpAddr>(), port.parse())
    {
        return Ok(SocketAddr::new(ip, port));
    }
    value
        .parse()
        .map_err(|_| "a port, or ip:port such as 127.0.0.1:5672 or [::1]:5672".to_owned())
}

/// A log level by RabbitMQ's names.
///
/// # Errors
/// Anything else.
pub fn level(value: &str) -> Result<LogLevel, Expected> {
    Ok(match value {
        "debug" => LogLevel::Debug,
        "info" | "notice" => LogLevel::Info,
        "warning" | "warn" => LogLevel::Warning,
        "error" | "critical" | "alert" | "emergency" => LogLevel::Error,
        "none" => LogLevel::None,
        _ => return Err("debug, info, notice, warning, error, critical or none".to_owned()),
    })
}

/// An address with a port, or `off`.
///
/// # Errors
/// Anything else.
pub fn listener_override(value: &str) -> Result<ListenerOverride, Expected> {
    match value {
        "off" => Ok(ListenerOverride::Off),
        _ => value
            .parse()
            .map(ListenerOverride::At)
            .map_err(|_| "an address and a port such as 127.0.0.1:15672, or off".to_owned()),
    }
}

/// `verify_peer` or `verify_none`. Returns whether the peer is verified.
pub(super) fn verifies_peer(value: &str) -> Result<bool, Expected> {
    Ok(one_of(value, &["verify_peer", "verify_none"])? == "verify_peer")
}

/// One of `words`.
///
/// # Errors
/// Another word.
pub fn one_of(value: &str, words: &[&str]) -> Result<String, Expected> {
    if words.contains(&value) {
        Ok(value.to_owned())
    } else {
        Err(words.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_rabbitmqs_units() {
        let same = |n| Some([n, n, n]);
        // The expected results of `bytes`, `binary_bytes` and `own_bytes`.
        let cases = [
            ("0", same(0)),
            ("1048576", same(1_048_576)),
            ("7b", same(7)),
            ("1k", Some([1_000, 1_024, 1_024])),
            ("1G", Some([1_000_000_000, 1 << 30, 1 << 30])),
            ("2kB", Some([2_000, 2_048, 2_000])),
            ("2KB", Some([2_000, 2_048, 2_000])),
            ("50MB", Some([50_000_000, 50 << 20, 50_000_000])),
            ("3P", Some([3_000_000_000_000_000, 3 << 50, 3 << 50])),
            (
                "1PB",
                Some([1_000_000_000_000_000, 1 << 50, 1_000_000_000_000_000]),
            ),
            ("2KiB", same(2048)),
            ("1 MiB", same(1 << 20)),
            ("2Gi", same(2 << 30)),
            ("2TiB", same(2 << 40)),
            ("2PiB", same(2 << 50)),
            ("", None),
            ("-1", None),
            ("1.5GB", None),
            ("MB", None),
            ("1XB", None),
            ("1i", None),
            ("1iB", None),
            ("99999999999999999999", None),
            ("99999999999TB", None),
        ];
        for (text, want) in cases {
            let got = [bytes(text), binary_bytes(text), own_bytes(text)].map(Result::ok);
            assert_eq!(got, want.map_or([None; 3], |n| n.map(Some)), "{text}");
        }
    }

    #[test]
    fn durations_are_milliseconds_or_have_units() {
        let cases = [
            ("1", Some(1)),
            ("500ms", Some(500)),
            ("90s", Some(90_000)),
            ("1h30m", Some(5_400_000)),
            ("1w2d3h4m5s6ms", Some(788_645_006)),
            ("0", None),
            ("", None),
            ("s", None),
            ("1x", None),
            ("-1s", None),
            ("1 s", None),
            ("8w", None),
            ("99999999999999999999s", None),
        ];
        for (text, want) in cases {
            assert_eq!(duration_ms(text, 1).ok(), want, "{text}");
        }
    }

    #[test]
    fn addresses_are_a_port_or_an_ip_with_a_port() {
        let cases = [
            ("5672", Some("[::]:5672")),
            ("127.0.0.1:1", Some("127.0.0.1:1")),
            ("localhost:7", Some("127.0.0.1:7")),
            ("[::1]:5672", Some("[::1]:5672")),
            (":::5672", Some("[::]:5672")),
            ("70000", None),
            ("example.org:5672", None),
            ("127.0.0.1", None),
            ("", None),
        ];
        for (text, want) in cases {
            let got = address(text, super::super::ANY).ok().map(|a| a.to_string());
            assert_eq!(got.as_deref(), want, "{text}");
        }
    }

    #[test]
    fn memory_fraction_is_positive_and_bounded() {
        for bad in ["0", "-0.1", "1.01", "NaN", "inf", "x"] {
            assert!(part(bad, 1.0).is_err(), "{bad}");
        }
        assert_eq!(part("0.4", 1.0), Ok(Threshold::Relative(0.4)));
    }
}
