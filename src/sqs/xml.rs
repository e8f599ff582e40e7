//! XML as the query forms answer in it: elements and text, no more.

/// Whether XML 1.0 can say all of a text.
pub fn can_say(text: &str) -> bool {
    // One line of ASCII, as most JSON is.
    if text
        .bytes()
        .fold(u8::MAX, |least, byte| least.min(byte ^ 0x80))
        >= b' ' ^ 0x80
    {
        return true;
    }
    // Most others are seen to be good by their bytes: U+FFFE and U+FFFF begin with the last one.
    // Without a branch, so that many bytes are looked at in one step.
    let plain = |byte: u8| {
        (byte >= b' ') & (byte != 0xef) | (byte == b'\n') | (byte == b'\r') | (byte == b'\t')
    };
    if text.bytes().fold(true, |all, byte| all & plain(byte)) {
        return true;
    }
    text.chars().all(fits)
}

fn fits(c: char) -> bool {
    !matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

/// An element with a text. What XML cannot say is left out.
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
                // As itself it would be read as a line feed.
                Some('\r') => out.push_str("&#13;"),
                other => out.extend(other.filter(|c| fits(*c))),
            }
            rest = chars.as_str();
        }
        out.push_str(rest);
    });
}

/// An element with what `inside` writes.
pub fn element(out: &mut String, name: &str, inside: impl FnOnce(&mut String)) {
    out.push('<');
    out.push_str(name);
    out.push('>');
    inside(out);
    out.push_str("</");
    out.push_str(name);
    out.push('>');
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_character_is_judged_and_written_as_xml_has_it() {
        for c in ('\0'..='\u{10100}').filter(|c| !"&<>\"\r".contains(*c)) {
            let (given, mut out) = (format!("a{c}b"), String::new());
            assert_eq!(can_say(&given), fits(c), "{c:?}");
            text(&mut out, "A", &given);
            assert_eq!(&out[3..out.len() - 4], if fits(c) { &given } else { "ab" });
        }
    }

    #[test]
    fn text_is_escaped_and_only_what_xml_knows_is_said() {
        let mut out = String::new();
        text(&mut out, "A", "a<b> & \"ü\"\r\n\u{1}");
        assert_eq!(out, "<A>a&lt;b&gt; &amp; &quot;ü&quot;&#13;\n</A>");
        assert!(can_say("\t\n\r \u{d7ff}\u{e000}\u{fffd}\u{10000}"));
        for wrong in ["\0", "\u{b}", "\u{1f}", "\u{ffff}"] {
            assert!(!can_say(wrong), "{wrong:?}");
        }
    }
}
