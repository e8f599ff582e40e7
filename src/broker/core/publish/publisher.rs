//! Appends messages to outboxes, and is the one place that follows them to their outcome, also through a failover. A
//! [run](super::publish_run) is appended by its caller, and then tracked here.
//!
//! Connections, HTTP requests, the forwarder and the broker's own messages differ only in how they route, wait and report.

use std::sync::Arc;

use leveret_base::{ChannelId, QueueId, SetId};
use leveret_control::{Cluster, Event, Mailbox, Pushed, SetHandle};
use leveret_queue::batch::{MessageParts, PublishOptions};
use leveret_queue::set::Command;

use crate::publish::confirms::{ConfirmOutcome, PendingConfirms};

/// The number under which a publish's outcome is reported.
#[derive(Clone, Copy)]
pub(crate) struct ConfirmTicket {
    pub channel: ChannelId,
    pub number: u64,
    /// Whether the message goes to several broker sets ([`Publisher::share`]).
    is_shared: bool,
}

impl ConfirmTicket {
    #[inline]
    pub fn new(channel: ChannelId, number: u64) -> Self {
        Self {
            channel,
            number,
            is_shared: false,
        }
    }
}

/// The publishes of one client.
pub(crate) struct Publisher {
    mailbox: Arc<Mailbox>,
    confirms: PendingConfirms,
    /// Counts publishes to partitioned queues, to rotate over their partitions.
    rotation: u64,
    /// The number of publishes since the client was last notified of applied ones.
    recent: u64,
}

impl Publisher {
    /// Creates a publisher whose events arrive in `mailbox`.
    pub fn new(mailbox: Arc<Mailbox>) -> Self {
        Self {
            mailbox,
            confirms: PendingConfirms::default(),
            rotation: 0,
            recent: 0,
        }
    }

    pub fn confirms(&self) -> &PendingConfirms {
        &self.confirms
    }

    #[inline]
    pub fn recent(&self) -> u64 {
        self.recent
    }

    /// Sets whether the next messages fail if all their queues have been deleted. A route from an outdated topology needs that, because
    /// the queues may have been declared again.
    #[inline]
    pub fn require_queue(&mut self, is_required: bool) {
        self.confirms.needs_queue = is_required;
    }

    /// Spreads the messages of many short-lived publishers over a queue's partitions.
    pub fn start_at_random_partition(&mut self) {
        self.rotation = rand::random();
    }

    /// Returns the number that selects the next message's partitions.
    #[inline]
    pub fn next_selector(&mut self, has_partitions: bool) -> u64 {
        self.rotation = self.rotation.wrapping_add(has_partitions.into());
        self.rotation
    }

    /// Returns the ticket for a message that will be appended to `sets` broker sets. It has one outcome, which is the worst of theirs.
    #[inline]
    pub fn share(&mut self, ticket: ConfirmTicket, sets: usize) -> ConfirmTicket {
        let is_shared = sets > 1;
        if is_shared {
            self.confirms
                .expect_sets(ticket.channel, ticket.number, sets);
        }
        ConfirmTicket {
            is_shared,
            ..ticket
        }
    }

    /// Appends a message, and returns its sequence number in the pipe. The caller flushes the outbox.
    #[inline]
    pub fn append(
        &mut self,
        (set, handle): (SetId, &SetHandle),
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
        ticket: Option<ConfirmTicket>,
    ) -> u64 {
        let pushed = handle.publish(&self.mailbox, queues, options, parts);
        self.track(set, pushed, ticket);
        pushed.seq
    }

    /// Like [`Self::append`], for a command that a client has sent as a publish.
    pub fn append_command(
        &mut self,
        (set, handle): (SetId, &SetHandle),
        command: &Command,
        ticket: Option<ConfirmTicket>,
    ) {
        let pushed = handle.outbox().push_from(&self.mailbox, command);
        self.track(set, pushed, ticket);
    }

    /// Follows a message that the caller has appended while it held the outbox's lock.
    #[inline]
    pub fn track(&mut self, set: SetId, pushed: Pushed, ticket: Option<ConfirmTicket>) {
        self.recent += 1;
        if let Some(ConfirmTicket {
            channel,
            number,
            is_shared,
        }) = ticket
        {
            self.confirms.add(set, pushed, channel, number, is_shared);
        }
    }

    /// Handles an event from the mailbox, and reports the outcomes that it decides.
    #[inline]
    pub fn handle(&mut self, cluster: &Cluster, event: &Event, report: impl FnMut(ConfirmOutcome)) {
        if matches!(event, Event::Applied(..)) {
            self.recent = 0;
        }
        self.confirms.handle(cluster, event, report);
    }

    /// Stops reporting the outcomes of a closed channel.
    pub fn forget(&mut self, channel: ChannelId) {
        self.confirms.forget(channel);
    }
}
