//! Checks that the STOMP parser never panics, and parses any input the same whether it arrives at once or byte by byte.
#![no_main]

use bytes::BytesMut;
use leveret_stomp::{StompFrame, StompParser};
use libfuzzer_sys::fuzz_target;

fn frames(data: &[u8], chunk: usize) -> (Vec<StompFrame>, bool) {
    let (mut parser, mut input, mut frames) = (StompParser::default(), BytesMut::new(), Vec::new());
    for part in data.chunks(chunk) {
        input.extend_from_slice(part);
        loop {
            match parser.parse(&mut input, 1 << 20) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return (frames, true),
            }
        }
    }
    (frames, false)
}

fuzz_target!(|data: &[u8]| assert_eq!(frames(data, data.len().max(1)), frames(data, 1)));
