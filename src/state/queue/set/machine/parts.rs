//! The parts of a broker set's state machine. Each borrows only the state that it needs, so it can neither see nor change the rest.
//!
//! [`SetMachine`] itself keeps what spans several parts: pipes, the creation and deletion of queues, publishes, transactions and transfers.

use std::collections::BTreeMap;

use super::transaction::StagedPublishes;
use super::transfer::Transfers;
use super::{Queues, SetMachine};
use crate::set::queue::{OutgoingMessages, QueueContext};
use leveret_base::QueueId;

type Detached = BTreeMap<QueueId, OutgoingMessages>;

/// Reads the queues and their consumers.
#[derive(Clone, Copy)]
pub struct QueueView<'a> {
    pub(super) queues: &'a Queues,
    pub(super) context: &'a QueueContext,
}

/// Moves messages between existing queues and their consumers: subscriptions, credit, leases, pools and purges.
pub(crate) struct Deliveries<'a> {
    pub(in crate::set) queues: &'a mut Queues,
    pub(in crate::set) context: &'a mut QueueContext,
}

/// Reads the messages that wait to be forwarded.
#[derive(Clone, Copy)]
pub struct OutgoingView<'a> {
    pub(super) queues: &'a Queues,
    pub(super) context: &'a QueueContext,
    pub(super) detached: &'a Detached,
}

/// Changes the lists of those messages.
pub(crate) struct OutgoingChanges<'a> {
    pub(super) queues: &'a mut Queues,
    pub(super) context: &'a mut QueueContext,
    pub(super) detached: &'a mut Detached,
}

/// Searches everything that can refer to a message.
#[derive(Clone, Copy)]
pub struct LiveMessages<'a> {
    pub(super) lists: OutgoingView<'a>,
    pub(super) staged: &'a StagedPublishes,
    pub(super) transfers: &'a Transfers,
}

impl SetMachine {
    /// Returns the view of the queues and their consumers.
    #[must_use]
    #[inline]
    pub fn view(&self) -> QueueView<'_> {
        let (queues, context) = (&self.queues, &self.context);
        QueueView { queues, context }
    }

    #[inline]
    pub(crate) fn deliveries(&mut self) -> Deliveries<'_> {
        let (queues, context) = (&mut self.queues, &mut self.context);
        Deliveries { queues, context }
    }

    /// Returns the view of the messages that wait to be forwarded.
    #[must_use]
    #[inline]
    pub fn lists(&self) -> OutgoingView<'_> {
        OutgoingView {
            queues: &self.queues,
            context: &self.context,
            detached: &self.detached,
        }
    }

    pub(crate) fn change_lists(&mut self) -> OutgoingChanges<'_> {
        OutgoingChanges {
            queues: &mut self.queues,
            context: &mut self.context,
            detached: &mut self.detached,
        }
    }

    /// Returns the search for live messages.
    #[must_use]
    pub fn messages(&self) -> LiveMessages<'_> {
        LiveMessages {
            lists: self.lists(),
            staged: &self.staged,
            transfers: &self.transfers,
        }
    }
}

impl Deliveries<'_> {
    #[inline]
    pub(super) fn view(&self) -> QueueView<'_> {
        let (queues, context) = (&*self.queues, &*self.context);
        QueueView { queues, context }
    }
}
