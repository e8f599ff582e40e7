//! Creates and deletes the queues that belong to an exchange. See [`crate::direct::history`] for the history of an exchange.

use leveret_amqp::{AMQPValue, FieldTable, LongString};
use leveret_base::BrokerError;
use leveret_topology::{
    DeclareQueue, QueueRecord, Removed, TopologyCommand, TopologyReply, history_queue,
};

use crate::node::caller::Caller;

impl Caller {
    /// Creates the queue that a newly declared exchange needs, if any.
    pub(crate) async fn create_exchange_queue(&self, exchange: &str) -> Result<(), BrokerError> {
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
        let mut declare = DeclareQueue {
            // The name is reserved, so clients cannot declare it.
            server_named: true,
            durable,
            node: cluster.pipe().node,
            incarnation: cluster.pipe().incarnation,
            sets: vec![cluster.local()],
            ..DeclareQueue::durable(&self.vhost, &name, arguments)
        };
        cluster.placer().place_new(&mut declare).await;
        let declare = TopologyCommand::DeclareQueue(declare);
        while let TopologyReply::Queue { record, .. } =
            self.change_topology(declare.clone()).await?
        {
            if self.create_queue_parts(&record).await? {
                return Ok(*record);
            }
        }
        Err(BrokerError::shutdown())
    }

    /// Deletes the history queues of removed exchanges.
    pub(super) async fn delete_history_queues(&self, removed: &Removed) -> Result<(), BrokerError> {
        for exchange in &removed.exchanges {
            let name = history_queue(&exchange.name);
            let topology = self.node.cluster.topology();
            let record = topology.read(|topology| topology.queue(&exchange.vhost, &name).cloned());
            let Some(record) = record else { continue };
            let delete = TopologyCommand::DeleteQueue { id: record.id };
            self.node.cluster.submit_topology_command(&delete).await?;
            self.drop_contents(record.set(), record.id).await?;
        }
        Ok(())
    }
}
