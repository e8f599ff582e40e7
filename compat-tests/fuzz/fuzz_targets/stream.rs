//! Checks that the stream protocol's decoder never panics, and decodes any input the same whether it arrives at once or byte by byte.
//!
//! The input also goes to an open session that finds no stream, and so must expand nothing. The entries of its Publish frames are then
//! expanded, within a bound that follows from the length that each batch announces.
#![no_main]

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use leveret_fuzz::{assert_bounded, assert_bounded_with, assert_same_in_parts, serve};
use leveret_stream::{
    EntryReader, EntryStep, StreamCommand, StreamPeer, StreamSession, decode_command,
};
use leveret_transport::ProtocolSession;
use libfuzzer_sys::fuzz_target;

type TaskResult = <StreamSession as ProtocolSession>::TaskResult;

/// SaslAuthenticate, Tune and Open.
const HANDSHAKE: [&[u8]; 3] = [
    b"\0\0\0\x17\0\x13\0\x01\0\0\0\x01\0\x05PLAIN\0\0\0\x04\0u\0p",
    b"\0\0\0\x0c\0\x14\0\x01\0\x10\0\0\0\0\0\0",
    b"\0\0\0\x0b\0\x15\0\x01\0\0\0\x02\0\x01/",
];
const NO_STREAM: u16 = 2;
/// The memory that a batch may take for each byte that it announces. The output and zstd's window are both copied when they double.
const BYTES_PER_ANNOUNCED_BYTE: u64 = 8;
/// The memory that any batch may take. LZ4's buffers are the largest.
const BATCH_BYTES_BASE: u64 = 20 << 20;
/// The expansion of an input stops after this much work, to keep the fuzzer fast.
const WORK_BYTES_MAX: usize = 32 << 20;

fn session(data: &[u8]) {
    let peer = StreamPeer {
        mechanisms: vec!["PLAIN".to_owned()],
        message_bytes_max: usize::MAX,
        ..StreamPeer::default()
    };
    let mut session = StreamSession::new(Arc::default(), peer);
    serve(&mut session, &HANDSHAKE.concat(), |_| {
        TaskResult::Failed(NO_STREAM)
    });
    assert!(session.io().closed.is_none());
    assert_bounded(data, || {
        serve(&mut session, data, |_| TaskResult::Failed(NO_STREAM))
    });
}

/// Expands the first entry, which is where the announced length is easy to find, and skips the others.
fn expand(entries: &Bytes, has_filters: bool, work_bytes: &mut usize) {
    let filter_bytes = match entries.get(8..10) {
        Some(&[high, low]) if has_filters => 2 + i16::from_be_bytes([high, low]).max(0) as usize,
        _ => 0,
    };
    let announced = entries
        .get(11 + filter_bytes..)
        .and_then(<[u8]>::first_chunk);
    let announced = announced.map_or(0, |bytes| u32::from_be_bytes(*bytes).min(64 << 20));
    let extra_bytes = BATCH_BYTES_BASE + BYTES_PER_ANNOUNCED_BYTE * u64::from(announced);
    assert_bounded_with(entries, extra_bytes, || {
        let mut reader = EntryReader::new(entries.clone(), has_filters, usize::MAX);
        while *work_bytes < WORK_BYTES_MAX
            && let Some(EntryStep::Expanding(bytes)) = reader.step()
        {
            *work_bytes += bytes;
        }
        while reader.skip_entry().is_some() {}
        assert!(reader.is_empty());
    });
}

fn commands(data: &[u8], chunk: usize) -> (Vec<StreamCommand>, bool) {
    let (mut input, mut commands) = (BytesMut::new(), Vec::new());
    for part in data.chunks(chunk) {
        input.extend_from_slice(part);
        loop {
            match decode_command(&mut input, 1 << 20) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                Err(_) => return (commands, true),
            }
        }
    }
    (commands, false)
}

fuzz_target!(|data: &[u8]| {
    assert_same_in_parts(data, |chunk| commands(data, chunk));
    session(data);
    let mut work_bytes = 0;
    for command in commands(data, data.len().max(1)).0 {
        if let StreamCommand::Publish {
            has_filters,
            entries,
            ..
        } = command
        {
            expand(&entries, has_filters, &mut work_bytes);
        }
    }
});
