//! Checks that decoding stored data never panics and stays within the bound: log entries, broker set snapshots and topology snapshots.
//!
//! Checksums that would reject most inputs are corrected first, so that the fuzzer reaches the decoders. `docs/testing.md` explains how to
//! run it.
#![no_main]

use leveret_fuzz::assert_bounded_with;
use leveret_queue::batch::{Batch, BatchError, BatchItem, extract, extract_by_reading, message};
use leveret_queue::set::{MemoryPages, SetMachine};
use leveret_topology::Topology;
use libfuzzer_sys::fuzz_target;

/// Magic and version of a set's snapshot.
const HEAD: usize = 5;
/// The memory for compiling a topology's regular expressions. The library limits each automaton to 10 MiB, however short its pattern is.
const PATTERN_BYTES: u64 = 128 << 20;

fn entry(payload: &[u8]) -> Result<(), BatchError> {
    let mut batch = Batch::new(payload)?;
    while let Some((_, mut items)) = batch.next_chunk()? {
        while let Some(item) = items.next_item()? {
            if let BatchItem::Publish(publish) = item {
                std::hint::black_box(publish.queues().count());
            }
        }
    }
    Ok(())
}

fn set(content: &[u8]) {
    let fresh = SetMachine::new(Box::new(MemoryPages::default())).snapshot();
    let mut bytes = fresh[..HEAD].to_vec();
    bytes.extend_from_slice(content);
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    if let Ok(machine) = SetMachine::restore(&bytes, Box::new(MemoryPages::default())) {
        std::hint::black_box(machine.snapshot());
    }
}

fn check(data: &[u8]) {
    let Some((which, content)) = data.split_first() else {
        return;
    };
    match which % 3 {
        0 => {
            std::hint::black_box(entry(content).is_ok());
            let payload = bytes::Bytes::copy_from_slice(content);
            std::hint::black_box(message(&payload, 0).is_ok());
            let (slots, read) = ([0..1, 3..5], |part| {
                payload.get(part).map(|part| payload.slice_ref(part))
            });
            std::hint::black_box(extract(std::slice::from_ref(&payload), &slots));
            std::hint::black_box(extract_by_reading(payload.len(), &slots, &read));
        }
        1 => set(content),
        _ => {
            let mut topology = Topology::new();
            if topology.restore(content).is_ok() {
                let again = topology.snapshot();
                topology
                    .restore(&again)
                    .expect("what was written is well-formed");
            }
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let is_topology = data.first().is_some_and(|which| which % 3 == 2);
    let extra_bytes = if is_topology { PATTERN_BYTES } else { 0 };
    assert_bounded_with(data, extra_bytes, || check(data));
});
