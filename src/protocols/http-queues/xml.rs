//! A minimal XML writer for the query protocols: elements and text only.

/// Whether every character of `text` is allowed in XML 1.0.
pub fn is_valid_text(text: &str) -> bool {
    // Fast path: a single line of ASCII, as most JSON is.
    if text
        .bytes()
        .fold(u8::MAX, |least, byte| least.min(byte ^ 0x80))
        >= b' ' ^ 0x80
    {
        return true;
    }
    // Most other text can be validated bytewise, because U+FFFE and U+FFFF start with 0xEF. The check has no branches, so that it is
    // vectorised.
    let plain = |byte: u8| {
        (byte >= b' ') & (byte != 0xef) | (byte == b'\n') | (byte == b'\r') | (byte == b'\t')
    };
    if text.bytes().fold(true, |all, byte| all & plain(byte)) {
        return true;
    }
    text.chars().all(is_valid_char)
}

fn is_valid_char(c: char) -> bool {
    !matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

/// Writes an element with escaped text. Characters that XML does not allow are dropped.
pub fn text(out: &mut String, name: &str, text: &str) {
    element(out, name, |out| {
        let mut rest = text;
        let special = |byte| matches!(byte, ..b' ' | b'&' | b'<' | b'>' | b'"' | 0xef);
        while let Some(at) = rest.bytes().position(special) {
            out.push_str(&rest[..at]);
            let mut chars = rest[at..].chars();
            match chars.next() {
                Some('&') => out.push_str("&amp;"),
                Some('<') => out.push_str("&lt;"),
                Some('>') => out.push_str("&gt;"),
                Some('"') => out.push_str("&quot;"),
                // A literal carriage return would be parsed as a line feed.
                Some('\r') => out.push_str("&#13;"),
                other => out.extend(other.filter(|c| is_valid_char(*c))),
            }
            rest = chars.as_str();
        }
        out.push_str(rest);
    });
}

/// Writes an element whose content is written by `inside`.
pub fn element(out: &mut String, name: &str, inside: impl FnOnce(&mut String)) {
    out.extend(["<", name, ">"]);
    inside(out);
    out.extend(["</", name, ">"]);
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_character_is_validated_and_written_as_xml_requires() {
        for c in ('\0'..='\u{10100}').filter(|c| !"&<>\"\r".contains(*c)) {
            let (input, mut out) = (format!("a{c}b"), String::new());
            assert_eq!(is_valid_text(&input), is_valid_char(c), "{c:?}");
            text(&mut out, "A", &input);
            assert_eq!(
                &out[3..out.len() - 4],
                if is_valid_char(c) { &input } else { "ab" }
            );
        }
    }

    #[test]
    fn text_is_escaped_and_invalid_characters_are_dropped() {
        let mut out = String::new();
        text(&mut out, "A", "a<b> & \"ü\"\r\n\u{1}");
        assert_eq!(out, "<A>a&lt;b&gt; &amp; &quot;ü&quot;&#13;\n</A>");
        assert!(is_valid_text("\t\n\r \u{d7ff}\u{e000}\u{fffd}\u{10000}"));
        for invalid in ["\0", "\u{b}", "\u{1f}", "\u{ffff}"] {
            assert!(!is_valid_text(invalid), "{invalid:?}");
        }
    }
}
