//! Runs one shovel: declares its queues, reports its state, and deletes it when it has finished.
//!
//! The message transfer itself is in `transfer`.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::definition::{DeleteAfter, ShovelDefinition, ShovelDestination, ShovelSource};
use super::forward::Forwarding;
use super::results::ShovelResults;
use super::status::{ShovelProgress, ShovelStatus, endpoints};
use super::transfer::{ShovelTransfer, TransferEnd};
use super::{COMPONENT, ShovelOrigin, shovel_type};
use leveret_amqp::value::table;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_api_types::shovels::{EndedShovel, ShovelRowState};
use leveret_base::{BrokerError, Clock, WallClock};
use leveret_client::{ChannelRequest, QueueDeclaration};
use leveret_core::{Broker, BrokerEvent, DirectClient};
use leveret_endpoint::BrokerUri;
use leveret_endpoint::EndpointError;
use leveret_endpoint::{
    BlockedProbe, Endpoint, Link, Relay, Terminus, bind_queue, declaration, run_link,
};
use leveret_topology::{SettingsCommand, TopologyCommand};

const DELETE_RETRY_DELAY: Duration = Duration::from_secs(1);
const FULL: &str = "the shovel reached its limit of skipped messages and requeued them; remove them from the queue to reach the \
                    messages behind them";

pub(super) struct ShovelWorker {
    pub node: Arc<Broker>,
    pub vhost: String,
    pub name: String,
    pub origin: ShovelOrigin,
    /// The default for `src-predeclared` and `dest-predeclared`.
    pub predeclared: bool,
    pub status: Arc<ShovelStatus>,
    /// The store for the shovel's final result.
    pub results: Arc<ShovelResults>,
}

/// The attempts of one shovel.
struct Attempts<'a> {
    worker: &'a ShovelWorker,
    definition: &'a ShovelDefinition,
    transfer: Option<ShovelTransfer<'a>>,
    /// The reason why the current attempt has ended, unless it failed.
    end: Option<TransferEnd>,
    /// The number of messages that were forwarded before the last failure.
    forwarded_earlier: u64,
    last_error: String,
}

impl Link for Attempts<'_> {
    const STOP_TIMEOUT: Duration = Duration::from_secs(5);

    async fn connect(&mut self) -> Result<Relay, EndpointError> {
        self.worker.set_state(ShovelRowState::Starting, None);
        let (relay, transfer) = self
            .worker
            .open(self.definition, self.forwarded_earlier)
            .await?;
        self.transfer = Some(transfer);
        Ok(relay)
    }

    async fn transfer(
        &mut self,
        relay: &mut Relay,
        stop: &CancellationToken,
    ) -> Result<(), EndpointError> {
        if let Some(mut transfer) = self.transfer.take() {
            self.end = Some(transfer.run(relay, &self.worker.status, stop).await?);
        }
        Ok(())
    }

    async fn finish(&mut self, relay: Relay) -> Result<(), EndpointError> {
        let unfinished = relay.unfinished();
        let forwarded = relay.finish().await?;
        let mut progress = self.worker.status.current_progress();
        progress.forwarded += forwarded;
        progress.pending = 0;
        progress.undo_examined(unfinished - forwarded);
        self.worker.status.progress(progress);
        Ok(())
    }

    fn reconnect_delay(&self, _: Duration) -> Option<Duration> {
        self.definition.reconnect_delay
    }

    fn report_failure(&mut self, error: &EndpointError, pause: Option<Duration>) {
        let ShovelWorker {
            vhost,
            name,
            status,
            ..
        } = self.worker;
        self.end = None;
        self.forwarded_earlier += status.current_progress().forwarded;
        status.progress(ShovelProgress::default());
        let reason = error.to_string();
        let next = match pause {
            Some(pause) => format!("retrying in {} s", pause.as_secs()),
            None => "it will not restart automatically".to_owned(),
        };
        // A repeated failure is a warning only once, unless it lengthens the pause.
        if reason == self.last_error && pause == self.definition.reconnect_delay {
            tracing::debug!(vhost, name, reason, "shovel failed again");
        } else {
            tracing::warn!(vhost, name, error = reason, "shovel failed; {next}");
        }
        self.last_error.clone_from(&reason);
        self.worker.set_terminated(reason);
    }
}

impl ShovelWorker {
    pub(super) async fn run(self, stop: CancellationToken) {
        let (vhost, name) = (&self.vhost, &self.name);
        let parsed = match &self.origin {
            ShovelOrigin::Parameter(value) => ShovelDefinition::parse(name, value),
            ShovelOrigin::Static(term) => ShovelDefinition::parse_static(name, term),
        };
        let definition = match parsed {
            Ok(definition) => definition,
            // The parameter was stored without validation.
            Err(error) => return self.set_terminated(error.to_string()),
        };
        let mut attempts = Attempts {
            worker: &self,
            definition: &definition,
            transfer: None,
            end: None,
            forwarded_earlier: 0,
            last_error: String::new(),
        };
        let is_closed = run_link(&self.node, &mut attempts, &stop).await;
        match attempts.end.filter(|_| is_closed) {
            Some(TransferEnd::Completed) => {
                // Record the result first, because a client that sees the shovel disappear will request it.
                self.record_result(true, attempts.forwarded_earlier);
                if matches!(self.origin, ShovelOrigin::Static(_)) {
                    return self.set_terminated(
                        "the shovel has moved the messages that its delete_after asks for"
                            .to_owned(),
                    );
                }
                tokio::select! {
                    () = self.delete_finished() => {}
                    () = async { stop.cancelled().await; tokio::time::sleep(Attempts::STOP_TIMEOUT).await } => {}
                    () = self.node.supervisor.stopping() => {}
                }
            }
            Some(TransferEnd::Stopped) => self.record_result(false, attempts.forwarded_earlier),
            Some(TransferEnd::HeldLimitReached) => {
                tracing::warn!(vhost, name, "shovel stopped: {FULL}");
                self.set_terminated(FULL.to_owned());
            }
            None => {}
        }
    }

    /// Deletes the shovel's parameter, which would run it again after a restart.
    async fn delete_finished(&self) {
        while let Err(error) = self.delete_parameter().await {
            tracing::warn!(vhost = self.vhost, name = self.name, %error, "failed to delete a finished shovel; retrying");
            tokio::time::sleep(DELETE_RETRY_DELAY).await;
        }
    }

    /// Records the shovel's result. `forwarded_earlier` counts the messages forwarded before its last failure.
    fn record_result(&self, completed: bool, forwarded_earlier: u64) {
        let progress = self.status.current_progress();
        self.results.record(EndedShovel {
            vhost: self.vhost.clone(),
            name: self.name.clone(),
            node: String::new(),
            ended_at: WallClock.now().0,
            stopped: !completed,
            forwarded: forwarded_earlier + progress.forwarded,
            skipped: progress.examined.saturating_sub(progress.forwarded),
        });
    }

    fn set_state(&self, state: ShovelRowState, destination: Option<BlockedProbe>) {
        self.node.emit(|| {
            let event = BrokerEvent::new("shovel.worker.status")
                .text("vhost", &self.vhost)
                .text("name", &self.name)
                .text("status", state.name());
            match &state {
                ShovelRowState::Terminated { reason } => event.text("reason", reason),
                _ => event,
            }
        });
        self.status.set(state, destination);
    }

    fn set_terminated(&self, reason: String) {
        self.set_state(ShovelRowState::Terminated { reason }, None);
    }

    /// Deletes the parameter of a finished shovel, unless its definition has changed since.
    async fn delete_parameter(&self) -> Result<(), BrokerError> {
        let (vhost, name) = (self.vhost.clone(), self.name.clone());
        let topology = self.node.topology();
        let same = topology.read(|topology| {
            let known = topology
                .parameter_table()
                .parameter(COMPONENT, &vhost, &name);
            matches!(&self.origin, ShovelOrigin::Parameter(value) if known == Some(value))
        });
        if !same {
            return Ok(());
        }
        tracing::info!(vhost, name, "shovel finished moving its messages");
        let delete = SettingsCommand::DeleteParameter {
            component: COMPONENT.to_owned(),
            vhost: vhost.clone(),
            name: name.clone(),
        };
        let direct = DirectClient::operator(&self.node, &vhost);
        direct
            .change_topology(TopologyCommand::Settings(delete))
            .await
            .map(drop)
    }

    /// Connects, declares the queues and starts the consumer. `forwarded_earlier` counts the messages of the earlier attempts.
    async fn open<'a>(
        &self,
        definition: &'a ShovelDefinition,
        forwarded_earlier: u64,
    ) -> Result<(Relay, ShovelTransfer<'a>), EndpointError> {
        let pick_random = |uris: &[BrokerUri]| {
            let at = rand::random_range(0..uris.len().max(1));
            uris.get(at)
                .cloned()
                .ok_or(EndpointError::Other("no address"))
        };
        let (source_uri, destination_uri) = (
            pick_random(&definition.source_uris)?,
            pick_random(&definition.destination_uris)?,
        );
        let wanted = match definition.delete_after {
            DeleteAfter::Messages(count) => Some(count.saturating_sub(forwarded_earlier)),
            _ => None,
        };
        let source = match &definition.source {
            ShovelSource::Address(address) => Some(Terminus::Source(address.clone(), wanted)),
            _ => None,
        };
        let mut from = self.connect("source", &source_uri, source).await?;
        let connect = self.connect("destination", &destination_uri, self.target(definition));
        let mut to = from.serve_during(connect).await?;
        from.serve_during(declare_all(&mut to, &definition.declarations[1]))
            .await?;
        let mut running = endpoints(definition, &source_uri, &destination_uri);
        if let ShovelDestination::Queue { name, arguments } = &definition.destination {
            let predeclared = definition.destination_predeclared;
            let predeclared = predeclared.unwrap_or(self.predeclared);
            let ensure = ensure_queue(&mut to, name, arguments, predeclared);
            running.dest_queue_declared = from.serve_during(ensure).await?.is_none();
        }
        let prepare = prepare_source(&mut from, definition, self.predeclared);
        let (queue, found) = to.serve_during(prepare).await?;
        running.src_queue_declared = found.is_none();
        if let (ShovelSource::Queue { name, .. }, None) = (&definition.source, found) {
            // RabbitMQ's shovel also declares a missing queue, so a mistyped name is not an error.
            running.warning = Some(format!(
                "the source queue '{name}' did not exist, so the shovel declared it, and no message has arrived; check src-queue"
            ));
        }
        let ready = found.unwrap_or(0);
        let progress = ShovelProgress {
            remaining: match definition.delete_after {
                DeleteAfter::Never => None,
                // The ready count does not include retained messages, so run until there are no more.
                DeleteAfter::QueueLength if definition.rewind_to.is_some() => None,
                DeleteAfter::QueueLength => Some(ready),
                DeleteAfter::Messages(_) => wanted,
            },
            ..ShovelProgress::default()
        };
        let mut relay = Relay::new(from, to, definition.ack_mode);
        relay.only_reads = definition.read_only;
        relay.keeps_returned = definition.destination == ShovelDestination::OriginalQueue;
        let entry = self.shovelled_entry(definition, &source_uri, &destination_uri);
        let mut transfer = ShovelTransfer::new(
            definition,
            Forwarding::new(definition, entry),
            queue.clone(),
            progress,
        );
        transfer.consume(&mut relay).await?;
        self.status.progress(progress);
        let state = ShovelRowState::Running(running);
        self.set_state(state, Some(relay.to.blocked_probe()));
        let (vhost, name) = (&self.vhost, &self.name);
        tracing::info!(
            vhost,
            name,
            from = source_uri.redacted,
            to = destination_uri.redacted,
            "shovel started"
        );
        if found.is_none() {
            let queue = queue.as_str();
            tracing::warn!(
                vhost,
                name,
                queue,
                "shovel declared its source queue, which did not exist; check src-queue for a typo"
            );
        }
        Ok((relay, transfer))
    }

    async fn connect(
        &self,
        end: &'static str,
        uri: &BrokerUri,
        terminus: Option<Terminus>,
    ) -> Result<Endpoint, EndpointError> {
        let name = format!("Shovel {}", self.name);
        match terminus {
            Some(terminus) => Endpoint::attach(&self.node, end, uri, &name, terminus).await,
            None => Endpoint::connect(&self.node, end, uri, &name).await,
        }
    }

    /// Returns the destination if it uses AMQP 1.0. Annotations then record this hop.
    fn target(&self, definition: &ShovelDefinition) -> Option<Terminus> {
        let ShovelDestination::Address(address) = &definition.destination else {
            return None;
        };
        let mut overrides = definition.overrides.clone();
        if definition.forward_headers {
            overrides.annotate("x-opt-shovelled-by", &self.node.cluster_name());
            overrides.annotate("x-opt-shovel-type", shovel_type(&self.vhost));
            overrides.annotate("x-opt-shovel-name", &self.name);
        }
        Some(Terminus::Target(address.clone(), overrides))
    }

    /// Builds the `x-shovelled` entry that records this hop.
    fn shovelled_entry(
        &self,
        definition: &ShovelDefinition,
        source: &BrokerUri,
        destination: &BrokerUri,
    ) -> Option<AMQPValue> {
        if !definition.forward_headers
            || matches!(definition.destination, ShovelDestination::Address(_))
        {
            return None;
        }
        let mut rows = vec![
            ("shovelled-by", self.node.cluster_name()),
            ("shovel-type", shovel_type(&self.vhost).to_owned()),
            ("shovel-name", self.name.clone()),
            ("shovel-vhost", self.vhost.clone()),
            ("src-uri", source.redacted.clone()),
            ("dest-uri", destination.redacted.clone()),
        ];
        rows.extend(definition.fields());
        let entry =
            |(key, value): (&'static str, String)| (key, AMQPValue::LongString(value.into()));
        Some(AMQPValue::FieldTable(table(rows.into_iter().map(entry))))
    }
}

/// Returns the number of ready messages in a queue, or `None` if the queue did not exist and was declared.
async fn ensure_queue(
    endpoint: &mut Endpoint,
    queue: &str,
    arguments: &FieldTable,
    predeclared: bool,
) -> Result<Option<u64>, EndpointError> {
    match endpoint.inspect_queue(queue).await {
        Ok(found) => Ok(Some(found.ready)),
        Err(error) if predeclared || !error.has_code(404) => Err(error),
        Err(_) => {
            let durable = QueueDeclaration {
                durable: true,
                arguments: arguments.clone(),
                ..declaration(queue)
            };
            endpoint.declare_queue(durable).await?;
            Ok(None)
        }
    }
}

/// Makes a static shovel's declarations, and returns the last queue among them. As in AMQP 0-9-1, an empty name stands for that queue.
async fn declare_all(
    endpoint: &mut Endpoint,
    declarations: &[ChannelRequest],
) -> Result<String, EndpointError> {
    let mut last_queue = String::new();
    for request in declarations.iter().cloned() {
        match request {
            ChannelRequest::DeclareQueue(queue) => {
                last_queue = endpoint.declare_queue(queue).await?.name
            }
            ChannelRequest::BindQueue(mut binding) if binding.destination.is_empty() => {
                binding.destination.clone_from(&last_queue);
                if binding.routing_key.is_empty() {
                    binding.routing_key.clone_from(&last_queue);
                }
                endpoint.call(ChannelRequest::BindQueue(binding)).await?;
            }
            other => _ = endpoint.call(other).await?,
        }
    }
    Ok(last_queue)
}

/// Prepares the source. Returns its queue, and the result of [`ensure_queue`] for it.
async fn prepare_source(
    source: &mut Endpoint,
    definition: &ShovelDefinition,
    predeclared: bool,
) -> Result<(String, Option<u64>), EndpointError> {
    let last_declared = declare_all(source, &definition.declarations[0]).await?;
    match &definition.source {
        ShovelSource::Queue { name, arguments } => {
            let name = if name.is_empty() {
                &last_declared
            } else {
                name
            };
            let predeclared = definition.source_predeclared.unwrap_or(predeclared);
            let ready = ensure_queue(source, name, arguments, predeclared).await?;
            Ok((name.clone(), ready))
        }
        ShovelSource::Exchange { name, key } => {
            let exclusive = QueueDeclaration {
                exclusive: true,
                ..declaration("")
            };
            let queue = source.declare_queue(exclusive).await?.name;
            source.call(bind_queue(&queue, name, key)).await?;
            Ok((queue, Some(0)))
        }
        ShovelSource::Address(address) => Ok((address.clone(), Some(0))),
    }
}
