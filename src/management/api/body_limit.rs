//! Limits the number of values in a JSON request body before it is parsed.
//!
//! A parsed object takes about 600 bytes, so the size limit alone would let a body take a hundred times its size.

use leveret_base::text;

use super::error::ApiError;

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

/// Checks the body of a request that does not come from an administrator.
pub fn check_values(body: &[u8]) -> Result<(), ApiError> {
    let count = text::decode(body)
        .map_or_else(|_| count_values(body), |text| count_values(text.as_bytes()));
    if count > VALUES_MAX {
        return Err(ApiError::bad_request(
            "the request body has more than 500,000 JSON values",
        ));
    }
    Ok(())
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
