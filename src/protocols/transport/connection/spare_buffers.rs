//! Each thread lends one input and one output buffer to the connection that it serves.
//!
//! A connection with little traffic therefore holds no buffer while it waits, and its messages need no allocation. The buffers also stay in
//! the CPU's cache, however many connections there are.

use std::cell::Cell;
use std::thread::LocalKey;

use bytes::BytesMut;

/// The capacity of a new buffer.
pub(super) const BUFFER_BYTES: usize = 8 * 1024;
/// A larger buffer stays with its connection, which is busy.
pub(super) const SPARE_BYTES_MAX: usize = 16 * 1024;

type Spare = LocalKey<Cell<Option<BytesMut>>>;

thread_local! {
    pub(super) static INPUT: Cell<Option<BytesMut>> = const { Cell::new(None) };
    pub(super) static OUTPUT: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

/// Provides a buffer, unless the connection has one.
#[inline]
pub(super) fn lend(spare: &'static Spare, buffer: &mut BytesMut) {
    if buffer.capacity() == 0 && !buffer.try_reclaim(BUFFER_BYTES) {
        *buffer = spare
            .take()
            .unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES));
    }
}

/// Takes a connection's buffer if it is empty. It is not reused while a slice of it is alive, because one connection could otherwise keep
/// the space of others allocated.
#[inline]
pub(super) fn take_back(spare: &'static Spare, buffer: &mut BytesMut) {
    if !buffer.is_empty() {
        return;
    }
    let mut buffer = std::mem::take(buffer);
    if buffer.try_reclaim(BUFFER_BYTES) && !buffer.try_reclaim(SPARE_BYTES_MAX + 1) {
        spare.set(Some(buffer));
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn lent() -> BytesMut {
        let mut buffer = BytesMut::new();
        lend(&INPUT, &mut buffer);
        buffer
    }

    #[test]
    fn next_connection_gets_the_same_memory_without_its_contents() {
        let mut first = lent();
        let address = first.as_ptr();
        first.extend_from_slice(b"frame");
        take_back(&INPUT, &mut first);
        assert_eq!(
            first.split(),
            "frame",
            "unread input stays with its connection"
        );
        take_back(&INPUT, &mut first);
        let second = lent();
        assert_eq!(
            (first.capacity(), second.as_ptr(), second.len()),
            (0, address, 0)
        );
    }

    #[test]
    fn shared_and_large_buffers_are_not_kept() {
        let mut shared = lent();
        shared.extend_from_slice(b"body");
        let _body = shared.split();
        for mut buffer in [shared, BytesMut::with_capacity(2 * SPARE_BYTES_MAX)] {
            take_back(&INPUT, &mut buffer);
            assert_eq!((buffer.capacity(), INPUT.take()), (0, None));
        }
    }
}
