//! Recognises the declarations and bindings that would succeed and change nothing, so that a node can answer them from its copy.
//!
//! That copy has every change that has been answered, but may lack a deletion that no client has asked for. This matters only for an
//! auto-delete exchange: a queue's broker set is asked anyway, and a binding ends with its queue or exchange.

use crate::{Bind, DeclareExchange, DeclareQueue, QueueRecord, Topology};

impl Topology {
    /// Returns the queue if it exists with an equivalent definition.
    #[must_use]
    pub fn repeated_queue(&self, declare: &DeclareQueue) -> Option<&QueueRecord> {
        self.equivalent_queue(declare).ok().flatten()
    }

    /// Returns whether the exchange exists with the same definition, and only a client can delete it.
    #[must_use]
    pub fn is_repeated_exchange(&self, declare: &DeclareExchange) -> bool {
        let vhost = self
            .vhosts
            .get(&declare.vhost)
            .filter(|_| !declare.auto_delete);
        vhost.is_some_and(|vhost| vhost.has_equivalent_exchange(declare, self.level) == Ok(true))
    }

    /// Returns whether the binding exists, and this session could create it.
    #[must_use]
    pub fn is_repeated_binding(&self, bind: &Bind) -> bool {
        let vhost = self
            .vhosts
            .get(&bind.vhost)
            .filter(|_| self.bindings().contains(bind));
        vhost.is_some_and(|vhost| vhost.check_bind(bind, &self.queues).is_ok())
    }
}
