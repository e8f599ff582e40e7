//! Checks that the AMQP 1.0 decoders never panic and stay within the bound, that a value survives encoding, and that an accepted message is
//! stored without loss.
//!
//! The input is used as a value, as the frames of an open session, and as an SQL filter that a message follows.
#![no_main]

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use leveret_amqp10::{
    Amqp10Connection, Amqp10Peer, MessageConverter, MessageEncoder, SqlFilter, ValueDecoder,
};
use leveret_client::{Frontend, OutgoingMessage};
use leveret_fuzz::{assert_bounded, serve};
use leveret_transport::ProtocolSession;
use libfuzzer_sys::fuzz_target;

type Lookup = <Amqp10Connection as ProtocolSession>::TaskResult;

/// The protocol headers, `sasl-init`, `open`, `begin`, and the `attach` of an anonymous sender with handle 0.
const HANDSHAKE: [&[u8]; 6] = [
    b"AMQP\x03\x01\0\0",
    b"\0\0\0\x1b\x02\x01\0\0\0\x53\x41\xc0\x0e\x02\xa3\x05PLAIN\xa0\x04\0u\0p",
    b"AMQP\0\x01\0\0",
    b"\0\0\0\x0c\x02\0\0\0\0\x53\x10\x45",
    b"\0\0\0\x14\x02\0\0\0\0\x53\x11\xc0\x07\x04\x40\x43\x52\x64\x52\x64",
    b"\0\0\0\x13\x02\0\0\0\0\x53\x12\xc0\x06\x03\xa1\x01a\x43\x42",
];

fn value(data: &[u8]) {
    if let Ok(value) = ValueDecoder::new(data).value() {
        let (mut first, mut second) = (BytesMut::new(), BytesMut::new());
        value.encode(&mut first);
        if let Ok(again) = ValueDecoder::new(&first).value() {
            again.encode(&mut second);
            assert_eq!(first, second);
        }
    }
}

fn frames(data: &[u8]) {
    let peer = Amqp10Peer {
        mechanisms: vec!["PLAIN".to_owned()],
        message_bytes_max: 1 << 20,
        ..Amqp10Peer::default()
    };
    let mut connection = Amqp10Connection::new(Arc::default(), peer);
    serve(&mut connection, &HANDSHAKE.concat(), |_| {
        Lookup::Target(Ok(()))
    });
    assert_eq!(connection.publisher_count(), Some(1));
    serve(&mut connection, data, |_| Lookup::Target(Ok(())));
}

fn outgoing<'a>(properties: &'a [u8], body: &'a [u8]) -> OutgoingMessage<'a> {
    OutgoingMessage {
        exchange: b"",
        routing_key: b"",
        properties,
        body,
        source: None,
    }
}

fn filtered_message(data: &[u8]) {
    // A message begins with a NUL.
    let (sql, message) = data.split_at(data.iter().take_while(|byte| **byte != 0).count());
    let (message, mut encoder) = (Bytes::copy_from_slice(message), MessageEncoder::default());
    let stored = MessageConverter::default().convert_stream_entry(&message, None);
    let entry = encoder.stream_entry(outgoing(&stored.properties.0, &stored.body));
    assert_eq!(entry.concat(), message);
    if let Some(filter) = std::str::from_utf8(sql).ok().and_then(SqlFilter::parse) {
        std::hint::black_box(filter.selects(&stored.properties.0));
    }
    if let Ok(stored) = MessageConverter::default().convert(&message) {
        std::hint::black_box(stored.properties.decode());
        encoder.stream_entry(outgoing(&stored.properties.0, &stored.body));
    }
}

fuzz_target!(|data: &[u8]| {
    for check in [value, frames, filtered_message] {
        assert_bounded(data, || check(data));
    }
});
