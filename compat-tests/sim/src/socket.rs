//! A client's end of a connection, for the protocols that the simulation writes by hand.

use std::time::Duration;

use bytes::BytesMut;
use leveret::broker::pipe::PipeEnd;
use tokio::io::Interest;
use tokio::time::timeout;

use crate::clients::open_pipe;
use crate::node::NodeRequest;
use crate::world::World;

/// A client reconnects after this long without input.
pub const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub enum Protocol {
    Amqp10,
    Mqtt,
    Stream,
}

pub struct Socket {
    end: PipeEnd,
    input: BytesMut,
}

impl Socket {
    pub fn connect(world: &World, at: usize, protocol: Protocol) -> Option<Self> {
        let end = open_pipe(world, at, usize::MAX, |end| {
            NodeRequest::ServeProtocol(protocol, end)
        })?;
        Some(Self {
            end,
            input: BytesMut::new(),
        })
    }

    pub fn send(&self, parts: &[&[u8]]) -> Option<()> {
        self.end.try_write(&parts.concat()).ok().map(drop)
    }

    /// Returns the next frame. `length` gives its length from its first `N` bytes.
    pub async fn receive<const N: usize>(
        &mut self,
        length: impl Fn([u8; N]) -> usize,
    ) -> Option<BytesMut> {
        loop {
            if let Some(length) = self
                .input
                .first_chunk()
                .map(|head| length(*head))
                .filter(|length| *length <= self.input.len())
            {
                return Some(self.input.split_to(length));
            }
            timeout(TIMEOUT, self.end.ready(Interest::READABLE))
                .await
                .ok()?
                .ok()?;
            self.input.reserve(1024);
            let read = self.end.try_read_buf(&mut self.input);
            read.map_or_else(
                |error| error.kind() == std::io::ErrorKind::WouldBlock,
                |count| count > 0,
            )
            .then_some(())?;
        }
    }
}
