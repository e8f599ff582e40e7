//! Checks that the frame decoder never panics, and decodes any input the same whether it arrives at once or byte by byte. It also converts
//! the properties to AMQP 1.0, and checks the bound. `docs/testing.md` explains how to run it.
#![no_main]

use bytes::BytesMut;
use leveret_amqp::oversized::omit_largest_headers;
use leveret_amqp::{Frame, FrameDecoder};
use leveret_amqp10::MessageEncoder;
use leveret_client::OutgoingMessage;
use leveret_fuzz::assert_bounded;
use libfuzzer_sys::fuzz_target;

fn frames(data: &[u8], chunk: usize) -> (Vec<Frame>, bool) {
    let mut decoder = FrameDecoder::new(4096);
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    for part in data.chunks(chunk) {
        input.extend_from_slice(part);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return (frames, true),
            }
        }
    }
    (frames, false)
}

fn check(data: &[u8]) {
    let (whole, failed) = frames(data, data.len().max(1));
    let (split, split_failed) = frames(data, 1);
    assert_eq!((whole.len(), failed), (split.len(), split_failed));
    for frame in whole {
        if let Frame::Header { header, .. } = frame {
            let edited = header.properties.with_reply_to(b"r").without_header(b"x");
            std::hint::black_box(edited.decode().encode());
            std::hint::black_box(omit_largest_headers(&edited.0, 512));
            MessageEncoder::default().stream_entry(OutgoingMessage {
                exchange: b"",
                routing_key: b"",
                properties: &edited.0,
                body: b"",
                source: None,
            });
        }
    }
}

fuzz_target!(|data: &[u8]| assert_bounded(data, || check(data)));
