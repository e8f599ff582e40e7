//! XML as the query forms answer in it: elements and text, no more.

/// Whether XML 1.0 can say all of a text.
pub fn can_say(text: &str) -> bool {
    // Most texts are seen to be good by their bytes: U+FFFE and U+FFFF begin with the last one.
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
        for c in text.chars() {
            match c {
                '&' => out.push_str("&amp;"),
                '<' => out.push_str("&lt;"),
                '>' => out.push_str("&gt;"),
                '"' => out.push_str("&quot;"),
                // As itself it would be read as a line feed.
                '\r' => out.push_str("&#13;"),
                c if fits(c) => out.push(c),
                _ => {}
            }
        }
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
