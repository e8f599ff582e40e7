//! Checks that the STOMP parser never panics, and parses any input the same whether it arrives at once or byte by byte.
//!
//! The input also goes to a connected session. Both stay within the bound.
#![no_main]

use std::sync::Arc;

use bytes::BytesMut;
use leveret_fuzz::{assert_bounded, assert_same_in_parts, serve};
use leveret_stomp::{StompFrame, StompParser, StompPeer, StompSession};
use leveret_transport::ProtocolSession;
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

fuzz_target!(|data: &[u8]| {
    assert_same_in_parts(data, |chunk| frames(data, chunk));
    let mut session = StompSession::new(Arc::default(), StompPeer::default());
    serve(&mut session, b"CONNECT\naccept-version:1.2\n\n\0", |task| {
        task
    });
    assert!(session.io().closed.is_none());
    assert_bounded(data, || serve(&mut session, data, |task| task));
});
