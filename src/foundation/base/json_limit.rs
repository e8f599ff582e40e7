//! Limits the number of values in a JSON text before it is parsed.
//!
//! A parsed object takes about 600 bytes, so a size limit alone would let a text take a hundred times its size.

const VALUES_MAX: usize = 500_000;
/// The number of values that an object counts.
const OBJECT_VALUES: usize = 5;

/// Counts the values of a JSON text, which need not be valid.
fn count_values(json: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut count) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match (byte, is_in_string) {
            (b'"', _) => is_in_string = !is_in_string,
            (b'\\', true) => _ = bytes.next(),
            (b'{', false) => count += OBJECT_VALUES,
            (b'[' | b',', false) => count += 1,
            _ => {}
        }
    }
    count
}

/// Returns whether a JSON text has more than 500,000 values, and so must not be parsed.
#[must_use]
pub fn has_too_many_values(json: &[u8]) -> bool {
    json.len() > VALUES_MAX / OBJECT_VALUES && count_values(json) > VALUES_MAX
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_structure_outside_strings_counts() {
        assert_eq!(
            count_values(br#"{"a": "{[,\"{", "b\\": [1, 2]}"#),
            OBJECT_VALUES + 3
        );
    }
}
