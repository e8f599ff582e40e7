//! The `x-recent-history` exchange, which sends its most recent messages, oldest first, to every destination that is bound to it later.
//!
//! The history must be as durable as the exchange, and the same on every node. It is therefore kept in a classic queue with a length limit,
//! which is created and deleted with the exchange. Routing adds that queue to every message's targets ([`leveret_topology::route`]). A new
//! binding peeks at the queue and publishes its contents.
//!
//! A message that is published while a binding is being created may arrive twice. Each node reads one history at a time.

use leveret_base::BrokerError;
use leveret_client::{BindingRequest, ChannelAnswer};
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{Bind, Destination, ExchangeKind, TopologyCommand};

use crate::direct::{DirectClient, FetchedMessage};
use crate::node::caller::Caller;
use crate::publish::context::ClientContext;
use crate::publish::own_messages::route_copy;

impl Caller {
    /// Binds or unbinds. A new binding to an exchange with a history first receives that history.
    pub(super) async fn change_binding(
        &self,
        binding: Bind,
        bind: bool,
    ) -> Result<(), BrokerError> {
        if bind {
            self.create_event_exchange_on_use(&binding.source).await?;
        }
        if !bind {
            return self
                .change_topology(TopologyCommand::Unbind(binding))
                .await
                .map(drop);
        }
        let topology = self.node.cluster.topology();
        let new = topology.read(|topology| {
            let source = topology.exchange(&self.vhost, &binding.source);
            let has_history =
                source.is_some_and(|source| source.kind == ExchangeKind::RecentHistory);
            has_history && !topology.bindings().contains(&binding)
        });
        let (source, destination) = (binding.source.clone(), binding.destination.clone());
        self.change_topology(TopologyCommand::Bind(binding)).await?;
        if new {
            self.replay(&source, &destination).await?;
        }
        Ok(())
    }

    /// Publishes an exchange's history to a newly bound destination.
    async fn replay(&self, source: &str, destination: &Destination) -> Result<(), BrokerError> {
        let topology = self.node.cluster.topology();
        let found = topology.read(|topology| {
            let (name, length) = topology.exchange(&self.vhost, source)?.history()?;
            Some((topology.queue(&self.vhost, &name)?.clone(), length))
        });
        let Some((history, length)) = found else {
            return Ok(());
        };
        let direct = DirectClient::new(&self.node, &self.user, &self.vhost);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let guard = self.node.history_lock.lock().await;
        let messages = direct.peek(&history, length).await?;
        drop(guard);
        let mut context = ClientContext::new(self.clone(), None);
        for message in messages {
            let parts = MessageParts {
                flags: MessageFlags::default(),
                exchange: &message.exchange,
                routing_key: &message.routing_key,
                bcc_keys: &[],
                properties: &message.properties.0,
                body: std::slice::from_ref(&message.body),
            };
            let options = PublishOptions {
                priority: message.properties.priority(),
                ..PublishOptions::default()
            };
            let targets = self.targets(destination, &message);
            // A postponed history could arrive after the messages that follow bind-ok.
            topology
                .until(|topology| {
                    !targets
                        .iter()
                        .any(|to| topology.queue_table().is_switching(to.queue))
                })
                .await;
            context.publish_own(targets, options, &parts);
        }
        context.flush_commands();
        Ok(())
    }

    fn targets(&self, destination: &Destination, message: &FetchedMessage) -> Vec<QueueTarget> {
        let mut targets = Vec::new();
        self.node
            .cluster
            .topology()
            .read(|topology| match destination {
                Destination::Queue(name) => {
                    let record = topology.queue(&self.vhost, name);
                    targets.extend(record.map(|record| QueueTarget {
                        queue: record.id,
                        set: record.set(),
                    }));
                }
                Destination::Exchange(name) => {
                    let keys: [&[u8]; 1] = [&message.routing_key];
                    let input = RouteInput {
                        vhost: &self.vhost,
                        exchange: name.as_bytes(),
                        keys: &keys,
                        properties: &message.properties,
                        random: rand::random(),
                    };
                    targets = route_copy(topology, &input);
                }
            });
        targets
    }
}

impl Caller {
    pub(crate) async fn bind(
        &self,
        request: BindingRequest,
        queue: bool,
        bind: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        if let Some(command) = self.authorize_binding(request, queue, bind).await? {
            self.change_binding(command, bind).await?;
        }
        Ok(ChannelAnswer::Done)
    }

    /// Returns the binding to add or remove, or `None` if it exists and `skips_existing`.
    pub(super) async fn authorize_binding(
        &self,
        request: BindingRequest,
        queue: bool,
        skips_existing: bool,
    ) -> Result<Option<Bind>, BrokerError> {
        let destination = if queue {
            Destination::Queue(request.destination)
        } else {
            Destination::Exchange(request.destination)
        };
        let command = Bind {
            vhost: self.vhost.to_string(),
            source: request.source,
            destination,
            routing_key: request.routing_key,
            arguments: request.arguments,
            session: self.session,
        };
        let may_skip = skips_existing && !self.node.cluster.has_pending_removal();
        let repeated = self.authorized_declaration(
            |t| t.access(&self.user).check_bind(&command),
            |t| (may_skip && t.is_repeated_binding(&command)).then_some(()),
        );
        Ok(repeated.await?.is_none().then_some(command))
    }
}
