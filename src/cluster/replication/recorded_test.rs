//! Checks the encodings of commands and of the messages between nodes against recorded bytes, so that none changes by accident.
//!
//! Each line of a file in `compat-tests/fixtures/encodings` has an encoding in hexadecimal, and the `Debug` form of its value. Add a line
//! for each new variant or field. The bytes of a released line must never change.

use std::fmt::Debug;

use bytes::Bytes;

use crate::peer::control::{PeerRequest, PeerResponse};
use crate::peer::{PipeEvents, WatchHeader, WatchRequest};
use leveret_base::coding::{Reader, Stored};
use leveret_base::{NodeId, PipeId, Timestamp};
use leveret_queue::batch::{Batch, BatchBuilder, BatchItem};
use leveret_queue::set::Command;
use leveret_topology::TopologyCommand;

const FIXTURES_DIR: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../compat-tests/fixtures/encodings"
);
/// The size of the headers of an entry and of its first chunk.
const HEADERS_SIZE: usize = 64;

fn check<T: Debug>(name: &str, decode: fn(&[u8]) -> Option<T>, encode: fn(&T) -> Vec<u8>) {
    let text = std::fs::read_to_string(format!("{FIXTURES_DIR}/{name}.txt")).unwrap();
    assert!(!text.is_empty());
    for line in text.lines() {
        let (hex, expected) = line.split_once(' ').unwrap();
        let byte_at = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte_at).collect();
        let value = decode(&bytes).unwrap_or_else(|| panic!("{name}: cannot decode {line}"));
        assert_eq!(format!("{value:?}"), expected, "{name}");
        assert_eq!(encode(&value), bytes, "{name}: {line}");
    }
}

fn entry_with(command: &Command) -> Vec<u8> {
    let mut builder = BatchBuilder::default();
    builder.command(command);
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    builder.seal(pipe, 1, Timestamp(0)).to_vec()
}

fn decode_command(bytes: &[u8]) -> Option<Command> {
    let mut entry = [&entry_with(&Command::Tick)[..HEADERS_SIZE], bytes].concat();
    // These are the offset of the entry's directory, and the size of the chunk's commands.
    for (at, value) in [(20, entry.len()), (60, bytes.len())] {
        entry[at..at + 4].copy_from_slice(&(value as u32).to_le_bytes());
    }
    let entry = Bytes::from(entry);
    let mut batch = Batch::new(&entry).ok()?;
    let (_, mut items) = batch.next_chunk().ok()??;
    match items.next_item().ok()?? {
        BatchItem::Command(command) => Some(command),
        _ => None,
    }
}

#[test]
fn the_commands_of_a_broker_set_keep_their_bytes() {
    check("set-commands", decode_command, |command| {
        entry_with(command).split_off(HEADERS_SIZE)
    });
}

#[test]
fn the_commands_of_the_topology_keep_their_bytes() {
    let decode = |bytes: &[u8]| TopologyCommand::decode(&mut Reader::new(bytes)).ok();
    check("topology-commands", decode, |command| {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes
    });
}

#[test]
fn control_requests_keep_their_bytes() {
    let decode = |bytes: &[u8]| PeerRequest::decode(bytes).ok();
    check("requests", decode, |request| request.encode().to_vec());
}

#[test]
fn control_responses_keep_their_bytes() {
    let decode = |bytes: &[u8]| PeerResponse::decode(bytes).ok();
    check("responses", decode, |response| response.encode().to_vec());
}

#[test]
fn the_messages_of_a_watch_keep_their_bytes() {
    let decode = |bytes: &[u8]| WatchRequest::from_bytes(bytes).ok();
    check("watch-requests", decode, Stored::to_bytes);
    let decode = |bytes: &[u8]| WatchHeader::from_bytes(bytes).ok();
    check("watch-headers", decode, Stored::to_bytes);
    let decode = |bytes: &[u8]| PipeEvents::decode(&Bytes::copy_from_slice(bytes)).ok();
    check("watch-events", decode, |events| {
        events.clone().encode().concat()
    });
}
