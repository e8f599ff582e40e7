//! One shovel: connects, carries, and starts again after a failure until it is told to stop or has done its work.
//!
//! Not here: what it does with the messages (carry.rs).

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{
    BasicQosOptions, ConfirmSelectOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection};
use tokio_util::sync::CancellationToken;

use super::COMPONENT;
use super::carry::{End, Ends, Held, consume};
use super::client::{Fault, connect};
use super::definition::{AckMode, Definition, DeleteAfter, Destination, Source};
use super::results::{Ended, Results};
use super::status::{Declared, Progress, State, Status};
use super::uri::Uri;
use leveret_base::{Clock, WallClock};
use leveret_core::{Direct, Node};
use leveret_topology::{SettingsCommand, TopologyCommand};

/// What is on its way when a shovel is stopped is waited for so long.
const STOP_LIMIT: Duration = Duration::from_secs(5);
const NOT_SPOKEN: &str = "AMQP 1.0 is not supported";
const FULL: &str = "the shovel reached its limit of skipped messages and requeued them; remove them from the queue to reach the \
                    messages behind them";

pub(super) struct Worker {
    pub node: Arc<Node>,
    pub vhost: String,
    pub name: String,
    /// What its parameter says.
    pub value: AMQPValue,
    /// What holds where it does not say.
    pub predeclared: bool,
    pub status: Arc<Status>,
    /// Where it notes what it did.
    pub results: Arc<Results>,
}

impl Worker {
    pub(super) async fn run(self, stop: CancellationToken) {
        let stopped = async {
            stop.cancelled().await;
            tokio::time::sleep(STOP_LIMIT).await;
        };
        tokio::select! {
            () = self.work(&stop) => {}
            () = stopped => {}
            () = self.node.supervisor.stopping() => {}
        }
    }

    async fn work(&self, stop: &CancellationToken) {
        let (vhost, name) = (&self.vhost, &self.name);
        let definition = match Definition::read(name, &self.value) {
            Ok(definition) => definition,
            // It came in before it was checked.
            Err(reason) => return self.terminated(reason),
        };
        if matches!(definition.source, Source::Address(_))
            || matches!(definition.destination, Destination::Address(_))
        {
            return self.terminated(NOT_SPOKEN.to_owned());
        }
        let (mut said, mut before) = (String::new(), 0);
        while !stop.is_cancelled() {
            self.status.set(State::Starting, None);
            match self.attempt(&definition, stop).await {
                Ok(End::Through) => {
                    // Before it is gone: who sees that asks for it.
                    self.note(true, before);
                    return self.done().await;
                }
                Ok(End::Stopped) => return self.note(false, before),
                Ok(End::Full) => {
                    tracing::warn!(vhost, name, "shovel stopped: {FULL}");
                    return self.terminated(FULL.to_owned());
                }
                Err(fault) => {
                    before += self.status.so_far().forwarded;
                    self.status.progress(Progress::default());
                    let reason = fault.to_string();
                    let next = match definition.reconnect_delay {
                        Some(delay) => format!("retrying in {} s", delay.as_secs()),
                        None => "it will not restart automatically".to_owned(),
                    };
                    // What goes on is said once.
                    match reason == said {
                        true => tracing::debug!(vhost, name, reason, "shovel failed again"),
                        false => {
                            tracing::warn!(vhost, name, error = reason, "shovel failed; {next}");
                        }
                    }
                    said.clone_from(&reason);
                    self.terminated(reason);
                }
            }
            let Some(delay) = definition.reconnect_delay else {
                return;
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    /// Keeps what it did; `before`: messages that went before it last failed.
    fn note(&self, through: bool, before: u64) {
        let Progress {
            forwarded, looked, ..
        } = self.status.so_far();
        self.results.note(Ended {
            vhost: self.vhost.clone(),
            name: self.name.clone(),
            at: WallClock.now(),
            through,
            forwarded: before + forwarded,
            stayed: looked.saturating_sub(forwarded),
        });
    }

    fn terminated(&self, reason: String) {
        self.status.set(State::Terminated { reason }, None);
    }

    /// Its work is done: it goes, if it is still the one that was asked for.
    async fn done(&self) {
        let (vhost, name) = (self.vhost.clone(), self.name.clone());
        let topology = &self.node.cluster.topology;
        let same = topology.read(|topology| {
            let known = topology.parameter(COMPONENT, &vhost, &name);
            known == Some(&self.value)
        });
        if !same {
            return;
        }
        tracing::info!(vhost, name, "shovel finished moving its messages");
        let delete = SettingsCommand::DeleteParameter {
            component: COMPONENT.to_owned(),
            vhost: vhost.clone(),
            name: name.clone(),
        };
        let direct = Direct::operator(&self.node, &vhost);
        if let Err(error) = direct.change(TopologyCommand::Settings(delete)).await {
            tracing::warn!(vhost, name, %error, "failed to delete a finished shovel");
        }
    }

    /// From connecting to the end of its work.
    async fn attempt(
        &self,
        definition: &Definition,
        stop: &CancellationToken,
    ) -> Result<End, Fault> {
        let title = format!("Shovel {}", self.name);
        let any = |uris: &[Uri]| {
            let at = rand::random_range(0..uris.len().max(1));
            uris.get(at).cloned().ok_or(Fault::Other("no address"))
        };
        let (source_uri, destination_uri) = (
            any(&definition.source_uris)?,
            any(&definition.destination_uris)?,
        );
        let source = connect(&self.node, "source", &source_uri, &title).await?;
        let destination = connect(&self.node, "destination", &destination_uri, &title).await?;
        let from = source.create_channel().await?;
        let to = destination.create_channel().await?;
        let mut declared = Declared::default();
        if let Destination::Queue { name, arguments } = &definition.destination {
            let predeclared = definition.destination_predeclared;
            let predeclared = predeclared.unwrap_or(self.predeclared);
            declared.destination = ensure(&destination, name, arguments, predeclared)
                .await?
                .is_none();
        }
        let (queue, found) = prepare(&source, &from, definition, self.predeclared).await?;
        declared.source = found.is_none();
        let ready = found.unwrap_or(0);
        let progress = Progress {
            remaining: match definition.delete_after {
                DeleteAfter::Never => None,
                // What is ready says nothing of the past: it goes on until there is no more.
                DeleteAfter::QueueLength if definition.rewind_to.is_some() => None,
                DeleteAfter::QueueLength => Some(ready),
                DeleteAfter::Messages(count) => Some(count),
            },
            ..Progress::default()
        };
        if definition.ack_mode == AckMode::OnConfirm {
            to.confirm_select(ConfirmSelectOptions::default()).await?;
        }
        from.basic_qos(definition.prefetch, BasicQosOptions::default())
            .await?;
        let consumer = consume(&from, &queue, &definition.consumer_arguments).await?;
        self.status.progress(progress);
        let state = State::Running {
            source: source_uri.shown.clone(),
            destination: destination_uri.shown.clone(),
            definition: Box::new(definition.clone()),
            declared,
        };
        self.status.set(state, Some(destination.status().clone()));
        let (vhost, name) = (&self.vhost, &self.name);
        tracing::info!(
            vhost,
            name,
            from = source_uri.shown,
            to = destination_uri.shown,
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
        let ends = Ends {
            definition,
            from,
            to,
            queue,
            consumer,
            row: self.row(definition, &source_uri, &destination_uri),
            progress,
            held: Held::default(),
        };
        let lost = destination.events_listener().boxed();
        // A channel that nobody has closes itself, and a connection cannot be closed meanwhile.
        let _open = ends.from.clone();
        let end = ends.carry(&self.status, lost, stop).await?;
        // Behind the acks: what is closed has taken them.
        source.close(200, "shovel is done".into()).await?;
        destination.close(200, "shovel is done".into()).await?;
        Ok(end)
    }

    /// What tells where a message has been.
    fn row(&self, definition: &Definition, source: &Uri, destination: &Uri) -> Option<AMQPValue> {
        if !definition.forward_headers {
            return None;
        }
        let mut rows = vec![
            ("shovelled-by", self.node.cluster_name()),
            ("shovel-type", "dynamic".to_owned()),
            ("shovel-name", self.name.clone()),
            ("shovel-vhost", self.vhost.clone()),
            ("src-uri", source.shown.clone()),
            ("dest-uri", destination.shown.clone()),
        ];
        rows.extend(definition.places());
        let mut table = FieldTable::default();
        for (key, value) in rows {
            table.insert(key.into(), AMQPValue::LongString(value.into()));
        }
        Some(AMQPValue::FieldTable(table))
    }
}

/// Returns the number of ready messages in a queue, or `None` if the queue did not exist and was declared.
async fn ensure(
    connection: &Connection,
    queue: &str,
    arguments: &FieldTable,
    predeclared: bool,
) -> Result<Option<u64>, Fault> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    // A refusal ends the channel.
    let channel = connection.create_channel().await?;
    let found = channel
        .queue_declare(queue.into(), passive, FieldTable::default())
        .await;
    match found {
        Ok(found) => Ok(Some(u64::from(found.message_count()))),
        Err(error) if predeclared => Err(error.into()),
        Err(_) => {
            let channel = connection.create_channel().await?;
            let durable = QueueDeclareOptions {
                durable: true,
                ..QueueDeclareOptions::default()
            };
            channel
                .queue_declare(queue.into(), durable, arguments.clone())
                .await?;
            Ok(None)
        }
    }
}

/// Prepares the source. Returns its queue, and the result of [`ensure`] for it.
async fn prepare(
    connection: &Connection,
    channel: &Channel,
    definition: &Definition,
    predeclared: bool,
) -> Result<(ShortString, Option<u64>), Fault> {
    match &definition.source {
        Source::Queue { name, arguments } => {
            let predeclared = definition.source_predeclared.unwrap_or(predeclared);
            let ready = ensure(connection, name, arguments, predeclared).await?;
            Ok((name.as_str().into(), ready))
        }
        Source::Exchange { name, key } => {
            let own = QueueDeclareOptions {
                exclusive: true,
                ..QueueDeclareOptions::default()
            };
            let queue = channel
                .queue_declare("".into(), own, FieldTable::default())
                .await?;
            let queue = queue.name().clone();
            let (exchange, key) = (name.as_str().into(), key.as_str().into());
            let options = QueueBindOptions::default();
            channel
                .queue_bind(queue.clone(), exchange, key, options, FieldTable::default())
                .await?;
            Ok((queue, Some(0)))
        }
        Source::Address(_) => Err(Fault::Other(NOT_SPOKEN)),
    }
}
