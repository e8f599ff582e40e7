//! A session's output buffer, which wraps each packet in a WebSocket message if the connection uses WebSocket.

use bytes::BytesMut;

use crate::LargeBodies;
use crate::websocket::{BINARY, TEXT, put_frame_header};
use leveret_base::Limit;

/// Deliveries wait while this much output is unsent.
const ROOM_BYTES: Limit<usize> = Limit::new(256 * 1024, 256);

/// The bytes that wait to be sent to a client.
#[derive(Debug, Default)]
pub struct SessionOutput {
    /// The output, apart from the large bodies. A protocol that can use WebSocket must append through [`Self::send`].
    pub bytes: BytesMut,
    /// The bodies that are sent without a copy.
    pub large_bodies: LargeBodies,
    /// The size of the earlier output that waits in a file.
    pub(crate) bytes_in_file: usize,
    /// Set for WebSocket: whether a packet that is valid UTF-8 is sent as text.
    pub(crate) prefers_text: Option<bool>,
}

impl SessionOutput {
    /// Appends the packet that `write` produces.
    #[inline]
    pub fn send(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let start = self.bytes.len();
        write(&mut self.bytes);
        if let Some(prefers_text) = self.prefers_text {
            self.wrap(start, prefers_text);
        }
    }

    fn wrap(&mut self, start: usize, prefers_text: bool) {
        let length = self.bytes.len() - start;
        // A browser closes the connection if a text message is not UTF-8.
        let is_text = prefers_text && simdutf8::basic::from_utf8(&self.bytes[start..]).is_ok();
        put_frame_header(&mut self.bytes, if is_text { TEXT } else { BINARY }, length);
        let header = self.bytes.len() - start - length;
        self.bytes[start..].rotate_right(header);
    }

    /// Returns whether another delivery may be appended.
    #[must_use]
    #[inline]
    pub fn has_room(&self) -> bool {
        self.unsent_bytes() < ROOM_BYTES.get()
    }

    /// Returns the size of the output. While a part of it is in a file, it counts as too large for any further delivery.
    #[must_use]
    #[inline]
    pub fn unsent_bytes(&self) -> usize {
        match self.bytes_in_file {
            0 => self.bytes.len() + self.large_bodies.bytes(),
            in_file => in_file + ROOM_BYTES.get(),
        }
    }

    /// Returns the memory that it needs if the socket accepts nothing.
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.large_bodies.bytes()
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes_in_file = 0;
        self.large_bodies = LargeBodies::default();
    }

    /// Takes up to `count` unsent bytes, for a caller that has no socket.
    pub fn take(&mut self, count: usize) -> Vec<u8> {
        let Ok(_) = self.large_bodies.write(&mut self.bytes, |_| Ok::<_, !>(0));
        self.bytes.split_to(count.min(self.bytes.len())).to_vec()
    }
}
