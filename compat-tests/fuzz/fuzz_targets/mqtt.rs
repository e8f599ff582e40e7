//! Checks that the MQTT decoder never panics, and decodes any input the same whether it arrives at once or byte by byte.
//!
//! The input also goes to a connected session, which resolves topic aliases and converts properties. Both stay within the bound.
#![no_main]

use std::sync::Arc;

use bytes::BytesMut;
use leveret_fuzz::{assert_bounded, assert_same_in_parts, serve};
use leveret_mqtt::{ClientPacket, MqttPeer, MqttSession, MqttVersion, decode_packet};
use leveret_transport::ProtocolSession;
use libfuzzer_sys::fuzz_target;

type Task = <MqttSession as ProtocolSession>::Task;
type TaskResult = <MqttSession as ProtocolSession>::TaskResult;

const CONNECT_V5: &[u8] = b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01c";

fn run_task(task: Task) -> TaskResult {
    match task {
        Task::SaveFlows(_, count) => TaskResult::Saved(Ok(count)),
        Task::ReadRetained(..) => TaskResult::Pages(vec![Default::default()]),
        Task::Bind(changes) => TaskResult::Bound(vec![Ok(()); changes.len()]),
        Task::Retain(messages) => TaskResult::Retained(Ok(leveret_mqtt::RetainOutcome {
            count: messages.len(),
            is_within_limits: true,
            refusal: None,
        })),
        _ => TaskResult::Step(Ok(None)),
    }
}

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
        assert_same_in_parts(data, |chunk| packets(data, chunk, version));
    }
    let mut session = MqttSession::new(Arc::default(), MqttPeer::default());
    serve(&mut session, CONNECT_V5, run_task);
    assert!(session.io().closed.is_none() && session.io().needs_input);
    assert_bounded(data, || serve(&mut session, data, run_task));
});
