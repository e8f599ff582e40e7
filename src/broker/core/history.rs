//! The `x-recent-history` exchange, which sends its most recent messages, oldest first, to every destination that is bound to it later.
//!
//! The history must be as durable as the exchange, and the same on every node. It is therefore kept in a classic queue with a length limit,
//! which is created and deleted with the exchange. Routing adds that queue to every message's targets ([`leveret_topology::route`]). A new
//! binding peeks at the queue and publishes its contents.
//!
//! A message that is published while a binding is being created may arrive twice. Each node reads one history at a time.

use leveret_amqp::{AMQPValue, FieldTable, LongString};
use leveret_base::BrokerError;
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{
    Bind, DeclareQueue, Destination, ExchangeKind, QueueRecord, Removed, TopologyCommand,
    TopologyReply, history_queue,
};

use super::context::ClientContext;
use super::direct::{DirectClient, FetchedMessage};
use super::queues::Caller;

impl Caller {
    /// Creates the queue that a newly declared exchange needs, if any.
    pub(super) async fn create_exchange_queue(&self, exchange: &str) -> Result<(), BrokerError> {
        self.create_history_queue(exchange).await?;
        self.create_delayed_queue(exchange).await
    }

    async fn create_history_queue(&self, exchange: &str) -> Result<(), BrokerError> {
        let found = self.node.topology().read(|topology| {
            let exchange = topology.exchange(&self.vhost, exchange)?;
            let (name, length) = exchange.history()?;
            let missing = topology.queue(&self.vhost, &name).is_none();
            missing.then_some((name, length, exchange.durable))
        });
        let Some((name, length, durable)) = found else {
            return Ok(());
        };
        let mut arguments = FieldTable::default();
        let length = i64::try_from(length).unwrap_or(i64::MAX);
        arguments.insert("x-max-length".into(), AMQPValue::LongLongInt(length));
        let classic = AMQPValue::LongString(LongString::from("classic"));
        arguments.insert("x-queue-type".into(), classic);
        self.declare_exchange_queue(name, durable, arguments)
            .await
            .map(drop)
    }

    /// Declares a queue that belongs to an exchange. Returns once its broker set has it, even if another node declared it first.
    pub(super) async fn declare_exchange_queue(
        &self,
        name: String,
        durable: bool,
        arguments: FieldTable,
    ) -> Result<QueueRecord, BrokerError> {
        let cluster = &self.node.cluster;
        let sets = match durable {
            true => cluster.place_new(&self.vhost, &name, 1).await,
            false => vec![cluster.local()],
        };
        let declare = TopologyCommand::DeclareQueue(DeclareQueue {
            vhost: self.vhost.to_string(),
            name,
            relaxed: false,
            // The name is reserved, so clients cannot declare it.
            server_named: true,
            durable,
            exclusive: false,
            auto_delete: false,
            arguments,
            session: self.session,
            node: cluster.pipe.node,
            incarnation: cluster.pipe.incarnation,
            sets,
            user: String::new(),
        });
        let TopologyReply::Queue { record, .. } = self.change_topology(declare).await? else {
            return Err(BrokerError::shutdown());
        };
        self.create_queue_parts(&record).await?;
        Ok(*record)
    }

    /// Deletes the history queues of removed exchanges.
    pub(super) async fn delete_history_queues(&self, removed: &Removed) -> Result<(), BrokerError> {
        for exchange in &removed.exchanges {
            let name = history_queue(&exchange.name);
            let topology = &self.node.cluster.topology;
            let record = topology.read(|topology| topology.queue(&exchange.vhost, &name).cloned());
            let Some(record) = record else { continue };
            let delete = TopologyCommand::DeleteQueue { id: record.id };
            self.node.cluster.submit_topology_command(&delete).await?;
            self.drop_contents(record.set(), record.id).await?;
        }
        Ok(())
    }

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
        let topology = &self.node.cluster.topology;
        let new = topology.read(|topology| {
            let source = topology.exchange(&self.vhost, &binding.source);
            let has_history =
                source.is_some_and(|source| source.kind == ExchangeKind::RecentHistory);
            has_history && !topology.is_bound(&binding)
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
        let topology = &self.node.cluster.topology;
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
            context.publish_own(self.targets(destination, &message), options, &parts);
        }
        context.flush_commands();
        Ok(())
    }

    fn targets(&self, destination: &Destination, message: &FetchedMessage) -> Vec<QueueTarget> {
        let mut targets = Vec::new();
        self.node
            .cluster
            .topology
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
                    // An exchange that was deleted in the meantime receives nothing.
                    if topology.route(&input, &mut targets).is_err() {
                        targets.clear();
                    }
                }
            });
        targets
    }
}
