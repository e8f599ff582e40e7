//! Ids of requests and messages, in the form of a UUID of version 4.

use uuid::Builder;

/// An id for a request, and for a message: a random UUID.
#[must_use]
pub fn uuid() -> String {
    uuid_in(rand::random(), &mut [0; 36]).to_owned()
}

/// The same id for the same bytes: their first sixteen, or fewer.
#[must_use]
pub fn uuid_of(bytes: &[u8]) -> String {
    let first = bytes.iter().take(16);
    let first = first.fold(0, |all, byte| all << 8 | u128::from(*byte));
    uuid_in(first.to_be_bytes(), &mut [0; 36]).to_owned()
}

/// As [`uuid_of`], without memory of its own.
pub fn uuid_in(bytes: [u8; 16], room: &mut [u8; 36]) -> &str {
    let uuid = Builder::from_random_bytes(bytes).into_uuid();
    uuid.hyphenated().encode_lower(room)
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
