//! Moves bytes between a socket and a session's buffers, and frees the buffers that are not needed.

use std::io;

use bytes::{Buf, BytesMut};

use leveret_base::{Millis, Timestamp};
use leveret_net::wire::{UNREAD_COUNT_MAX, Wire};

use super::spare_buffers::{BUFFER_BYTES, INPUT, OUTPUT, SPARE_BYTES_MAX, lend, take_back};
use crate::SessionOutput;

/// The bounds of the read size. It grows while reads fill the buffer.
const READ_BYTES_MIN: usize = BUFFER_BYTES;
const READ_BYTES_MAX: usize = 256 * 1024;
/// A connection yields after reading this many bytes. The proposer that it woke runs on the same thread, so the disk would otherwise be
/// idle until the publisher's whole window has been read.
const YIELD_AFTER_BYTES: usize = 256 * 1024;
/// A connection is busy after this many events in a row, each within [`BUSY_INTERVAL`] of the last.
const BUSY_EVENTS: u8 = 32;
const BUSY_INTERVAL: Millis = Millis(100);
/// A connection that keeps large buffers checks after this time whether it still needs them.
const BUFFER_CHECK_AFTER: Millis = Millis(1000);

/// A connection's recent traffic, which sets its read size and decides when it frees its buffers.
#[derive(Debug)]
pub(super) struct SocketTraffic {
    read_bytes: usize,
    /// The largest capacity of an input buffer since the input was last copied.
    buffer_bytes: usize,
    read_since_yield: usize,
    /// The number of unread bytes in the socket at the last check.
    unread: usize,
    last_event: Timestamp,
    last_read: Timestamp,
    /// The number of recent events in quick succession.
    busy_events: u8,
}

impl SocketTraffic {
    pub fn new() -> Self {
        Self {
            read_bytes: READ_BYTES_MIN,
            buffer_bytes: 0,
            read_since_yield: 0,
            unread: 0,
            last_event: Timestamp(0),
            last_read: Timestamp(0),
            busy_events: 0,
        }
    }

    /// Counts an event, and makes sure that the session has an output buffer.
    #[inline]
    pub fn begin_event(&mut self, now: Timestamp, output: &mut SessionOutput) {
        let is_soon = now.since(std::mem::replace(&mut self.last_event, now)) < BUSY_INTERVAL;
        self.busy_events = if is_soon {
            self.busy_events.saturating_add(1)
        } else {
            0
        };
        if now.since(self.last_read) >= BUFFER_CHECK_AFTER {
            self.read_bytes = READ_BYTES_MIN;
        }
        lend(&OUTPUT, &mut output.bytes);
    }

    fn is_busy(&self) -> bool {
        self.busy_events >= BUSY_EVENTS
    }

    /// Reads once. Returns 0 at the end of the stream.
    pub fn read(&mut self, wire: &mut Wire, input: &mut BytesMut) -> io::Result<usize> {
        lend(&INPUT, input);
        let read = wire.read(input, self.read_bytes)?;
        self.record_read(read);
        self.record_buffer(input);
        Ok(read)
    }

    /// Must follow each addition to an input buffer. Once frames are taken from it, its capacity no longer shows its size.
    pub fn record_buffer(&mut self, input: &BytesMut) {
        self.buffer_bytes = self.buffer_bytes.max(input.capacity());
    }

    fn record_read(&mut self, read: usize) {
        if read >= self.read_bytes {
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
        } else if read < self.read_bytes / 2 {
            self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
        }
        (self.unread, self.last_read) = (0, self.last_event);
        self.read_since_yield += read;
    }

    /// Returns whether the connection must yield now, because it has read much or because it `has_other_reason`.
    #[inline]
    pub fn takes_turn(&mut self, has_other_reason: bool) -> bool {
        let yields = has_other_reason || self.read_since_yield >= YIELD_AFTER_BYTES;
        if yields {
            self.read_since_yield = 0;
        }
        yields
    }

    /// Returns whether bytes have arrived in a socket that is not being read, which shows that the client is alive.
    pub fn has_new_unread(&mut self, wire: &Wire) -> bool {
        let before = std::mem::replace(&mut self.unread, wire.unread());
        self.unread > before || self.unread == UNREAD_COUNT_MAX
    }

    /// Frees empty input buffers, unless the client sends much at a time. Replaces those that are much larger than the unparsed input and
    /// the next read, and returns whether it has. A few bytes could otherwise keep the buffer of the large frame before them.
    #[inline]
    pub fn release_input(
        &mut self,
        input: &mut BytesMut,
        undecoded: Option<&mut BytesMut>,
    ) -> bool {
        let is_oversized = self.buffer_bytes > 2 * input.len() + 4 * self.read_bytes;
        for buffer in std::iter::once(input).chain(undecoded) {
            if is_oversized {
                (*buffer, self.buffer_bytes) = (BytesMut::from(&buffer[..]), 0);
            } else if self.read_bytes == READ_BYTES_MIN {
                take_back(&INPUT, buffer);
            }
        }
        is_oversized
    }

    /// Frees an empty output buffer. A busy connection keeps a large one.
    #[inline]
    pub fn release_output(&self, output: &mut BytesMut) {
        if !self.is_busy() || output.capacity() <= SPARE_BYTES_MAX {
            take_back(&OUTPUT, output);
        }
    }

    /// Returns whether the connection's other empty queues should be freed too.
    #[inline]
    pub fn is_quiet(&self) -> bool {
        self.read_bytes == READ_BYTES_MIN && !self.is_busy()
    }

    /// Returns when a connection that is not quiet needs an event, so that it frees its buffers when its traffic ends.
    #[inline]
    pub fn check_at(&self) -> Option<Timestamp> {
        (!self.is_quiet()).then(|| self.last_event.plus(BUFFER_CHECK_AFTER))
    }
}

/// Writes as much output as the socket accepts, and reports the size of each write. Fails with `WouldBlock` if some is left.
pub(super) fn write(
    wire: &mut Wire,
    output: &mut SessionOutput,
    mut on_write: impl FnMut(usize),
) -> io::Result<()> {
    let SessionOutput {
        bytes,
        large_bodies,
        ..
    } = output;
    if large_bodies.bytes() > 0 {
        let written = large_bodies.write(bytes, |slices| match wire.write_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            result => result,
        })?;
        if written > 0 {
            on_write(written);
        }
    }
    wire.flush()?;
    while !bytes.is_empty() {
        let written = wire.write(bytes)?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        on_write(written);
        if written == bytes.len() && bytes.capacity() <= SPARE_BYTES_MAX {
            // A lent buffer keeps its whole capacity. A larger one is used up, and then freed.
            bytes.clear();
        } else {
            bytes.advance(written);
        }
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_rest_of_the_input_leaves_a_buffer_that_is_much_larger() {
        for (capacity, rest, read_bytes, leaves) in [
            (1_000_000, 3, READ_BYTES_MIN, true),
            (1_000_000, 3, READ_BYTES_MAX, false),
            (4_000_000, 100_000, READ_BYTES_MAX, true),
            (4_000_000, 2_000_000, READ_BYTES_MIN, false),
            (SPARE_BYTES_MAX, 3, READ_BYTES_MIN, false),
        ] {
            let (mut traffic, mut input) = (SocketTraffic::new(), BytesMut::zeroed(capacity));
            traffic.read_bytes = read_bytes;
            traffic.record_buffer(&input);
            let frame = input.split_to(capacity - rest).freeze();
            let has_left = traffic.release_input(&mut input, None);
            assert_eq!(
                (has_left, frame.is_unique(), input.len()),
                (leaves, leaves, rest)
            );
            assert!(!traffic.release_input(&mut input, None));
        }
    }

    #[test]
    fn connection_becomes_quiet_a_second_after_its_traffic() {
        let (mut traffic, mut output) = (SocketTraffic::new(), SessionOutput::default());
        for now in 1000..1100 {
            traffic.begin_event(Timestamp(now), &mut output);
            traffic.record_read(READ_BYTES_MAX);
        }
        let mut after_event_at = |now| {
            traffic.begin_event(Timestamp(now), &mut output);
            traffic.read_bytes
        };
        assert_eq!(
            [2098, 2099].map(&mut after_event_at),
            [READ_BYTES_MAX, READ_BYTES_MIN],
            "other events do not count as input"
        );
        traffic.record_read(READ_BYTES_MAX);
        let check_at = traffic.check_at().unwrap();
        traffic.begin_event(check_at, &mut output);
        assert!(traffic.is_quiet() && traffic.check_at().is_none());
    }
}
