//! One connection of a queue link. It consumes at the upstream only while the local queue has an idle consumer, and with a lower priority
//! than the upstream's own consumers.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use leveret_amqp::AMQPValue;
use leveret_amqp::value::table;
use leveret_client::{ChannelRequest, QueueDeclaration};
use leveret_core::DirectClient;
use leveret_endpoint::{
    BrokerUri, DeclaredQueue, Disposition, Endpoint, EndpointError, Relay, RelayEvent, Settled,
    declaration, passive_declaration,
};
use leveret_runtime::Backoff;

use super::headers::Rewriter;
use super::worker::{DEFAULT_PREFETCH, LAG_INTERVAL, LinkWorker};

/// The range of the time between two looks at the local queue. It grows while no message moves.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(2);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Leveret's arguments that must act only at the site where the queue was declared with them.
const LOCAL_ARGUMENTS: [&str; 3] = ["x-parts", "x-rewind", "x-deduplication"];

pub(crate) struct QueueLink {
    rewriter: Rewriter,
}

impl QueueLink {
    pub async fn open(
        worker: &LinkWorker,
        uri: &BrokerUri,
        upstream: &mut Endpoint,
    ) -> Result<Self, EndpointError> {
        let key = &worker.definition.key;
        if !upstream.has_capability("consumer_priorities") {
            return Err(EndpointError::Other(
                "the upstream does not support consumer priorities",
            ));
        }
        match upstream.inspect_queue(&key.upstream_name).await {
            Err(error) if error.has_code(404) => {
                let local = worker
                    .node
                    .topology()
                    .read(|topology| topology.queue(&key.vhost, &key.name).cloned());
                let local =
                    local.ok_or(EndpointError::Other("the local queue no longer exists"))?;
                let arguments = local
                    .arguments
                    .inner()
                    .iter()
                    .filter(|(name, _)| !LOCAL_ARGUMENTS.contains(&name.as_str()));
                let arguments =
                    table(arguments.map(|(name, value)| (name.as_str(), value.clone())));
                let (durable, auto_delete) = (local.durable, local.auto_delete);
                upstream
                    .declare_queue(QueueDeclaration {
                        durable,
                        auto_delete,
                        arguments,
                        ..declaration(&key.upstream_name)
                    })
                    .await?;
                let warning = format!(
                    "the upstream had no queue '{}', so the link declared it; check the name",
                    key.upstream_name
                );
                tracing::info!(link = %key, "{warning}");
                worker.status.progress().warning = Some(warning);
            }
            result => drop(result?),
        }
        Ok(Self {
            rewriter: Rewriter::new(&worker.definition, uri),
        })
    }

    fn wants_messages(worker: &LinkWorker) -> bool {
        let (key, node) = (&worker.definition.key, &worker.node);
        let queue = node.topology().read(|topology| {
            topology
                .queue(&key.vhost, &key.name)
                .map(|queue| (queue.id, queue.set()))
        });
        queue
            .and_then(|(queue, set)| node.queue_demand(queue, set))
            .is_some_and(|demand| demand.wants_messages)
    }

    async fn has_consumers(worker: &LinkWorker) -> Result<bool, EndpointError> {
        let key = &worker.definition.key;
        let client = DirectClient::operator(&worker.node, &key.vhost);
        let Some((_, queue)) = client.queue(&key.name) else {
            return Ok(false);
        };
        let [_, _, consumers] = client.counts(&queue).await?;
        Ok(consumers > 0)
    }

    pub async fn run(&self, worker: &LinkWorker, relay: &mut Relay) -> Result<!, EndpointError> {
        let (queue, settings) = (
            &worker.definition.key.upstream_name,
            &worker.definition.upstream,
        );
        let arguments = table([
            ("x-priority", AMQPValue::LongLongInt(-1)),
            self.rewriter.sequence_argument(),
        ]);
        // The time of the next request for the upstream's backlog, unless one is in progress.
        let mut backoff = Backoff::new(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        let (mut check_interval, mut next_count) = (backoff.next_pause(), Some(Instant::now()));
        loop {
            match (Self::wants_messages(worker), relay.from.is_consuming()) {
                (true, false) if relay.pending() == 0 => {
                    let consume = relay.from.consume(
                        queue,
                        &settings.consumer_tag,
                        settings.prefetch.unwrap_or(DEFAULT_PREFETCH),
                        &arguments,
                    );
                    relay.to.serve_during(consume).await?;
                }
                (false, true) => relay.cancel().await?,
                _ => {}
            }
            if next_count.take_if(|at| *at <= Instant::now()).is_some() {
                // Without a local consumer, nothing makes room for refused messages, and the upstream's consumers may want them.
                if relay.has_refused()
                    && !relay.from.is_consuming()
                    && !relay.from.serve_during(Self::has_consumers(worker)).await?
                {
                    relay.requeue_refused();
                }
                relay
                    .from
                    .send(ChannelRequest::DeclareQueue(passive_declaration(queue)));
            }
            tokio::select! {
                event = relay.next(usize::MAX) => match event? {
                    RelayEvent::Deliveries(batch) => {
                        relay.forward(batch, |one| Disposition::Publish(self.rewriter.for_queue(one)));
                    }
                    RelayEvent::Settled(Settled { forwarded: 0, .. }) => {}
                    RelayEvent::Settled(Settled { forwarded: count, .. }) => {
                        let mut progress = worker.status.progress();
                        (progress.forwarded, progress.warning) = (progress.forwarded + count, None);
                        backoff.reset();
                        check_interval = backoff.next_pause();
                    }
                    RelayEvent::Answer(answer) => {
                        worker.record_lag(relay, DeclaredQueue::from_answer(answer).unwrap_or_default().ready);
                        next_count = Some(Instant::now() + LAG_INTERVAL);
                    }
                },
                () = sleep(check_interval) => check_interval = backoff.next_pause(),
            }
        }
    }
}
