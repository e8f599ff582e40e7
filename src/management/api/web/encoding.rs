//! gzip compression for clients that accept it.
//!
//! Small bodies are sent uncompressed. A streamed list is compressed as it is sent.

use std::io::Write;

use axum::http::{HeaderMap, header};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::StreamExt;
use futures_util::stream;

use crate::api::Rows;

/// Smaller bodies are not worth compressing.
const COMPRESS_BYTES_MIN: usize = 1_024;

/// The content encoding of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Uncompressed.
    Identity,
    /// Compressed.
    Gzip,
}

impl Encoding {
    /// Selects the encoding from a request's `Accept-Encoding` header.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let accepted = headers.get(header::ACCEPT_ENCODING);
        let accepted = accepted.and_then(|value| value.to_str().ok());
        let accepts_gzip = accepted.unwrap_or_default().split(',').any(|one| {
            let mut parts = one.split(';').map(str::trim);
            let name = parts.next().unwrap_or_default();
            let rejected = parts.any(|part| matches!(part, "q=0" | "q=0.0" | "q=0.00" | "q=0.000"));
            matches!(name, "gzip" | "*") && !rejected
        });
        match accepts_gzip {
            true => Self::Gzip,
            false => Self::Identity,
        }
    }

    /// Encodes a body, and returns it with its `Content-Encoding` value.
    pub fn encode(self, body: Vec<u8>) -> (Vec<u8>, Option<&'static str>) {
        if self == Self::Identity || body.len() < COMPRESS_BYTES_MIN {
            return (body, None);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        match encoder.write_all(&body).and_then(|()| encoder.finish()) {
            Ok(compressed) => (compressed, Some("gzip")),
            // Writing to memory cannot fail. If it does, send the body uncompressed.
            Err(_) => (body, None),
        }
    }

    /// Like [`Self::encode`], for a streamed list.
    pub fn encode_rows(self, rows: Rows) -> (Rows, Option<&'static str>) {
        if self == Self::Identity {
            return (rows, None);
        }
        let encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
        let compressed = stream::unfold((rows, encoder), |(mut rows, encoder)| async move {
            let mut encoder = encoder?;
            let Some(chunk) = rows.next().await else {
                return Some((encoder.finish().ok()?, (rows, None)));
            };
            encoder.write_all(&chunk).ok()?;
            let compressed = std::mem::take(encoder.get_mut());
            Some((compressed, (rows, Some(encoder))))
        });
        let compressed = compressed.filter(|chunk| std::future::ready(!chunk.is_empty()));
        (Box::pin(compressed), Some("gzip"))
    }
}

#[cfg(test)]
mod test {
    use std::io::Read;

    use super::*;

    fn negotiate(text: &'static str) -> Encoding {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT_ENCODING, text.parse().unwrap());
        Encoding::from_headers(&headers)
    }

    #[test]
    fn gzip_is_used_only_if_accepted_and_the_body_is_large() {
        assert_eq!(negotiate("deflate, gzip;q=0.5"), Encoding::Gzip);
        assert_eq!(negotiate("gzip;q=0, identity"), Encoding::Identity);
        assert_eq!(negotiate("br"), Encoding::Identity);
        assert_eq!(
            Encoding::from_headers(&HeaderMap::new()),
            Encoding::Identity
        );
        assert_eq!(Encoding::Gzip.encode(vec![b'x'; 100]).1, None);
        let (compressed, name) = Encoding::Gzip.encode(vec![b'x'; 10_000]);
        assert_eq!(name, Some("gzip"));
        assert!(compressed.len() < 200);
    }

    #[test]
    fn streamed_list_survives_compression() {
        let parts: Vec<Vec<u8>> = (0..50).map(|at| vec![at as u8; 3_000]).collect();
        let rows: Rows = Box::pin(stream::iter(parts.clone()));
        let (compressed, _) = Encoding::Gzip.encode_rows(rows);
        let compressed: Vec<Vec<u8>> =
            futures_util::FutureExt::now_or_never(compressed.collect()).unwrap();
        let mut decompressed = Vec::new();
        let compressed = compressed.concat();
        flate2::read::GzDecoder::new(&compressed[..])
            .read_to_end(&mut decompressed)
            .unwrap();
        assert_eq!(decompressed, parts.concat());
    }
}
