//! What is done to chosen messages of a queue, wherever they stand in it: deleted, dead-lettered, moved or copied.
//!
//! Shape: the messages are leased some at a time ([`AT_ONCE`]); what is moved leaves the queue once its publish is confirmed, and
//! what is copied is never leased. A request that is dropped requeues the messages that it holds. Not here: who chooses them.

use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, ProtocolError, RawProperties, ReplyCode};
use leveret_base::{ClusterLevel, Position, SetId};
use leveret_cluster::SetHandle;
use leveret_queue::batch::{self, Message};
use leveret_queue::set::{Command, Delivery, Outcome, Reply};
use leveret_topology::{Permission, QueueRecord};

use super::admission::MessageOrigin;
use super::deadline::note_progress;
use super::direct::{Direct, Refused};
use super::holder::LeaseHolder;
use super::queues::soft;
use super::send::{CONFIRM_WAIT, Publication};
use super::stream::no_stream;

/// A header that tells how often a message was moved, where that was asked for.
pub const MOVED_COUNT: &str = "x-moved-count";
/// Messages that are leased, and held in memory if they go elsewhere, at a time.
const AT_ONCE: usize = 64;

/// Where a message is, as [`crate::Found`] has it.
pub type Place = (SetId, Position);

/// What is to be done to them.
#[derive(Clone, Debug)]
pub enum PickAction {
    /// They are gone.
    Delete,
    /// As rejected, where the queue has a dead-letter exchange.
    DeadLetter,
    /// They are published to an exchange with a key, and leave the queue unless `stays`.
    Publish {
        /// The exchange.
        exchange: Bytes,
        /// The key.
        routing_key: Bytes,
        /// The queue keeps them.
        stays: bool,
        /// [`MOVED_COUNT`] is one more.
        counted: bool,
    },
}

/// What became of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Picked {
    /// What was to be done.
    Done,
    /// Nothing: it is not in the queue, or somebody has it.
    Missing,
    /// Nothing, and why: it was visible again at once.
    Kept(&'static str),
}

impl Direct {
    /// Does something to chosen messages of a queue; the answers in the order of `places`.
    ///
    /// # Errors
    /// As a client would get them. Of what was done before, nothing is taken back.
    pub async fn pick(
        &self,
        queue: &str,
        places: &[Place],
        deed: &PickAction,
    ) -> Result<Vec<Picked>, ProtocolError> {
        let record = self.0.find(queue, Permission::Read)?;
        no_stream(&record, "actions on individual messages")?;
        let node = &self.0.node;
        if node.level() < ClusterLevel::FOURTH {
            let text = "actions on individual messages are not available until every node has been upgraded";
            return Err(soft(ReplyCode::PreconditionFailed, text.to_owned()));
        }
        if matches!(deed, PickAction::DeadLetter) && !node.cluster.config_of(&record).dead_letters {
            let text = format!("{} has no dead-letter exchange", record.title());
            return Err(soft(ReplyCode::PreconditionFailed, text));
        }
        if let Some((set, _)) = places.iter().find(|(set, _)| !record.lives_in(*set)) {
            let text = format!("{} has no part in broker set {set}", record.title());
            return Err(soft(ReplyCode::PreconditionFailed, text));
        }
        if matches!(deed, PickAction::Publish { .. }) {
            // Checked before any message is leased, so that a refusal does not mark messages as redelivered.
            self.check_alarms(MessageOrigin::Moved)?;
        }
        self.do_all(&record, places, deed).await
    }

    async fn do_all(
        &self,
        record: &QueueRecord,
        places: &[Place],
        deed: &PickAction,
    ) -> Result<Vec<Picked>, ProtocolError> {
        let mut all = vec![Picked::Missing; places.len()];
        for set in record.sets() {
            let here = (0..places.len()).filter(|at| places[*at].0 == set);
            let here: Vec<usize> = here.collect();
            for some in here.chunks(AT_ONCE) {
                let wanted = some.iter().map(|at| places[*at].1).collect();
                let done = self.do_some(record, set, wanted, deed).await?;
                note_progress();
                for at in some {
                    let same = |(place, _): &&(Position, Picked)| *place == places[*at].1;
                    if let Some((_, picked)) = done.iter().find(same) {
                        all[*at] = picked.clone();
                    }
                }
            }
        }
        Ok(all)
    }

    async fn do_some(
        &self,
        record: &QueueRecord,
        set: SetId,
        places: Vec<Position>,
        deed: &PickAction,
    ) -> Result<Vec<(Position, Picked)>, ProtocolError> {
        let holder = LeaseHolder::new(&self.0, set)?;
        let handle = holder.handle.clone();
        let take = !matches!(deed, PickAction::Publish { stays: true, .. });
        let pick = Command::Pick {
            queue: record.id,
            holder: holder.id,
            session: self.0.session,
            take,
            places,
        };
        let mut reply = handle.asking(&pick).answer_once().await;
        if let Ok(Reply::Late) = reply {
            self.0.node.raise(&handle);
            reply = handle.asking(&pick).answer_once().await;
        }
        let done = match reply {
            Ok(Reply::Picked(picked)) => self.settle_picked(&handle, &picked, deed).await,
            Ok(Reply::Full) => {
                let text = format!(
                    "too many messages have been removed from the middle of {}; consume or purge the messages ahead of them first",
                    record.title()
                );
                Err(soft(ReplyCode::PreconditionFailed, text))
            }
            // A part may have ended since its place was looked up.
            Ok(_) => Ok(Vec::new()),
            Err(refusal) => Err(refusal.into()),
        };
        if take {
            holder.close().await;
        }
        done
    }

    /// Does what is to be done, and settles each message by how that went.
    async fn settle_picked(
        &self,
        handle: &SetHandle,
        picked: &[Delivery],
        deed: &PickAction,
    ) -> Result<Vec<(Position, Picked)>, ProtocolError> {
        let (mut done, mut error) = (Vec::with_capacity(picked.len()), None);
        let published = match deed {
            PickAction::Publish {
                exchange,
                routing_key,
                counted,
                ..
            } => {
                let to = (exchange, routing_key);
                self.publish_picked(handle, picked, to, *counted).await
            }
            PickAction::Delete | PickAction::DeadLetter => {
                picked.iter().for_each(|one| handle.forget_got(one.first));
                picked.iter().map(|_| Ok(Picked::Done)).collect()
            }
        };
        for (one, became) in picked.iter().zip(published) {
            let became = became.unwrap_or_else(|refused| {
                error = Some(refused);
                Picked::Kept("refused")
            });
            let outcome = match (&became, deed) {
                (Picked::Done, PickAction::DeadLetter) => Outcome::Reject,
                (Picked::Done, _) => Outcome::Ack,
                _ => Outcome::Requeue { failed: false },
            };
            if one.first_no > 0 {
                handle.push(&Command::Settle {
                    consumer: one.consumer,
                    first: one.first_no,
                    last: one.first_no,
                    outcome,
                });
            }
            done.push((one.first, became));
        }
        handle.kick();
        error.map_or(Ok(done), Err)
    }

    async fn publish_picked(
        &self,
        handle: &SetHandle,
        picked: &[Delivery],
        (exchange, routing_key): (&Bytes, &Bytes),
        counted: bool,
    ) -> Vec<Result<Picked, ProtocolError>> {
        let (mut read_well, mut publications) = (Vec::with_capacity(picked.len()), Vec::new());
        for one in picked {
            let message = read(handle, one.first).await;
            read_well.push(message.is_some());
            publications.extend(message.map(|message| Publication {
                exchange: exchange.clone(),
                routing_key: routing_key.clone(),
                properties: match counted {
                    true => once_more(&RawProperties(message.properties)),
                    false => RawProperties(message.properties),
                },
                body: message.body,
            }));
        }
        let answers = self
            .publish_all(MessageOrigin::Moved, &publications, CONFIRM_WAIT)
            .await;
        let mut answers = answers.into_iter();
        let became = |read: bool| match read.then(|| answers.next()).flatten() {
            None => Ok(Picked::Kept("the message could not be read from disk")),
            Some(Ok(true)) => Ok(Picked::Done),
            Some(Ok(false)) => Ok(Picked::Kept(
                "the exchange did not route the message to any queue",
            )),
            Some(Err(Refused::Nack)) => {
                Ok(Picked::Kept("the destination queue rejected the message"))
            }
            Some(Err(Refused::Timeout(_))) => Ok(Picked::Kept(
                "the destination did not confirm the message in time",
            )),
            Some(Err(Refused::Error(error))) => Err(error),
        };
        read_well.into_iter().map(became).collect()
    }
}

/// The same with another move counted.
fn once_more(properties: &RawProperties) -> RawProperties {
    let headers = properties.headers().unwrap_or_default();
    let before = headers.inner().get(MOVED_COUNT).and_then(as_int);
    let count = before.unwrap_or(0).saturating_add(1);
    properties.with_headers_set(&[(MOVED_COUNT, AMQPValue::LongLongInt(count))])
}

async fn read(handle: &SetHandle, position: Position) -> Option<Message> {
    let payload = handle.load(position).await;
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
