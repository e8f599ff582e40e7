//! The bytes between a connection's socket and its session, and the buffers they are in.

use std::io;

use bytes::BytesMut;

use leveret_base::{Clock, Millis, SystemClock};

use super::connection::Connection;
use leveret_net::wire::Wire;

/// One read asks for at least and at most this much; it grows while reads fill it.
pub(super) const READ_BYTES_MIN: usize = 8 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
/// A publisher trickles if a read brings less than this, although it has sent so many since the last were applied.
const TRICKLE_BYTES: usize = 8 * 1024;
const TRICKLE_PUBLISHES: u64 = 16;
/// Buffers above this are given back by a connection that has nothing to do.
const IDLE_BUFFER_MAX: usize = 16 * 1024;

impl Connection {
    pub(super) fn read(&mut self, wire: &mut Wire) -> io::Result<bool> {
        match wire.read(&mut self.input, self.read_bytes) {
            Ok(0) => Ok(false),
            Ok(read) => {
                if read >= self.read_bytes {
                    self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
                } else if read < self.read_bytes / 4 {
                    self.read_bytes = (self.read_bytes / 2).max(READ_BYTES_MIN);
                }
                let now = SystemClock.now();
                self.unread = 0;
                self.read_in_turn += read;
                self.tally.bytes_in += read as u64;
                self.tally.reads += 1;
                self.session.note_received(now);
                let sent = self.publisher.sent;
                self.take_input(now);
                self.publisher.trickles =
                    read < TRICKLE_BYTES && self.publisher.sent > sent.max(TRICKLE_PUBLISHES);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Feeds the session until it has used or refused what is there.
    pub(super) fn take_input(&mut self, now: Millis) {
        self.story.now = now;
        loop {
            let before = self.input.len();
            self.session.handle_input(&mut self.input, now);
            let asked = self.handle_requests();
            self.input_refused = !self.session.wants_input() || self.publisher.paused.is_some();
            if self.input.is_empty() || self.input_refused || (!asked && self.input.len() == before)
            {
                return;
            }
        }
    }

    pub(super) fn wants_input(&self) -> bool {
        self.session.wants_input()
            && self.full_outbox().is_none()
            && self.publisher.paused.is_none()
    }

    /// Whether what waited for room in the output can go on.
    pub(super) fn can_go_on(&mut self) -> bool {
        self.output_low()
            && ((!self.work.is_empty() && self.loading.is_none())
                || (self.input_refused && self.wants_input()))
    }

    /// A connection with little traffic keeps no buffers at all between its frames: thousands of them cost little.
    pub(super) fn rest_small(&mut self) {
        if self.read_bytes == READ_BYTES_MIN && self.input.is_empty() {
            self.input = BytesMut::new();
            self.session.rest();
            while self.tasks.try_join_next().is_some() {}
            if self.work.is_empty() {
                self.work.shrink_to_fit();
            }
        }
        let output = self.session.output();
        if output.is_empty() && output.capacity() <= IDLE_BUFFER_MAX {
            *output = BytesMut::new();
        }
    }

    /// An idle connection keeps no large buffers.
    pub(super) fn give_buffers_back(&mut self) {
        if self.input.is_empty() && self.input.capacity() > IDLE_BUFFER_MAX {
            self.input = BytesMut::new();
            self.read_bytes = READ_BYTES_MIN;
        }
        let output = self.session.output();
        if output.is_empty() && output.capacity() > IDLE_BUFFER_MAX {
            *output = BytesMut::new();
        }
    }

    /// Writes what the socket takes; whether it took anything.
    pub(super) fn write(&mut self, wire: &mut Wire) -> io::Result<bool> {
        let mut wrote = false;
        wire.flush()?;
        while !self.session.output().is_empty() {
            match wire.write(self.session.output()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.tally.bytes_out += written as u64;
                    self.tally.writes += 1;
                    let output = self.session.output();
                    bytes::Buf::advance(output, written);
                    self.session.note_sent(SystemClock.now());
                    wrote = true;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(wrote)
    }
}
