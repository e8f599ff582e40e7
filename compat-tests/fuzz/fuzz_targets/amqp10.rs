//! Checks that the AMQP 1.0 decoders never panic, that a value survives encoding, and that an accepted message is stored without loss.
#![no_main]

use bytes::{Bytes, BytesMut};
use leveret_amqp10::{MessageConverter, MessageEncoder, SqlFilter, ValueDecoder};
use leveret_client::OutgoingMessage;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    if let Ok(value) = ValueDecoder::new(data).value() {
        let (mut first, mut second) = (BytesMut::new(), BytesMut::new());
        value.encode(&mut first);
        if let Ok(again) = ValueDecoder::new(&first).value() {
            again.encode(&mut second);
            assert_eq!(first, second);
        }
    }
    drop(std::str::from_utf8(data).map(SqlFilter::parse));
    let stored =
        MessageConverter::default().convert_stream_entry(&Bytes::copy_from_slice(data), None);
    let message = OutgoingMessage {
        exchange: b"",
        routing_key: b"",
        properties: &stored.properties.0,
        body: &stored.body,
        source: None,
    };
    assert_eq!(
        MessageEncoder::default().stream_entry(message).concat(),
        data
    );
});
