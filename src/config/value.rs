//! Values: numbers, sizes with units, switches, addresses. Each reader answers what it expected when it fails.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{Door, LogLevel, Threshold};

/// What a value should have been.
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

/// Bytes, for keys where RabbitMQ reads a unit so: `kB`, `MB`, … and bare letters are powers of ten, `KiB`, `MiB`, … of two.
///
/// # Errors
/// Another form, or more than 64 bits.
pub fn bytes(value: &str) -> Result<u64, Expected> {
    sized(value, [1_000, 1_000])
}

/// Bytes, for the few keys where every unit is a power of two in RabbitMQ.
///
/// # Errors
/// As [`bytes`].
pub fn binary_bytes(value: &str) -> Result<u64, Expected> {
    sized(value, [1_024, 1_024])
}

/// Bytes, for keys that take no unit in RabbitMQ, or are our own: as [`bytes`], but bare letters are powers of two.
///
/// # Errors
/// As [`bytes`].
pub fn own_bytes(value: &str) -> Result<u64, Expected> {
    sized(value, [1_024, 1_000])
}

/// `bases` are those of a bare letter, and of one with `B`.
fn sized(value: &str, bases: [u64; 2]) -> Result<u64, Expected> {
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

/// What was read, if it is within a range.
///
/// # Errors
/// Those of the reading, or out of the range.
pub fn within(read: Result<u64, Expected>, min: u64, max: u64) -> Result<u64, Expected> {
    match read? {
        n if (min..=max).contains(&n) => Ok(n),
        _ => Err(format!("a size of {min} to {max} bytes")),
    }
}

/// Milliseconds, from `min`: a number, or numbers with units from weeks to milliseconds (`1w2d3h4m5s6ms`), as in RabbitMQ.
///
/// # Errors
/// Another form, fewer than `min`, or more than 32 bits.
pub fn duration_ms(value: &str, min: u64) -> Result<u64, Expected> {
    let most = u64::from(u32::MAX);
    let ms = leveret_base::text::parse_duration_ms(value).filter(|ms| (min..=most).contains(ms));
    ms.ok_or_else(|| format!("a duration such as 90s, 1h30m or 500ms, of {min} to {most} ms"))
}

/// A part of memory, more than 0 and at most `max`.
///
/// # Errors
/// Not a number, or out of the range.
pub fn part(value: &str, max: f64) -> Result<Threshold, Expected> {
    let read: Option<f64> = value.parse().ok();
    let within = read.filter(|part| part.is_finite() && *part > 0.0 && *part <= max);
    within
        .map(Threshold::Relative)
        .ok_or_else(|| format!("a number greater than 0, at most {max}"))
}

/// A [`Threshold`] as the command line hands it on: `relative 0.4` (from 0 to `max`) or `absolute 1GB`.
///
/// # Errors
/// Another form.
pub fn threshold(value: &str, max: f64) -> Result<Threshold, Expected> {
    match value.split_once(' ') {
        Some(("absolute", size)) => bytes(size).map(Threshold::Absolute),
        Some(("relative", part)) => {
            let read: Option<f64> = part.parse().ok();
            let within = read.filter(|part| (0.0..=max).contains(part));
            let expected = || format!("a number from 0 to {max}");
            within.map(Threshold::Relative).ok_or_else(expected)
        }
        _ => Err("relative or absolute, and a value".to_owned()),
    }
}

/// A port, `ip:port`, or `localhost:port`. A port alone listens on `ip`.
///
/// # Errors
/// Anything else, names included: which address a name means is not decided here.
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
pub fn door(value: &str) -> Result<Door, Expected> {
    match value {
        "off" => Ok(Door::Off),
        _ => value
            .parse()
            .map(Door::At)
            .map_err(|_| "an address and a port such as 127.0.0.1:15672, or off".to_owned()),
    }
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
        // As `bytes`, `binary_bytes` and `own_bytes` read it.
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
    fn a_part_of_memory_is_positive_and_bounded() {
        for bad in ["0", "-0.1", "1.01", "NaN", "inf", "x"] {
            assert!(part(bad, 1.0).is_err(), "{bad}");
        }
        assert_eq!(part("0.4", 1.0), Ok(Threshold::Relative(0.4)));
    }
}
