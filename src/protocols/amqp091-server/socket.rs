//! Moves bytes between a connection's socket and its session, and manages the buffers.

use std::io;

use bytes::BytesMut;

use leveret_base::{Clock, Millis, SystemClock};

use leveret_net::wire::Wire;
use leveret_session::Frontend as _;

use crate::connection::AmqpConnection;
use crate::spare_buffers::{BUFFER_BYTES, INPUT, OUTPUT, SPARE_BYTES_MAX, lend, take_back};

/// The bounds of the read size. It grows while reads fill the buffer.
pub(crate) const READ_BYTES_MIN: usize = BUFFER_BYTES;
const READ_BYTES_MAX: usize = 256 * 1024;
/// A publisher counts as sending small writes if a read returns fewer bytes than this while it has more than this many unapplied publishes.
const SMALL_READ_BYTES: usize = 8 * 1024;
const SMALL_READ_PUBLISHES: u64 = 16;
/// A connection that has had this many events in a row, each within [`BUSY_INTERVAL`] of the last, keeps its empty queues allocated.
const BUSY_EVENTS: u8 = 32;
const BUSY_INTERVAL: Millis = Millis(100);

impl AmqpConnection {
    /// Reads the clock, and makes sure that the session has an output buffer.
    pub(crate) fn begin_event(&mut self) {
        let now = SystemClock.now();
        let is_busy = now.since(std::mem::replace(&mut self.now, now)) < BUSY_INTERVAL;
        self.busy_events = if is_busy {
            self.busy_events.saturating_add(1)
        } else {
            0
        };
        self.session().note_time(now);
        lend(&OUTPUT, self.session().output());
    }

    pub(crate) fn read(&mut self, wire: &mut Wire) -> io::Result<bool> {
        lend(&INPUT, &mut self.input);
        match wire.read(&mut self.input, self.read_bytes) {
            Ok(0) => Ok(false),
            Ok(read) => {
                if read >= self.read_bytes {
                    self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
                } else if read < self.read_bytes / 4 {
                    self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
                }
                let now = self.now;
                self.unread = 0;
                self.read_since_yield += read;
                self.client.record_read(read);
                self.session().note_received(now);
                let sent = self.client.recent_publishes();
                self.process_input(now);
                self.sends_small_writes = read < SMALL_READ_BYTES
                    && self.client.recent_publishes() > sent.max(SMALL_READ_PUBLISHES);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Feeds input to the session until it has consumed it all or accepts no more.
    pub(crate) fn process_input(&mut self, now: Millis) {
        loop {
            let before = self.input.len();
            self.client.frontend().handle_input(&mut self.input, now);
            let had_requests = self.handle_requests();
            self.input_refused = !self.session().wants_input() || self.is_paused();
            if self.input.is_empty()
                || self.input_refused
                || (!had_requests && self.input.len() == before)
            {
                return;
            }
        }
    }

    pub(crate) fn wants_input(&mut self) -> bool {
        self.session().wants_input() && !self.client.is_backpressured() && self.login.is_none()
    }

    /// Returns whether work that was waiting for output space can continue.
    pub(crate) fn can_resume(&mut self) -> bool {
        self.session().has_room()
            && (self.client.has_pending_output() || (self.input_refused && self.wants_input()))
    }

    /// Frees the buffers of a low-traffic connection between frames, so that thousands of them use little memory.
    pub(crate) fn release_small_buffers(&mut self) {
        if self.read_bytes == READ_BYTES_MIN && self.input.is_empty() {
            take_back(&INPUT, &mut self.input);
            if self.busy_events < BUSY_EVENTS {
                self.session().shrink_buffers();
                self.client.shrink_buffers();
            }
        }
        let output = self.session().output();
        if output.capacity() <= SPARE_BYTES_MAX {
            take_back(&OUTPUT, output);
        }
    }

    /// Frees the large buffers of an idle connection.
    pub(crate) fn release_large_buffers(&mut self) {
        if self.input.is_empty() && self.input.capacity() > SPARE_BYTES_MAX {
            self.input = BytesMut::new();
            self.read_bytes = READ_BYTES_MIN;
        }
        let output = self.session().output();
        if output.is_empty() && output.capacity() > SPARE_BYTES_MAX {
            *output = BytesMut::new();
        }
    }

    /// Writes as much output as the socket accepts. Returns whether it wrote anything.
    pub(crate) fn write(&mut self, wire: &mut Wire) -> io::Result<bool> {
        wire.flush()?;
        let written =
            self.session()
                .write_large_bodies(|slices| match wire.write_vectored(slices) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
                    result => result,
                })?;
        let mut wrote = written > 0;
        if wrote {
            self.record_write(written);
        }
        while !self.session().output().is_empty() {
            match wire.write(self.session().output()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.record_write(written);
                    let output = self.session().output();
                    match written == output.len() && output.capacity() <= SPARE_BYTES_MAX {
                        // A lent buffer keeps its whole capacity. A larger one is used up, and then freed.
                        true => output.clear(),
                        false => bytes::Buf::advance(output, written),
                    }
                    wrote = true;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(wrote)
    }

    fn record_write(&mut self, bytes: usize) {
        self.client.count_write(bytes);
        self.client.frontend().note_sent(self.now);
    }
}
