//! Decoding of user-edited text files, and percent-encoding for URLs.
//!
//! A byte order mark selects UTF-8, UTF-16 or UTF-32. Text without one must be UTF-8. Anything else is an error that gives the position and
//! the likely encoding, because decoding by guesswork could change a password.

use std::borrow::Cow;
use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The text is corrupt or in an unsupported encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodingError {
    /// Line of the first invalid byte, from 1.
    pub line: usize,
    /// Its column, from 1, in characters.
    pub column: usize,
    /// The likely encoding.
    pub likely: &'static str,
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            line,
            column,
            likely,
        } = self;
        write!(
            f,
            "line {line}, column {column}: not UTF-8, probably {likely}; save it as UTF-8"
        )
    }
}

/// The characters to percent-encode: all except the unreserved ones of RFC 3986.
const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Percent-encodes text for a URL path, query or form.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, UNRESERVED).to_string()
}

/// Decodes text and strips its byte order mark.
///
/// # Errors
/// The text is corrupt or in an unsupported encoding.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, 0, 0, rest @ ..] => utf32(rest, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, rest @ ..] => utf32(rest, u32::from_be_bytes),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

fn error_after(before: &str, likely: &'static str) -> EncodingError {
    let last = before.rsplit('\n').next().unwrap_or_default();
    EncodingError {
        line: before.matches('\n').count() + 1,
        column: last.chars().count() + 1,
        likely,
    }
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let (text, valid) = match std::str::from_utf8(bytes) {
        Ok(text) => (text, true),
        Err(error) => {
            let good = bytes.get(..error.valid_up_to()).unwrap_or_default();
            (std::str::from_utf8(good).unwrap_or_default(), false)
        }
    };
    // Ordinary text has no NUL bytes, but in ASCII text saved as UTF-16 every second byte is NUL.
    match text.find('\0') {
        Some(zero) => {
            let likely = match zero % 2 {
                0 => "UTF-16 (big-endian) without a byte order mark",
                _ => "UTF-16 (little-endian) without a byte order mark",
            };
            Err(error_after(text.get(..zero).unwrap_or_default(), likely))
        }
        None if valid => Ok(Cow::Borrowed(text)),
        None => Err(error_after(text, guess_code_page(bytes))),
    }
}

/// Guesses the code page. Accented Latin letters appear as isolated high bytes, and other scripts as runs of them.
fn guess_code_page(bytes: &[u8]) -> &'static str {
    let high = |byte: Option<&u8>| byte.is_some_and(|byte| *byte >= 0x80);
    let (mut isolated, mut all) = (0, 0);
    for (i, _) in bytes.iter().enumerate().filter(|(_, byte)| **byte >= 0x80) {
        let before = i.checked_sub(1).and_then(|i| bytes.get(i));
        all += 1;
        isolated += usize::from(!high(before) && !high(bytes.get(i + 1)));
    }
    match isolated * 2 >= all {
        true => "Windows-1252 or ISO 8859-1",
        false => "a code page such as Windows-1251, GBK or Shift_JIS",
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, EncodingError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(bytes.len());
    for read in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match read {
            Ok(character) => text.push(character),
            Err(_) => return Err(error_after(&text, "damaged UTF-16")),
        }
    }
    match rest {
        [] => Ok(Cow::Owned(text)),
        _ => Err(error_after(
            &text,
            "UTF-16 truncated in the middle of a character",
        )),
    }
}

fn utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Result<Cow<'_, str>, EncodingError> {
    let (units, rest) = bytes.as_chunks::<4>();
    let mut text = String::with_capacity(units.len());
    for character in units {
        match char::from_u32(unit(*character)) {
            Some(character) => text.push(character),
            None => return Err(error_after(&text, "damaged UTF-32")),
        }
    }
    match rest {
        [] => Ok(Cow::Owned(text)),
        _ => Err(error_after(
            &text,
            "UTF-32 truncated in the middle of a character",
        )),
    }
}

/// Parses a duration such as `90s`, `1h30m` or `500ms`. A number without a unit is milliseconds.
#[must_use]
pub fn parse_duration_ms(value: &str) -> Option<u64> {
    let (mut rest, mut sum) = (value, 0_u64);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit());
        let (count, tail) = rest.split_at(end.unwrap_or(rest.len()));
        let count: u64 = count.parse().ok()?;
        let end = tail.find(|c: char| c.is_ascii_digit());
        let (unit, tail) = tail.split_at(end.unwrap_or(tail.len()));
        let unit = match unit {
            "" | "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            "w" => 604_800_000,
            _ => return None,
        };
        let part = count.checked_mul(unit);
        let all = part.and_then(|part| sum.checked_add(part));
        (sum, rest) = (all?, tail);
    }
    (!value.is_empty()).then_some(sum)
}

/// Replaces the passwords in a URI with `****`: the one after the user name, and the parameter `password`. Other text is returned as it is.
#[must_use]
pub fn mask_uri(text: &str) -> String {
    const MASK: &str = "****";
    let Some((scheme, rest)) = text.split_once("://") else {
        return text.to_owned();
    };
    let (login, rest) = match rest
        .rsplit_once('@')
        .and_then(|(login, rest)| Some((login.split_once(':')?.0, rest)))
    {
        Some((user, rest)) => (format!("{user}:{MASK}@"), rest),
        None => (String::new(), rest),
    };
    let Some((address, query)) = rest.split_once('?') else {
        return format!("{scheme}://{login}{rest}");
    };
    let mask = |pair: &str| {
        if pair.starts_with("password=") {
            format!("password={MASK}")
        } else {
            pair.to_owned()
        }
    };
    format!(
        "{scheme}://{login}{address}?{}",
        query.split('&').map(mask).collect::<Vec<_>>().join("&")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "pass = grün 🐇\nuser = é\n";

    fn with_bom<const N: usize>(bom: &[u8], units: impl Iterator<Item = [u8; N]>) -> Vec<u8> {
        bom.iter().copied().chain(units.flatten()).collect()
    }

    #[test]
    fn bom_selects_encoding_and_is_stripped() {
        let short = || TEXT.encode_utf16();
        let long = || TEXT.chars().map(u32::from);
        for bytes in [
            TEXT.as_bytes().to_vec(),
            [&b"\xef\xbb\xbf"[..], TEXT.as_bytes()].concat(),
            with_bom(b"\xff\xfe", short().map(u16::to_le_bytes)),
            with_bom(b"\xfe\xff", short().map(u16::to_be_bytes)),
            with_bom(b"\xff\xfe\0\0", long().map(u32::to_le_bytes)),
            with_bom(b"\0\0\xfe\xff", long().map(u32::to_be_bytes)),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn unsupported_encoding_is_reported_with_its_position() {
        let short = || "a = b".encode_utf16();
        let cases: [(&[u8], usize, usize, &str); 8] = [
            (b"a = 1\nb = gr\xfcn\n", 2, 7, "Windows-1252"),
            (b"# caf\xe9 \x80 5", 1, 6, "Windows-1252"),
            (b"# \xc4\xe3\xba\xc3\n", 1, 3, "GBK"),
            (
                &with_bom(b"", short().map(u16::to_le_bytes)),
                1,
                2,
                "little-endian",
            ),
            (
                &with_bom(b"", short().map(u16::to_be_bytes)),
                1,
                1,
                "big-endian",
            ),
            (b"\xff\xfea\0\n\0\x00\xd8b\0", 2, 1, "damaged UTF-16"),
            (b"\xff\xfea\0b", 1, 2, "truncated"),
            (
                b"\xff\xfe\0\0a\0\0\0\xff\xff\xff\xff",
                1,
                2,
                "damaged UTF-32",
            ),
        ];
        for (bytes, line, column, likely) in cases {
            let found = decode(bytes).unwrap_err();
            assert_eq!((found.line, found.column), (line, column), "{bytes:x?}");
            assert!(found.likely.contains(likely), "{found}");
        }
    }

    #[test]
    fn masking_hides_every_password_of_a_uri() {
        assert_eq!(
            mask_uri("amqps://u:p@ss/w@h:1/v?password=k&verify=x"),
            "amqps://u:****@h:1/v?password=****&verify=x"
        );
        for unchanged in ["amqp://h:1/v?heartbeat=5", "amqp://u@h", "a:b@c"] {
            assert_eq!(mask_uri(unchanged), unchanged);
        }
    }
}
