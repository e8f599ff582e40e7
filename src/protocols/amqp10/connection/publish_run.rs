//! The fast path for a busy publisher: consecutive transfers on one link are published straight from the input buffer.
//!
//! It reports no errors. It stops at the first frame that is unusual in any way, and [`super::incoming`] then handles that frame.

use bytes::{Buf, BytesMut};

use leveret_amqp::is_plain;
use leveret_core::AppendToRun;
use leveret_transport::SessionRequest;

use super::Amqp10Connection;
use super::frontend::session_of;
use super::incoming::{LinkTarget, UnconfirmedTransfer};
use crate::message::MessageSource;
use crate::transfer::WholeTransfer;

impl Amqp10Connection {
    /// Asks to continue with the fast path, if the last frame has published a message that could have taken it.
    pub(super) fn announce_run(&mut self) {
        if let Some(SessionRequest::Publish(channel, publish)) = self.requests.back()
            && is_plain(&publish.message.properties.0)
            && let Some(session) = self.sessions.get_mut(&session_of(*channel))
            && let Some(link) = session.incoming(session.last_handle)
            && let LinkTarget::Fixed(exchange, Some(key), _) = &link.target
        {
            self.last_publisher = session_of(*channel);
            self.requests.push_back(SessionRequest::ContinueRun(
                *channel,
                exchange.clone(),
                key.clone(),
            ));
        }
    }

    pub(super) fn publish_transfers(&mut self, input: &mut BytesMut, append: &mut AppendToRun<'_>) {
        let is_ready = self.jobs.is_empty() && self.requests.is_empty() && self.io.closed.is_none();
        let Some(session) = self
            .sessions
            .get_mut(&self.last_publisher)
            .filter(|_| is_ready)
        else {
            return;
        };
        while let Some(transfer) = WholeTransfer::parse(input, self.settings.frame_bytes_max)
            && (transfer.channel, transfer.handle) == (session.number, session.last_handle)
            && session.incoming_window > 0
            && transfer.message.len() as u64 <= self.peer.message_bytes_max
            && let confirm = (!transfer.is_settled).then_some(session.published + 1)
            && let Some(link) = session.incoming(transfer.handle)
            && link.credit > 0
            && link.allows_settled_flag(transfer.is_settled)
            && let Some(content) = link.converter.borrow(transfer.message, MessageSource::Amqp)
            && append(content, confirm)
        {
            (link.credit, link.delivery_count) =
                (link.credit - 1, link.delivery_count.wrapping_add(1));
            if let Some(number) = confirm {
                link.unconfirmed += 1;
                session
                    .unconfirmed
                    .push(number, UnconfirmedTransfer(transfer.handle, transfer.id));
            }
            session.published += 1;
            session.count_incoming_transfer();
            input.advance(transfer.frame_bytes);
        }
        self.touch(self.last_publisher);
    }
}
