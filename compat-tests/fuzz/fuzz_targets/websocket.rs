//! Checks that the WebSocket decoder never panics, and decodes any input the same whether it arrives at once or byte by byte.
#![no_main]

use bytes::BytesMut;
use leveret_fuzz::assert_same_in_parts;
use leveret_transport::WebSocketDecoder;
use libfuzzer_sys::fuzz_target;

/// Returns the payload, the decoder's answers, and whether it ended the connection.
fn decoded(data: &[u8], chunk: usize) -> (BytesMut, BytesMut, bool) {
    let (mut decoder, mut stream, mut output) = (
        WebSocketDecoder::default(),
        BytesMut::new(),
        BytesMut::new(),
    );
    let is_closed = data.chunks(chunk).any(|part| {
        decoder.received.extend_from_slice(part);
        decoder.decode(&mut stream, &mut output).is_err()
    });
    (stream, output, is_closed)
}

fuzz_target!(|data: &[u8]| assert_same_in_parts(data, |chunk| decoded(data, chunk)));
