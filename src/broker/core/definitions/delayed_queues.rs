//! Creates and deletes the holding queues of `x-delayed-message` exchanges. [`crate::forward`] routes the messages
//! that leave them.
//!
//! Declaring an exchange creates its holding queue. The topology's leader creates those that are missing, for example after an upgrade or
//! an interrupted declaration. As with RabbitMQ's plugin, waiting messages outlive their exchange, so that an exchange which is declared
//! again routes them. The leader deletes a holding queue once it has neither an exchange nor messages.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use leveret_base::{BrokerError, ErrorCode};
use leveret_control::{LeaderRounds, NextRound};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{
    Principal, QueueRecord, TopologyCommand, UpdateQueue, delayed_queue, delayed_queue_arguments,
};

use crate::node::Broker;
use crate::node::caller::Caller;

/// The shortest interval at which the leader examines a changed topology.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which it repeats a failed step, and checks whether a holding queue without an exchange has become empty.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The time limit for creating or deleting one holding queue.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl Caller {
    /// Creates and opens an exchange's holding queue, if it needs one. Every step may be repeated.
    pub(super) async fn create_delayed_queue(&self, exchange: &str) -> Result<(), BrokerError> {
        let is_missing = self.node.topology().read(|topology| {
            let exchange = topology.exchange(&self.vhost, exchange);
            exchange.is_some_and(|exchange| topology.router().lacks_delayed_queue(exchange))
        });
        if !is_missing {
            return Ok(());
        }
        let arguments = delayed_queue_arguments(exchange);
        let record = self
            .declare_exchange_queue(delayed_queue(exchange), true, arguments)
            .await?;
        let open = UpdateQueue::open_delayed_queue(record.id, exchange);
        self.change_topology(TopologyCommand::UpdateQueue(open))
            .await
            .map(drop)
    }

    /// Deletes the holding queue of a deleted exchange, and returns the number of messages that were waiting.
    pub(super) async fn delete_delayed_queue(
        &self,
        record: &QueueRecord,
        if_empty: bool,
    ) -> Result<u64, BrokerError> {
        let topology = self.node.topology();
        topology.read(|topology| topology.check_queue_deletable(record))?;
        let waiting = match if_empty {
            true => self.request_every_part(record, &inspect(record)).await?,
            false => self.request_all_parts(record, &inspect(record)).await?,
        };
        let waiting = waiting.iter().map(stored_messages).sum();
        if if_empty && waiting > 0 {
            let text = format!("{} not empty", record.title());
            return Err(BrokerError::new(ErrorCode::PreconditionFailed, text));
        }
        self.node
            .cluster
            .check_sets_for_deletion(record.sets().collect())
            .await?;
        // The record goes before the messages, because the topology refuses if the exchange has been declared again.
        self.change_topology(TopologyCommand::DeleteQueue { id: record.id })
            .await?;
        Ok(waiting)
    }
}

fn inspect(record: &QueueRecord) -> Command {
    Command::InspectPart { queue: record.id }
}

fn stored_messages(reply: &Reply) -> u64 {
    match reply {
        Reply::Part(part) => part.undelivered + part.leased + part.delayed + part.dead_letters,
        _ => 0,
    }
}

/// Keeps the holding queues in line with the exchanges while this node leads the topology. Never returns.
pub(crate) async fn maintain_delayed_queues(node: Arc<Broker>) {
    let (mut rounds, mut next) = (
        LeaderRounds::new(&node.cluster, CHECK_INTERVAL),
        NextRound::OnChange,
    );
    loop {
        rounds.wait_for(next).await;
        next = match create_missing(&node).await & delete_unused(&node).await {
            true => NextRound::OnChange,
            false => NextRound::After(RETRY_AFTER),
        };
    }
}

/// Creates the missing holding queues, and returns whether it succeeded.
async fn create_missing(node: &Arc<Broker>) -> bool {
    let missing: Vec<_> = node.topology().read(|topology| {
        let exchanges = topology.vhost_table().exchanges();
        let exchanges =
            exchanges.filter(|exchange| topology.router().lacks_delayed_queue(exchange));
        exchanges.cloned().collect()
    });
    let mut is_complete = true;
    for exchange in missing {
        let (vhost, exchange) = (&*exchange.vhost, &*exchange.name);
        let caller = Caller::new(node, Principal::operator(), vhost);
        let error = match timeout(STEP_TIMEOUT, caller.create_delayed_queue(exchange)).await {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error.text,
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            vhost,
            exchange,
            error,
            "failed to create the holding queue of a delayed exchange; it will be retried"
        );
        is_complete = false;
    }
    is_complete
}

/// Deletes the empty holding queues of deleted exchanges, and returns whether no deleted exchange has one any more.
async fn delete_unused(node: &Arc<Broker>) -> bool {
    let unused: Vec<QueueRecord> = node.topology().read(|topology| {
        let queues = topology.queues().filter(|queue| queue.is_delayed_queue());
        let queues = queues.filter(|queue| topology.check_queue_deletable(queue).is_ok());
        queues.cloned().collect()
    });
    let mut is_complete = true;
    for record in unused {
        let caller = Caller::new(node, Principal::operator(), &record.vhost);
        let deleted = timeout(STEP_TIMEOUT, caller.delete_delayed_queue(&record, true)).await;
        is_complete &= matches!(deleted, Ok(Ok(_)));
    }
    is_complete
}
