//! Deletes, dead-letters, moves or copies selected messages, at any position in a queue.
//!
//! Messages are leased in batches of [`BATCH_SIZE`]. A moved message leaves the queue once its publish is confirmed, and a copied message
//! is never leased. A request that is dropped requeues the messages that it holds. The caller selects the messages.

use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{BrokerError, ErrorCode, Limit, Position, SetId};
use leveret_control::SetHandle;
use leveret_queue::batch;
use leveret_queue::batch::Message;
use leveret_queue::set::{Command, Delivery, Reply};
use leveret_topology::{Permission, QueueRecord};

use crate::SettleOutcome;
use crate::direct::holder::LeaseHolder;
use crate::direct::send::CONFIRM_TIMEOUT;
use crate::direct::{DirectClient, PublishFailure};
use crate::node::deadline::record_progress;
use crate::publish::admission::MessageOrigin;
use crate::publish::message::Publication;
use crate::rules::answers::{channel_error, settle_command};
use crate::rules::stream::check_not_stream;

/// The header that counts how often a message was moved, if the request enables it.
pub const MOVED_COUNT: &str = "x-moved-count";

/// The number of messages leased at a time, and held in memory while they are republished.
const BATCH_SIZE: Limit<usize> = Limit::new(64, 1);

/// The location of a message, as reported in [`crate::PeekedMessage`].
pub type MessageLocation = (SetId, Position);

/// The action to apply to the selected messages.
#[derive(Clone, Debug)]
pub enum PickAction {
    /// Removes them from the queue.
    Delete,
    /// Dead-letters them as rejected. The queue must have a dead-letter exchange.
    DeadLetter,
    /// Publishes them to an exchange, and removes them from the queue unless `keep_original` is set.
    Publish {
        /// The destination exchange.
        exchange: Bytes,
        /// The routing key to publish with.
        routing_key: Bytes,
        /// Whether to copy the messages instead of moving them.
        keep_original: bool,
        /// Whether to increment [`MOVED_COUNT`].
        count_moves: bool,
    },
}

/// The outcome for one selected message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PickOutcome {
    /// The action was applied.
    Done,
    /// The message is not in the queue, or is leased to a consumer.
    Missing,
    /// The action failed for this reason, and the message is visible in the queue again.
    Requeued(&'static str),
}

impl DirectClient {
    /// Applies an action to selected messages of a queue. Returns the outcomes in the order of `locations`.
    ///
    /// # Errors
    /// The same as for an AMQP client. Actions applied before the error are not rolled back.
    pub async fn pick(
        &self,
        queue: &str,
        locations: &[MessageLocation],
        action: &PickAction,
    ) -> Result<Vec<PickOutcome>, BrokerError> {
        let record = self.0.find_any_queue(queue, Permission::Read)?;
        check_not_stream(&record, "actions on individual messages")?;
        let node = &self.0.node;
        if matches!(action, PickAction::DeadLetter)
            && !node.cluster.policies().config_of(&record).dead_letters
        {
            let text = format!("{} has no dead-letter exchange", record.title());
            return Err(channel_error(ErrorCode::PreconditionFailed, text));
        }
        if let Some((set, _)) = locations.iter().find(|(set, _)| !record.has_part_in(*set)) {
            let text = format!("{} has no partition in broker set {set}", record.title());
            return Err(channel_error(ErrorCode::PreconditionFailed, text));
        }
        if matches!(action, PickAction::Publish { .. }) {
            // Checked before any message is leased, so that a refusal does not mark messages as redelivered.
            self.check_alarms(MessageOrigin::Moved)?;
        }
        self.apply_to_all(&record, locations, action).await
    }

    async fn apply_to_all(
        &self,
        record: &QueueRecord,
        locations: &[MessageLocation],
        action: &PickAction,
    ) -> Result<Vec<PickOutcome>, BrokerError> {
        let mut outcomes = vec![PickOutcome::Missing; locations.len()];
        for set in record.sets() {
            let indices = (0..locations.len()).filter(|at| locations[*at].0 == set);
            let indices: Vec<usize> = indices.collect();
            for chunk in indices.chunks(BATCH_SIZE.get()) {
                let positions = chunk.iter().map(|at| locations[*at].1).collect();
                let _use = self.0.node.topology().use_queue(record.id).await;
                let done = self.apply_to_batch(record, set, positions, action).await?;
                record_progress();
                for at in chunk {
                    let same = |(place, _): &&(Position, PickOutcome)| *place == locations[*at].1;
                    if let Some((_, picked)) = done.iter().find(same) {
                        outcomes[*at] = picked.clone();
                    }
                }
            }
        }
        Ok(outcomes)
    }

    async fn apply_to_batch(
        &self,
        record: &QueueRecord,
        set: SetId,
        locations: Vec<Position>,
        action: &PickAction,
    ) -> Result<Vec<(Position, PickOutcome)>, BrokerError> {
        let holder = LeaseHolder::new(&self.0, set)?;
        let handle = holder.handle.clone();
        let take = !matches!(
            action,
            PickAction::Publish {
                keep_original: true,
                ..
            }
        );
        let pick = Command::Pick {
            queue: record.id,
            holder: holder.id,
            session: self.0.session,
            take,
            positions: locations,
        };
        let reply = handle.send_request(&pick).reply_without_retry().await;
        let done = match reply {
            Ok(Reply::Picked(picked)) => self.settle_picked(&handle, &picked, action).await,
            Ok(Reply::Full) => {
                let text = format!(
                    "too many messages have been removed from the middle of {}; consume or purge the messages ahead of them first",
                    record.title()
                );
                Err(channel_error(ErrorCode::PreconditionFailed, text))
            }
            // A partition may have been retired since the queue was looked up.
            Ok(_) => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        };
        if take {
            holder.close().await;
        }
        done
    }

    /// Applies the action, and settles each message according to its outcome.
    async fn settle_picked(
        &self,
        handle: &SetHandle,
        picked: &[Delivery],
        action: &PickAction,
    ) -> Result<Vec<(Position, PickOutcome)>, BrokerError> {
        let (mut done, mut error) = (Vec::with_capacity(picked.len()), None);
        let published = match action {
            PickAction::Publish {
                exchange,
                routing_key,
                count_moves,
                ..
            } => {
                let to = (exchange, routing_key);
                self.publish_picked(handle, picked, to, *count_moves).await
            }
            PickAction::Delete | PickAction::DeadLetter => {
                picked
                    .iter()
                    .for_each(|delivery| handle.discard_fetched_body(delivery.first));
                picked.iter().map(|_| Ok(PickOutcome::Done)).collect()
            }
        };
        for (delivery, result) in picked.iter().zip(published) {
            let result = result.unwrap_or_else(|failure| {
                error = Some(failure);
                PickOutcome::Requeued("refused")
            });
            let outcome = match (&result, action) {
                (PickOutcome::Done, PickAction::DeadLetter) => SettleOutcome::Reject,
                (PickOutcome::Done, _) => SettleOutcome::Ack,
                _ => SettleOutcome::Requeue,
            };
            if delivery.first_no > 0 {
                let lease = delivery.first_no..=delivery.first_no;
                handle.push(&settle_command(delivery.consumer, lease, outcome));
            }
            done.push((delivery.first, result));
        }
        handle.kick();
        error.map_or(Ok(done), Err)
    }

    async fn publish_picked(
        &self,
        handle: &SetHandle,
        picked: &[Delivery],
        (exchange, routing_key): (&Bytes, &Bytes),
        count_moves: bool,
    ) -> Vec<Result<PickOutcome, BrokerError>> {
        let (mut readable, mut publications) = (Vec::with_capacity(picked.len()), Vec::new());
        for delivery in picked {
            let message = read_message(handle, delivery.first).await;
            readable.push(message.is_some());
            publications.extend(message.map(|message| Publication {
                exchange: exchange.clone(),
                routing_key: routing_key.clone(),
                properties: match count_moves {
                    true => increment_moved_count(&RawProperties(message.properties)),
                    false => RawProperties(message.properties),
                },
                body: message.body,
            }));
        }
        let answers = self
            .publish_all(MessageOrigin::Moved, &publications, CONFIRM_TIMEOUT)
            .await;
        let mut answers = answers.into_iter();
        let result = |read: bool| match read.then(|| answers.next()).flatten() {
            None => Ok(PickOutcome::Requeued(
                "the message could not be read from disk",
            )),
            Some(Ok(true)) => Ok(PickOutcome::Done),
            Some(Ok(false)) => Ok(PickOutcome::Requeued(
                "the exchange did not route the message to any queue",
            )),
            Some(Err(PublishFailure::Nack | PublishFailure::Duplicate)) => Ok(
                PickOutcome::Requeued("the destination queue rejected the message"),
            ),
            Some(Err(PublishFailure::Timeout(_))) => Ok(PickOutcome::Requeued(
                "the destination did not confirm the message in time",
            )),
            Some(Err(PublishFailure::Error(error))) => Err(error),
        };
        readable.into_iter().map(result).collect()
    }
}

/// Returns the properties with [`MOVED_COUNT`] incremented.
fn increment_moved_count(properties: &RawProperties) -> RawProperties {
    let headers = properties.headers().unwrap_or_default();
    let before = headers.inner().get(MOVED_COUNT).and_then(as_int);
    let count = before.unwrap_or(0).saturating_add(1);
    properties.with_headers_set(&[(MOVED_COUNT, AMQPValue::LongLongInt(count))])
}

async fn read_message(handle: &SetHandle, position: Position) -> Option<Message> {
    let payload = handle
        .load(leveret_base::PositionRun::single(position))
        .await;
    let message = payload
        .map_err(|error| error.to_string())
        .and_then(|payload| {
            let message = batch::message(&payload, position.slot());
            message.map_err(|error| error.to_string())
        });
    message
        .inspect_err(
            |error| tracing::error!(?position, %error, "could not read a message from the log"),
        )
        .ok()
}
