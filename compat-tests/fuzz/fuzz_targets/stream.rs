//! Checks that the stream protocol's decoder never panics, and decodes any input the same whether it arrives at once or byte by byte.
#![no_main]

use bytes::BytesMut;
use leveret_stream::{EntryReader, StreamCommand, decode_command};
use libfuzzer_sys::fuzz_target;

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
    assert_eq!(commands(data, data.len().max(1)), commands(data, 1));
    for has_filters in [false, true] {
        EntryReader::new(data.to_vec().into(), has_filters, 1 << 20).for_each(drop);
    }
});
