//! Percent-decoding of URLs and forms.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Percent-decodes `text`; `plus_as_space` also turns `+` into a space. Returns `None` if the text is malformed or not UTF-8.
#[must_use]
pub fn decode(text: &str, plus_as_space: bool) -> Option<String> {
    let hex = |rest: &str| {
        let digits = rest.as_bytes().get(..2);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let text = match plus_as_space {
        true => Cow::from(text.replace('+', " ")),
        false => Cow::from(text),
    };
    let decoded = percent_decode_str(&text).decode_utf8().ok()?;
    text.split('%')
        .skip(1)
        .all(hex)
        .then(|| decoded.into_owned())
}
