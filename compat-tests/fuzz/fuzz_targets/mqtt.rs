//! Checks that the MQTT decoder never panics, and decodes any input the same whether it arrives at once or byte by byte.
#![no_main]

use bytes::BytesMut;
use leveret_mqtt::{ClientPacket, MqttVersion, decode_packet};
use libfuzzer_sys::fuzz_target;

fn packets(data: &[u8], chunk: usize, version: Option<MqttVersion>) -> (Vec<ClientPacket>, bool) {
    let (mut input, mut packets) = (BytesMut::new(), Vec::new());
    for part in data.chunks(chunk) {
        input.extend_from_slice(part);
        loop {
            match decode_packet(&mut input, version, 4096) {
                Ok(Some(packet)) => packets.push(packet),
                Ok(None) => break,
                Err(_) => return (packets, true),
            }
        }
    }
    (packets, false)
}

fuzz_target!(|data: &[u8]| {
    for version in [None, Some(MqttVersion::V311), Some(MqttVersion::V5)] {
        assert_eq!(
            packets(data, data.len().max(1), version),
            packets(data, 1, version)
        );
    }
});
