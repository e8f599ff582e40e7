//! Runs a client's requests on queues, exchanges and bindings, each in a task that posts its answer to the connection.
//!
//! Checks run in RabbitMQ's order: permission, existence, ownership, then other rules.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId};
use leveret_client::{BindingRequest, ChannelAnswer, QueueDeclaration};
use leveret_topology::Resource;

use crate::connection::audit_events::{ClientAuditEvent, run_audited};
use crate::node::caller::Caller;
use crate::rules::answers::answer_or_failure;
use crate::work::{ClientIo, Posted};

/// One request of a channel.
pub(super) struct DefinitionRequest<'a> {
    pub io: &'a mut ClientIo,
    pub channel: ChannelId,
    pub peer: SocketAddr,
}

impl DefinitionRequest<'_> {
    /// Runs work that is dropped if the client disconnects.
    pub fn run<Answer>(self, work: impl FnOnce(Caller) -> Answer)
    where
        Answer: Future<Output = Result<ChannelAnswer, BrokerError>> + Send + 'static,
    {
        let (channel, work) = (self.channel, work(self.io.caller()));
        let node = Arc::clone(&self.io.node);
        self.io.tasks.spawn_abandonable(async move {
            let answer = answer_or_failure(work.await);
            node.await_visible_changes().await;
            Posted::Answer(channel, answer)
        });
    }

    fn audit(&self, verb: &str, resource: Resource<'_>) -> Option<ClientAuditEvent> {
        ClientAuditEvent::new(&self.io.context.caller, self.peer, verb, resource)
    }

    /// Runs to its end, so that the connection learns of an exclusive queue that it must delete.
    pub fn declare_queue(self, request: QueueDeclaration, is_generated: bool) {
        let channel = self.channel;
        let caller = Caller {
            may_use_reserved_names: is_generated,
            ..self.io.caller()
        };
        self.io.tasks.spawn(async move {
            let declared = caller.declare(request).await;
            caller.node.await_visible_changes().await;
            let (answer, exclusive) =
                declared.unwrap_or_else(|error| (ChannelAnswer::Failed(error), None));
            Some(Posted::Declared {
                channel,
                answer,
                exclusive,
            })
        });
    }

    pub fn purge_queue(self, queue: String) {
        let event = self.audit("purge", Resource::Queue(&queue));
        self.run(|caller| run_audited(event, async move { caller.purge(&queue).await }));
    }

    pub fn delete_queue(self, queue: String, if_unused: bool, if_empty: bool) {
        let (event, has_left) = (
            self.audit("delete", Resource::Queue(&queue)),
            self.io.tasks.finishing(),
        );
        self.run(|caller| {
            run_audited(event, async move {
                caller
                    .delete_queue(&queue, if_unused, if_empty, has_left)
                    .await
            })
        });
    }

    pub fn delete_exchange(self, exchange: String, if_unused: bool) {
        let event = self.audit("delete", Resource::Exchange(&exchange));
        self.run(|caller| {
            run_audited(event, async move {
                caller.delete_exchange(exchange, if_unused).await
            })
        });
    }

    pub fn bind(self, request: BindingRequest, queue: bool, bind: bool) {
        self.run(|caller| async move { caller.bind(request, queue, bind).await });
    }
}
