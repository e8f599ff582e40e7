//! Runs one shovel: connects, transfers messages, and restarts after a failure until it is stopped or finished.
//!
//! The message transfer itself is in `transfer`.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::COMPONENT;
use super::definition::{AckMode, DeleteAfter, ShovelDefinition, ShovelDestination, ShovelSource};
use super::forward::Forwarding;
use super::results::{FinishedShovel, ShovelResults};
use super::status::{DeclaredQueues, ShovelProgress, ShovelState, ShovelStatus};
use super::transfer::{HeldMessages, InFlight, ShovelTransfer, TransferEnd};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, Clock, WallClock};
use leveret_client::{BindingRequest, ChannelRequest, QueueDeclaration};
use leveret_core::{Broker, BrokerEvent, DirectClient};
use leveret_endpoint::BrokerUri;
use leveret_endpoint::EndpointError;
use leveret_endpoint::{BlockedProbe, Endpoint, RedeliveryBackoff, declaration};
use leveret_topology::{SettingsCommand, TopologyCommand};

/// The time that a stopped shovel waits for messages in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(1);
const AMQP10_UNSUPPORTED: &str = "AMQP 1.0 is not supported";
const FULL: &str = "the shovel reached its limit of skipped messages and requeued them; remove them from the queue to reach the \
                    messages behind them";

pub(super) struct ShovelWorker {
    pub node: Arc<Broker>,
    pub vhost: String,
    pub name: String,
    /// The value of the shovel's parameter.
    pub value: AMQPValue,
    /// The default for `src-predeclared` and `dest-predeclared`.
    pub predeclared: bool,
    pub status: Arc<ShovelStatus>,
    /// The store for the shovel's final result.
    pub results: Arc<ShovelResults>,
}

impl ShovelWorker {
    pub(super) async fn run(self, stop: CancellationToken) {
        let stopped = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            () = self.run_with_restarts(&stop) => {}
            () = stopped => {}
            () = self.node.supervisor.stopping() => {}
        }
    }

    async fn run_with_restarts(&self, stop: &CancellationToken) {
        let (vhost, name) = (&self.vhost, &self.name);
        let definition = match ShovelDefinition::parse(name, &self.value) {
            Ok(definition) => definition,
            // The parameter was stored without validation.
            Err(error) => return self.set_terminated(error.to_string()),
        };
        if matches!(definition.source, ShovelSource::Address(_))
            || matches!(definition.destination, ShovelDestination::Address(_))
        {
            return self.set_terminated(AMQP10_UNSUPPORTED.to_owned());
        }
        let (mut last_reason, mut forwarded_earlier) = (String::new(), 0);
        let mut backoff = RedeliveryBackoff::default();
        while !stop.is_cancelled() {
            self.set_state(ShovelState::Starting, None);
            let result = self
                .attempt(&definition, forwarded_earlier, &mut backoff, stop)
                .await;
            let delay = definition
                .reconnect_delay
                .map(|delay| backoff.take_pause(delay));
            match result {
                Ok(TransferEnd::Completed) => {
                    // Record the result first, because a client that sees the shovel disappear will request it.
                    self.record_result(true, forwarded_earlier);
                    // A parameter that stays would run the shovel again after a restart.
                    while let Err(error) = self.delete_parameter().await {
                        tracing::warn!(vhost, name, %error, "failed to delete a finished shovel; retrying");
                        tokio::time::sleep(DELETE_RETRY_DELAY).await;
                    }
                    return;
                }
                Ok(TransferEnd::Stopped) => return self.record_result(false, forwarded_earlier),
                Ok(TransferEnd::HeldLimitReached) => {
                    tracing::warn!(vhost, name, "shovel stopped: {FULL}");
                    return self.set_terminated(FULL.to_owned());
                }
                Err(error) => {
                    forwarded_earlier += self.status.current_progress().forwarded;
                    self.status.progress(ShovelProgress::default());
                    let reason = error.to_string();
                    let next = match delay {
                        Some(delay) => format!("retrying in {} s", delay.as_secs()),
                        None => "it will not restart automatically".to_owned(),
                    };
                    // Log a repeated failure as a warning only once, unless it lengthens the pause.
                    match reason == last_reason && delay == definition.reconnect_delay {
                        true => tracing::debug!(vhost, name, reason, "shovel failed again"),
                        false => {
                            tracing::warn!(vhost, name, error = reason, "shovel failed; {next}");
                        }
                    }
                    last_reason.clone_from(&reason);
                    self.set_terminated(reason);
                }
            }
            let Some(delay) = delay else {
                return;
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    /// Records the shovel's result. `forwarded_earlier` counts the messages forwarded before its last failure.
    fn record_result(&self, completed: bool, forwarded_earlier: u64) {
        let ShovelProgress {
            forwarded,
            examined: looked,
            ..
        } = self.status.current_progress();
        self.results.record(FinishedShovel {
            vhost: self.vhost.clone(),
            name: self.name.clone(),
            at: WallClock.now(),
            completed,
            forwarded: forwarded_earlier + forwarded,
            skipped: looked.saturating_sub(forwarded),
        });
    }

    fn set_state(&self, state: ShovelState, destination: Option<BlockedProbe>) {
        self.node.emit(|| {
            let event = BrokerEvent::new("shovel.worker.status")
                .text("vhost", &self.vhost)
                .text("name", &self.name)
                .text("status", state.name());
            match &state {
                ShovelState::Terminated { reason } => event.text("reason", reason),
                _ => event,
            }
        });
        self.status.set(state, destination);
    }

    fn set_terminated(&self, reason: String) {
        self.set_state(ShovelState::Terminated { reason }, None);
    }

    /// Deletes the parameter of a finished shovel, unless its definition has changed since.
    async fn delete_parameter(&self) -> Result<(), BrokerError> {
        let (vhost, name) = (self.vhost.clone(), self.name.clone());
        let topology = self.node.topology();
        let same = topology.read(|topology| {
            let known = topology.parameter(COMPONENT, &vhost, &name);
            known == Some(&self.value)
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

    /// Makes one attempt: connects, declares the queues and transfers messages. `forwarded_earlier` counts those of the earlier attempts.
    async fn attempt(
        &self,
        definition: &ShovelDefinition,
        forwarded_earlier: u64,
        backoff: &mut RedeliveryBackoff,
        stop: &CancellationToken,
    ) -> Result<TransferEnd, EndpointError> {
        let connection_name = format!("Shovel {}", self.name);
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
        let mut from =
            Endpoint::connect(&self.node, "source", &source_uri, &connection_name).await?;
        let connect = Endpoint::connect(
            &self.node,
            "destination",
            &destination_uri,
            &connection_name,
        );
        let mut to = from.serve_during(connect).await?;
        let mut declared = DeclaredQueues::default();
        if let ShovelDestination::Queue { name, arguments } = &definition.destination {
            let predeclared = definition.destination_predeclared;
            let predeclared = predeclared.unwrap_or(self.predeclared);
            let ensure = ensure_queue(&mut to, name, arguments, predeclared);
            declared.destination = from.serve_during(ensure).await?.is_none();
        }
        let prepare = prepare_source(&mut from, definition, self.predeclared);
        let (queue, found) = to.serve_during(prepare).await?;
        declared.source = found.is_none();
        let ready = found.unwrap_or(0);
        let progress = ShovelProgress {
            remaining: match definition.delete_after {
                DeleteAfter::Never => None,
                // The ready count does not include retained messages, so run until there are no more.
                DeleteAfter::QueueLength if definition.rewind_to.is_some() => None,
                DeleteAfter::QueueLength => Some(ready),
                DeleteAfter::Messages(count) => Some(count.saturating_sub(forwarded_earlier)),
            },
            ..ShovelProgress::default()
        };
        let confirms = definition.ack_mode == AckMode::OnConfirm;
        let is_blocked = to.start_publishing(confirms);
        let consume = from.consume(
            &queue,
            "",
            definition.prefetch,
            &definition.consumer_arguments,
        );
        to.serve_during(consume).await?;
        self.status.progress(progress);
        let state = ShovelState::Running {
            source: source_uri.redacted.clone(),
            destination: destination_uri.redacted.clone(),
            definition: Box::new(definition.clone()),
            declared,
        };
        self.set_state(state, Some(is_blocked));
        let (vhost, name) = (&self.vhost, &self.name);
        tracing::info!(
            vhost,
            name,
            from = source_uri.redacted,
            to = destination_uri.redacted,
            "shovel started"
        );
        if declared.source {
            let queue = queue.as_str();
            tracing::warn!(
                vhost,
                name,
                queue,
                "shovel declared its source queue, which did not exist; check src-queue for a typo"
            );
        }
        let shovelled_entry = self.shovelled_entry(definition, &source_uri, &destination_uri);
        let transfer = ShovelTransfer {
            definition,
            forwarding: Forwarding::new(definition, shovelled_entry),
            from: &mut from,
            to: &mut to,
            queue,
            progress,
            held: HeldMessages::default(),
            in_flight: InFlight::default(),
        };
        let end = match transfer.transfer(&self.status, stop).await {
            Err(error) if !definition.read_only => {
                from.abandon(backoff).await;
                return Err(error);
            }
            end => end?,
        };
        // The close follows the acks, so once it completes the broker has received them.
        tokio::try_join!(from.close(), to.close())?;
        Ok(end)
    }

    /// Builds the `x-shovelled` entry that records this hop.
    fn shovelled_entry(
        &self,
        definition: &ShovelDefinition,
        source: &BrokerUri,
        destination: &BrokerUri,
    ) -> Option<AMQPValue> {
        if !definition.forward_headers {
            return None;
        }
        let mut rows = vec![
            ("shovelled-by", self.node.cluster_name()),
            ("shovel-type", "dynamic".to_owned()),
            ("shovel-name", self.name.clone()),
            ("shovel-vhost", self.vhost.clone()),
            ("src-uri", source.redacted.clone()),
            ("dest-uri", destination.redacted.clone()),
        ];
        rows.extend(definition.fields());
        let mut table = FieldTable::default();
        for (key, value) in rows {
            table.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        Some(AMQPValue::FieldTable(table))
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

/// Prepares the source. Returns its queue, and the result of [`ensure_queue`] for it.
async fn prepare_source(
    source: &mut Endpoint,
    definition: &ShovelDefinition,
    predeclared: bool,
) -> Result<(String, Option<u64>), EndpointError> {
    match &definition.source {
        ShovelSource::Queue { name, arguments } => {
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
            let binding = BindingRequest {
                source: name.clone(),
                destination: queue.clone(),
                routing_key: key.clone(),
                arguments: FieldTable::default(),
            };
            source.call(ChannelRequest::BindQueue(binding)).await?;
            Ok((queue, Some(0)))
        }
        ShovelSource::Address(_) => Err(EndpointError::Other(AMQP10_UNSUPPORTED)),
    }
}
