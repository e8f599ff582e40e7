//! Makes properties fit into one frame.
//!
//! AMQP 0-9-1 cannot split a content header, and a client may close its connection at a frame that exceeds `frame_max`. Message attributes
//! of SQS and SNS can be larger than that. Such a message would then stop every consumer that receives it.

use bytes::Bytes;

use super::{
    AMQPValue, FieldArray, FieldTable, LongString, Properties, RawProperties, ShortString,
};

/// The header that lists the names of the omitted headers.
pub const OMITTED_HEADERS: &str = "x-omitted-headers";
/// The bytes of a content header frame besides its properties: the frame's 8, and the class, weight and body size.
const FRAME_OVERHEAD: usize = 8 + 12;
/// The maximum number of names in [`OMITTED_HEADERS`]. That many fit into the smallest frame, beside all other properties.
const NAMES_MAX: usize = 4;

/// Returns whether encoded properties fit into a frame. A `frame_max` of 0 means no limit.
#[inline]
#[must_use]
pub fn fits_frame(properties: &[u8], frame_max: u32) -> bool {
    frame_max == 0 || properties.len() + FRAME_OVERHEAD <= frame_max as usize
}

fn encoded_size(name: &ShortString, value: &AMQPValue) -> usize {
    let size = |headers| {
        Properties {
            headers: Some(headers),
            ..Properties::default()
        }
        .encode()
        .0
        .len()
    };
    let mut one = FieldTable::default();
    one.insert(name.clone(), value.clone());
    size(one) - size(FieldTable::default())
}

/// Returns the properties without their largest headers, so that they fit into a frame.
#[cold]
#[must_use]
pub fn omit_largest_headers(properties: &[u8], frame_max: u32) -> Bytes {
    let mut decoded = RawProperties(Bytes::copy_from_slice(properties)).decode();
    let mut headers = decoded.headers.take().unwrap_or_default().inner().clone();
    let mut by_size: Vec<_> = headers
        .iter()
        .map(|(name, value)| (encoded_size(name, value), name.clone()))
        .collect();
    by_size.sort_unstable_by_key(|(size, _)| *size);
    // The list's name, type and length, and later each entry's type and length.
    let mut size = properties.len() + FRAME_OVERHEAD + OMITTED_HEADERS.len() + 6;
    let mut names = Vec::new();
    while size > frame_max as usize
        && let Some((bytes, name)) = by_size.pop()
    {
        headers.remove(&name);
        size = size.saturating_sub(bytes);
        if names.len() < NAMES_MAX {
            size += name.as_str().len() + 5;
            names.push(AMQPValue::LongString(LongString::from(name.as_str())));
        }
    }
    headers.insert(
        OMITTED_HEADERS.into(),
        AMQPValue::FieldArray(FieldArray::from(names)),
    );
    decoded.headers = Some(headers.into());
    decoded.encode().0
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_as_many_headers_as_necessary_are_omitted_largest_first() {
        let text = |bytes: usize| AMQPValue::LongString("v".repeat(bytes).into());
        let mut headers = FieldTable::default();
        for (name, bytes) in [("small", 10), ("medium", 5_000), ("large", 200_000)] {
            headers.insert(name.into(), text(bytes));
        }
        let properties = Properties {
            headers: Some(headers),
            priority: Some(3),
            ..Properties::default()
        }
        .encode();
        for (frame_max, omitted) in [(131_072, &["large"][..]), (4096, &["large", "medium"])] {
            let fitted = RawProperties(omit_largest_headers(&properties.0, frame_max));
            assert!(fits_frame(&fitted.0, frame_max));
            let names = omitted
                .iter()
                .map(|name| AMQPValue::LongString((*name).into()));
            let names = AMQPValue::FieldArray(names.collect::<Vec<_>>().into());
            assert_eq!(fitted.header(OMITTED_HEADERS.as_bytes()), Some(names));
            assert_eq!(fitted.header(b"medium").is_some(), omitted.len() == 1);
            assert_eq!(
                (fitted.header(b"small"), fitted.priority()),
                (Some(text(10)), Some(3))
            );
        }
    }
}
