//! Merges the batches of several pipes into one entry, which then has one chunk for each of them.

use bytes::BufMut;

use super::reader::Batch;
use super::{HEADER_SIZE, MAGIC_BATCH, VERSION};

const DEFERRABLE_AT: usize = 2;

/// Tells the leader that a closed batch may wait for an entry that is written anyway.
pub fn mark_deferrable(payload: &mut [u8]) {
    payload[DEFERRABLE_AT] = 1;
}

/// See [`mark_deferrable`].
#[must_use]
pub fn is_deferrable(payload: &[u8]) -> bool {
    payload.get(DEFERRABLE_AT) == Some(&1)
}

/// The parts of a sealed batch that a merge copies.
struct BatchParts<'a> {
    epoch: u64,
    chunk_count: u32,
    chunks: &'a [u8],
    directory: &'a [[u8; 4]],
}

fn batch_parts(payload: &[u8]) -> Option<BatchParts<'_>> {
    let batch = Batch::new(payload).ok()?;
    let (directory, rest) = payload[batch.directory..].as_chunks();
    rest.is_empty().then_some(BatchParts {
        epoch: batch.epoch,
        chunk_count: batch.chunks,
        chunks: &payload[HEADER_SIZE..batch.directory],
        directory,
    })
}

/// Merges as many batches from the start of `payloads` as fit in `bytes_max`. An entry has one epoch, so they must all have the same.
///
/// Returns the entry, which has no timestamp, and the number of batches in it. Returns `None` if fewer than two can be merged.
pub fn merge<'a>(
    payloads: impl IntoIterator<Item = &'a [u8]>,
    bytes_max: u32,
) -> Option<(Vec<u8>, usize)> {
    let (mut batches, mut size) = (Vec::<BatchParts<'_>>::new(), HEADER_SIZE);
    for batch in payloads.into_iter().map_while(batch_parts) {
        let added = batch.chunks.len() + 4 * batch.directory.len();
        let other_epoch = batches
            .first()
            .is_some_and(|first| first.epoch != batch.epoch);
        if other_epoch || size + added > bytes_max as usize {
            break;
        }
        size += added;
        batches.push(batch);
    }
    let [first, _, ..] = batches.as_slice() else {
        return None;
    };
    let slots: usize = batches.iter().map(|batch| batch.directory.len()).sum();
    let mut chunk_counts = batches.iter().map(|batch| batch.chunk_count);
    let mut entry = Vec::with_capacity(size);
    entry.put_u8(MAGIC_BATCH);
    entry.put_u8(VERSION);
    entry.put_u16_le(0);
    entry.put_u32_le(chunk_counts.try_fold(0, u32::checked_add)?);
    entry.put_u64_le(0);
    entry.put_u32_le(slots as u32);
    entry.put_u32_le((size - 4 * slots) as u32);
    entry.put_u64_le(first.epoch);
    for batch in &batches {
        entry.put_slice(batch.chunks);
    }
    let mut shift = 0;
    for batch in &batches {
        for offset in batch.directory {
            entry.put_u32_le(u32::from_le_bytes(*offset).checked_add(shift)?);
        }
        shift += batch.chunks.len() as u32;
    }
    Some((entry, batches.len()))
}

#[cfg(test)]
mod test {
    use bytes::Bytes;

    use super::super::{
        BatchBuilder, BatchItem, MessageFlags, MessageParts, PublishOptions, extract, message,
        set_epoch,
    };
    use super::*;
    use crate::set::Command;
    use leveret_base::{NodeId, PipeId, QueueId, Timestamp};

    /// Returns a batch from `node` with a tick and `count` messages.
    fn batch(node: u64, count: u32) -> Bytes {
        let mut builder = BatchBuilder::default();
        builder.command(&Command::Tick);
        for number in 0..count {
            let parts = MessageParts {
                flags: MessageFlags::default(),
                exchange: b"",
                routing_key: b"key",
                bcc_keys: &[],
                properties: &[0, 0],
                body: &[format!("message {number} of node {node}")],
            };
            builder.publish(&[QueueId(1)], PublishOptions::default(), &parts);
        }
        let (node, incarnation) = (NodeId(node), 1);
        builder.seal(PipeId { node, incarnation }, 10, Timestamp(0))
    }

    #[test]
    fn merged_entry_has_every_command_and_message_in_order() {
        let batches = [batch(1, 2), batch(2, 0), batch(3, 3)];
        let (entry, count) = merge(batches.iter().map(AsRef::as_ref), 4096).unwrap();
        assert_eq!(count, 3);
        let entry = Bytes::from(entry);
        let (mut read, mut slots) = (Batch::new(&entry).unwrap(), 0);
        for (node, original) in (1..).zip(&batches) {
            let (chunk, mut items) = read.next_chunk().unwrap().unwrap();
            assert_eq!((chunk.pipe.node, chunk.first_seq), (NodeId(node), 10));
            assert!(matches!(
                items.next_item(),
                Ok(Some(BatchItem::Command(Command::Tick)))
            ));
            let first = slots;
            while let Some(publish) = items.next_publish().unwrap() {
                let expected = message(original, slots - first).unwrap().body;
                let wanted = publish.slot..publish.slot + 1;
                let compacted = extract(std::slice::from_ref(&entry), &[wanted]).unwrap();
                assert_eq!(message(&entry, publish.slot).unwrap().body, expected);
                assert_eq!(message(&compacted, publish.slot).unwrap().body, expected);
                slots += 1;
            }
        }
        assert_eq!(slots, 5);
        assert!(read.next_chunk().unwrap().is_none());
    }

    #[test]
    fn merge_stops_at_another_epoch_the_size_limit_or_a_malformed_batch() {
        let small = batch(1, 1);
        let mut later_epoch = small.to_vec();
        set_epoch(&mut later_epoch, 1);
        for last in [&later_epoch[..], &batch(2, 100), &small[..40], b"no batch"] {
            let merged = merge([&small[..], &small, last, &small], 1024);
            assert_eq!(merged.map(|(_, count)| count), Some(2));
            assert_eq!(merge([&small[..], last], 1024), None);
        }
        let (entry, _) = merge([&later_epoch[..], &later_epoch], 1024).unwrap();
        assert_eq!(Batch::new(&entry).unwrap().epoch, 1);
    }
}
