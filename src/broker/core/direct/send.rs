//! Publishes for a user who has no connection, and reports for each message whether it was confirmed.
//!
//! The messages of one call pass [admission](crate::publish::admission), are routed like any other, and are appended to their outboxes
//! together. Those that go to one broker set therefore share a log entry, and the caller waits once for all confirms.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, ChannelId, ErrorCode, SetId};
use leveret_client::{LinkOptions, SourceSequence};
use leveret_control::{Event, LeaseStatus};
use leveret_queue::set::{KeyRole, OriginalPublish};

use crate::direct::{DirectClient, PublishFailure};
use crate::node::Broker;
use crate::node::visibility::may_be_outdated;
use crate::publish::admission::{MessageOrigin, admit, alarm_error};
use crate::publish::confirms::PublishResult;
use crate::publish::context::ClientContext;
use crate::publish::message::{MessageRef, Publication};
use crate::publish::publisher::ConfirmTicket;

/// The one channel of a request. Its publishes are numbered by their index.
const CHANNEL: ChannelId = ChannelId(0);

const OUTCOME_UNKNOWN: &str = "The message may or may not have been published, because its broker set lost its quorum or its reply.";
const MISROUTED: &str =
    "A queue did not take the message, because it is being moved or created. Try again.";

pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The confirm timeout for clients whose requests may take a minute. It allows time for a leader election.
pub const LONG_CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of an attempt to append a message.
enum Appended {
    /// The message was appended, or is unroutable.
    Done { routed: bool },
    /// Nothing was appended.
    Blocked(BlockReason),
}

/// The reason for which a message has to wait.
#[derive(Clone, Copy)]
enum BlockReason {
    /// The outbox of this broker set is full.
    Full(SetId),
    /// In this version of the topology, a target queue is being switched to another broker set.
    Switching(u64),
    /// A target queue has no partition without a disk alarm.
    DiskAlarm,
    /// The broker addresses a queue that this node's copy of the topology lacks, and would drop the message.
    UnknownQueue,
    /// The topology's lease has this status, which does not suffice.
    NoLease(LeaseStatus),
}

/// Publications that are waiting for their confirms. Dropping this withdraws those that are still unconfirmed.
#[must_use]
pub struct PendingPublishes {
    context: ClientContext,
    deadline: Instant,
    /// Whether this node's copy of the topology has caught up since the call began.
    has_synced_topology: bool,
    /// The options of a single message.
    link: Option<LinkOptions>,
    results: Vec<Result<bool, PublishFailure>>,
}

impl PendingPublishes {
    /// Waits for the confirms until the deadline, and returns for each message whether it was routed. `on_duplicate` is called for each
    /// message that a queue with message groups recognised as a duplicate, with the identity of the original.
    pub async fn confirmed(
        mut self,
        mut on_duplicate: impl FnMut(usize, OriginalPublish) + Send,
    ) -> Vec<Result<bool, PublishFailure>> {
        if timeout_at(self.deadline, self.wait_for_outcomes(&mut on_duplicate))
            .await
            .is_err()
        {
            let text = format!(
                "The message was not confirmed in time: {}. It may or may not have been published.",
                self.context.caller.node.stall_cause()
            );
            for number in self.context.publisher.confirms().unconfirmed_numbers() {
                self.results[number as usize] = Err(PublishFailure::Timeout(text.clone()));
            }
        }
        std::mem::take(&mut self.results)
    }

    /// Waits until every broker set has applied its commands, and marks refused publications as nacked.
    async fn wait_for_outcomes(
        &mut self,
        on_duplicate: &mut (impl FnMut(usize, OriginalPublish) + Send),
    ) {
        let (context, mut events) = (&mut self.context, Vec::new());
        while !context.publisher.confirms().is_empty() {
            context.mailbox.ready().await;
            context.mailbox.take(&mut events);
            for event in events.drain(..) {
                if let Event::Duplicate(set, seq, original) = event
                    && let Some(number) = context.publisher.confirms().number_at(set, seq)
                {
                    on_duplicate(number as usize, original);
                }
                context.on_publish_event(&event, |_, outcome| {
                    let failure = match outcome.result {
                        PublishResult::Stored => return,
                        PublishResult::Duplicate => PublishFailure::Duplicate,
                        PublishResult::Refused(_) => PublishFailure::Nack,
                        PublishResult::Misrouted | PublishResult::Dropped => {
                            PublishFailure::Timeout(MISROUTED.to_owned())
                        }
                        PublishResult::Unknown => {
                            PublishFailure::Timeout(OUTCOME_UNKNOWN.to_owned())
                        }
                    };
                    for number in outcome.numbers {
                        self.results[number as usize] = Err(failure.clone());
                    }
                });
            }
        }
    }

    /// Appends the messages that have no result yet. Stops at the first that has to wait, and returns the reason.
    fn append_all(
        &mut self,
        node: &Broker,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
    ) -> Option<BlockReason> {
        let mut blocked = None;
        let _publishing = node.cluster.topology().publishing();
        for publication in &publications[self.results.len()..] {
            match self.append(origin, publication) {
                Ok(Appended::Done { routed }) => self.results.push(Ok(routed)),
                Ok(Appended::Blocked(reason)) => {
                    blocked = Some(reason);
                    break;
                }
                Err(error) => self.results.push(Err(error.into())),
            }
        }
        if let Some(BlockReason::Full(set)) = blocked {
            self.context.mark_for_flush(set);
        }
        self.context.flush_commands();
        self.context.tally.flush(&node.stats, |_| None);
        blocked
    }

    /// Checks and routes one message, and appends it to the outboxes of all its broker sets or of none.
    fn append(
        &mut self,
        origin: MessageOrigin,
        publication: &Publication<impl AsRef<[u8]>>,
    ) -> Result<Appended, BrokerError> {
        let (context, size) = (&mut self.context, publication.body.as_ref().len());
        let (admitted, properties) = admit(&context.caller, origin, &publication.properties, size)?;
        let message = MessageRef {
            exchange: &publication.exchange,
            routing_key: &publication.routing_key,
            extra_keys: &admitted.extra_keys,
            bcc_count: admitted.bcc_count,
            mandatory: false,
            properties: &properties,
            body: std::slice::from_ref(&publication.body),
            size,
            ttl_ms: admitted.ttl_ms,
            link: self.link.as_ref(),
        };
        let lease = context.caller.node.lease_status();
        let route = match context.route_under(lease, &message) {
            Ok(Some(route)) => route,
            Err(error) if lease == LeaseStatus::Held || !may_be_outdated(&error) => {
                return Err(error);
            }
            Ok(None) | Err(_) => return Ok(Appended::Blocked(BlockReason::NoLease(lease))),
        };
        if let Some(version) = route.switching {
            return Ok(Appended::Blocked(BlockReason::Switching(version)));
        }
        if route.full.is_some() && origin != MessageOrigin::Broker {
            return Ok(Appended::Blocked(BlockReason::DiskAlarm));
        }
        let is_missing = route.unroutable && publication.exchange.is_empty();
        if is_missing && origin == MessageOrigin::Broker && !self.has_synced_topology {
            return Ok(Appended::Blocked(BlockReason::UnknownQueue));
        }
        let plan = context.plan(&message, &route);
        for (set, _) in &*plan.targets {
            // Once part of a batch is in an outbox, the rest is appended even if the outbox is full.
            let has_room = context.caller.set(*set)?.outbox().has_room();
            if !has_room && !context.publisher.confirms().waits_for(*set) {
                return Ok(Appended::Blocked(BlockReason::Full(*set)));
            }
        }
        let ticket = ConfirmTicket::new(CHANNEL, self.results.len() as u64);
        context.tally.received(CHANNEL, size, false);
        let routed = context.append(CHANNEL, &message, &plan, Some(ticket));
        Ok(Appended::Done { routed })
    }
}

impl Drop for PendingPublishes {
    fn drop(&mut self) {
        self.context
            .publisher
            .confirms()
            .withdraw(&self.context.caller.node.cluster);
    }
}

impl DirectClient {
    /// Publishes a message and waits for its confirm. Returns whether it was routed.
    ///
    /// # Errors
    /// [`PublishFailure`].
    pub async fn publish(
        &self,
        exchange: &Bytes,
        routing_key: &Bytes,
        properties: &RawProperties,
        body: Bytes,
    ) -> Result<bool, PublishFailure> {
        let publication = Publication {
            exchange: exchange.clone(),
            routing_key: routing_key.clone(),
            properties: properties.clone(),
            body,
        };
        self.publish_one(MessageOrigin::Client, publication, CONFIRM_TIMEOUT)
            .await
    }

    /// Publishes one message and waits at most `wait` for its confirm. Returns whether it was routed.
    ///
    /// # Errors
    /// [`PublishFailure`].
    pub async fn publish_one(
        &self,
        origin: MessageOrigin,
        publication: Publication,
        wait: Duration,
    ) -> Result<bool, PublishFailure> {
        let pending = self.send(origin, &[publication], wait).await?;
        let mut results = pending.confirmed(|_, _| {}).await;
        results.pop().unwrap_or(Ok(false))
    }

    /// Publishes messages together and waits at most `wait` for their confirms. Returns for each, in order, whether it was routed.
    pub async fn publish_all(
        &self,
        origin: MessageOrigin,
        publications: &[Publication],
        wait: Duration,
    ) -> Vec<Result<bool, PublishFailure>> {
        match self.send(origin, publications, wait).await {
            Ok(pending) => pending.confirmed(|_, _| {}).await,
            Err(error) => vec![Err(error.into()); publications.len()],
        }
    }

    /// Admits the messages and appends them to their outboxes, after which the caller need not keep them. `wait` covers both the wait for
    /// outbox space and the wait for confirms.
    ///
    /// # Errors
    /// 506 if an alarm or a full outbox kept all of the messages out. Errors for single messages come from [`PendingPublishes::confirmed`].
    pub async fn send(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        wait: Duration,
    ) -> Result<PendingPublishes, BrokerError> {
        self.send_with(origin, publications, None, wait).await
    }

    /// Like [`Self::publish_one`], for a message of the broker's own. A queue that has stored it with this `sequence` drops the repeat.
    ///
    /// # Errors
    /// [`PublishFailure`].
    pub async fn publish_once(
        &self,
        publication: Publication,
        sequence: SourceSequence,
        wait: Duration,
    ) -> Result<bool, PublishFailure> {
        let link = LinkOptions {
            sequence: Some(sequence),
            ..LinkOptions::default()
        };
        let pending = self
            .send_with(MessageOrigin::Broker, &[publication], Some(link), wait)
            .await?;
        pending
            .confirmed(|_, _| {})
            .await
            .pop()
            .unwrap_or(Ok(false))
    }

    async fn send_with(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        link: Option<LinkOptions>,
        wait: Duration,
    ) -> Result<PendingPublishes, BrokerError> {
        self.check_alarms(origin)?;
        let node = &self.0.node;
        let mut context = ClientContext::new(self.0.clone(), None);
        context.tally.set_vhost(node.meters.vhost(&self.0.vhost));
        context.publisher.start_at_random_partition();
        if origin == MessageOrigin::Moved {
            context.key_role = KeyRole::Returning;
        }
        let mut pending = PendingPublishes {
            context,
            deadline: Instant::now() + wait,
            has_synced_topology: false,
            link,
            results: Vec::with_capacity(publications.len()),
        };
        while let Some(reason) = pending.append_all(node, origin, publications) {
            let waited = match reason {
                BlockReason::Full(set) => {
                    let sizes = publications
                        .iter()
                        .map(|one| one.body.as_ref().len() + one.properties.0.len());
                    let bytes = sizes.sum();
                    self.wait_for_space(origin, set, bytes, pending.deadline)
                        .await
                }
                BlockReason::DiskAlarm => Err(alarm_error("low on disk")),
                // The bodies of clients' requests must not pile up while there is no quorum.
                BlockReason::NoLease(_)
                    if origin != MessageOrigin::Broker || node.supervisor.is_stopping() =>
                {
                    Err(node.no_lease_error())
                }
                BlockReason::NoLease(lease) => {
                    Box::pin(timeout_at(pending.deadline, node.await_better_lease(lease)))
                        .await
                        .map_err(|_| node.no_lease_error())
                }
                BlockReason::UnknownQueue => {
                    pending.has_synced_topology = true;
                    node.sync_topology().await
                }
                BlockReason::Switching(version) => {
                    self.wait_for_switch(version, pending.deadline).await
                }
            };
            match waited {
                Ok(()) => {}
                Err(error) if pending.context.publisher.confirms().is_empty() => return Err(error),
                // All later messages are refused too, so that none overtakes this one.
                Err(error) => pending
                    .results
                    .resize(publications.len(), Err(error.into())),
            }
        }
        Ok(pending)
    }

    async fn wait_for_switch(&self, version: u64, deadline: Instant) -> Result<(), BrokerError> {
        let switched = self.0.node.cluster.topology().changed_since(version);
        timeout_at(deadline, switched).await.map_err(|_| {
            let text = "The message was not published, because its queue is being moved to another broker set. Try again.";
            BrokerError::new(ErrorCode::ResourceError, text)
        })
    }
}
