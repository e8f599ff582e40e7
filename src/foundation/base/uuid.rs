//! Request and message IDs, formatted as version 4 UUIDs.

use uuid::Builder;

/// Returns a random UUID.
#[must_use]
pub fn uuid() -> String {
    format_uuid(rand::random(), &mut [0; 36]).to_owned()
}

/// Returns a UUID derived deterministically from the first 16 bytes (or fewer) of `bytes`.
#[must_use]
pub fn uuid_from_bytes(bytes: &[u8]) -> String {
    let first = bytes.iter().take(16);
    let first = first.fold(0, |all, byte| all << 8 | u128::from(*byte));
    format_uuid(first.to_be_bytes(), &mut [0; 36]).to_owned()
}

/// Like [`uuid_from_bytes`], but writes into `buffer` instead of allocating.
pub fn format_uuid(bytes: [u8; 16], buffer: &mut [u8; 36]) -> &str {
    let uuid = Builder::from_random_bytes(bytes).into_uuid();
    uuid.hyphenated().encode_lower(buffer)
}

#[cfg(test)]
mod test {
    #[test]
    fn an_id_is_a_uuid_of_version_4() {
        let id = super::uuid();
        let parts: Vec<&str> = id.split('-').collect();
        assert_eq!(
            parts.iter().map(|part| part.len()).collect::<Vec<_>>(),
            [8, 4, 4, 4, 12]
        );
        assert!(
            parts[2].starts_with('4') && "89ab".contains(&parts[3][..1]),
            "{id}"
        );
    }
}
