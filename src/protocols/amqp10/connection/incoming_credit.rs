//! The window and the credit that the broker grants to publishers.

use leveret_transport::SessionIo;

use super::incoming::LinkTarget;
use super::session::{HeldFrame, INCOMING_WINDOW, LinkEnd, LinkSession};

/// A publisher's credit. It is restored when half is used, unless as many messages wait for their queues.
const LINK_CREDIT: u32 = 8192;
/// The credit of a link to the management node or to a coordinator.
const CONTROL_CREDIT: u32 = 8;

impl LinkSession {
    /// Restores the window and the publishers' credit, or shuts the window while publishers are blocked.
    ///
    /// Transacted consumers must still commit then. A session with a coordinator therefore keeps its window, and its publishers lose
    /// their credit instead.
    pub fn renew_credit(&mut self, io: &mut SessionIo, is_blocked: bool) {
        let is_coordinator = |link: &LinkEnd| matches!(link, LinkEnd::Incoming(link) if matches!(link.target, LinkTarget::Coordinator));
        let pauses_links = is_blocked && self.links.values().any(is_coordinator);
        let shuts_window = is_blocked && !pauses_links;
        let is_low = !shuts_window && self.incoming_window <= INCOMING_WINDOW / 2;
        // The links come first if their credit could otherwise pass the opened window.
        if pauses_links {
            self.renew_link_credit(io, true);
        }
        let has_changed = std::mem::replace(&mut self.is_window_shut, shuts_window) != shuts_window;
        if !self.is_ending && (has_changed || is_low) {
            if !shuts_window {
                self.incoming_window = INCOMING_WINDOW;
            }
            self.send_flow(io, Vec::new());
        }
        if !pauses_links {
            self.renew_link_credit(io, false);
        }
    }

    /// Returns the size of what has arrived of its incomplete messages.
    pub fn partial_bytes(&self) -> u64 {
        let of_link = |link: &LinkEnd| match link {
            LinkEnd::Incoming(link) => link.partial_bytes(),
            _ => 0,
        };
        self.links.values().map(of_link).sum()
    }

    fn renew_link_credit(&mut self, io: &mut SessionIo, pauses: bool) {
        let mut flows = Vec::new();
        for (handle, link) in &mut self.links {
            let LinkEnd::Incoming(link) = link else {
                continue;
            };
            let is_control = matches!(
                link.target,
                LinkTarget::Management | LinkTarget::Coordinator
            );
            let full = if is_control {
                CONTROL_CREDIT
            } else {
                LINK_CREDIT
            };
            let was_paused = std::mem::replace(&mut link.is_paused, pauses && !is_control);
            let is_low = !link.is_paused
                && link.credit <= full / 2
                && link.unconfirmed < full
                && link.partial.is_none();
            if is_low {
                link.credit = full;
            }
            if is_low || was_paused != link.is_paused {
                flows.push((*handle, link.flow_fields(*handle)));
            }
        }
        for (handle, fields) in flows {
            self.send_in_order(io, handle, HeldFrame::Flow(fields));
        }
    }
}
