//! Operations on a queue's current and retained messages that do not consume them: peek and rewind.
//!
//! A peek returns one page of the messages that the broker set's state machine lists, each read from the log. Whatever the filter, one page
//! scans at most [`SCANNED_MAX`] messages and [`BYTES_MAX`] of them. The next page starts where it stopped.

use std::sync::Arc;

use leveret_base::{BrokerError, ErrorCode, QueueId, SetId, Timestamp};
use leveret_control::{ReadError, SetHandle};
use leveret_queue::batch;
use leveret_queue::batch::Message;
use leveret_queue::set::{BrowsedRun, Command, MessageState, Reply, Rewind, Rewound};
use leveret_topology::{Permission, QueueRecord};

use crate::direct::DirectClient;
use crate::node::Broker;
use crate::rules::filter::MessageFilter;
use crate::rules::stream::check_not_stream;

/// The maximum number of messages scanned for one page.
const SCANNED_MAX: u64 = 20_000;

/// The maximum bytes of log entries read for one page.
const BYTES_MAX: usize = 64 << 20;

/// A byte of properties counts this many times towards a page's size, because the caller decodes them into much larger values.
const PROPERTIES_WEIGHT: usize = 8;

/// The number of messages requested from the state machine at a time.
const LIST_BATCH_SIZE: u64 = 500;

/// The messages that a peek selects.
#[derive(Debug)]
pub struct PeekQuery {
    /// The state that the messages must be in.
    pub state: MessageState,
    /// The number of messages to skip.
    pub skip: u64,
    /// The maximum number of messages to return.
    pub count: usize,
    /// The maximum total body size to return. At least one message is always returned.
    pub bytes: usize,
    /// The earliest publish time to include.
    pub since: Timestamp,
    /// Whether the list is in publish order, apart from a few messages.
    pub in_order: bool,
    /// The latest publish time to include.
    pub until: Option<Timestamp>,
    /// Further conditions that the messages must match.
    pub filter: MessageFilter,
}

/// A message found by a peek.
#[derive(Debug)]
pub struct PeekedMessage {
    /// The message's position and delivery state.
    pub seen: BrowsedRun,
    /// The time at which it entered the queue.
    pub published: Timestamp,
    /// The message.
    pub message: Message,
}

/// The result of a peek in one partition of a queue.
#[derive(Debug, Default)]
pub struct PeekPage {
    /// The matching messages, in order.
    pub messages: Vec<PeekedMessage>,
    /// The number of messages that were skipped or scanned, which is where the next page starts.
    pub next_offset: u64,
    /// Whether the partition has no more messages.
    pub ended: bool,
    /// The number of messages that could not be read.
    pub unreadable: u64,
}

/// Peeks at a partition of a queue that has a replica on this node.
///
/// # Errors
/// This node has no replica, or the broker set has no quorum.
pub async fn peek_local(
    node: &Arc<Broker>,
    set: SetId,
    queue: QueueId,
    query: &PeekQuery,
) -> Result<PeekPage, BrokerError> {
    let handle = node.cluster.set(set).ok_or_else(BrokerError::shutdown)?;
    // A read barrier: once the local replica has applied this command, it has every message that was confirmed earlier.
    let inspect = Command::Inspect {
        queue,
        touch: false,
    };
    handle
        .request(&inspect)
        .await
        .map_err(|_| BrokerError::shutdown())?;
    let mut reader = PageReader {
        handle,
        queue,
        query,
        bytes_read: 0,
    };
    reader.page().await
}

/// The state of reading one page.
struct PageReader<'a> {
    handle: &'a SetHandle,
    queue: QueueId,
    query: &'a PeekQuery,
    bytes_read: usize,
}

impl PageReader<'_> {
    async fn page(&mut self) -> Result<PeekPage, BrokerError> {
        let (query, mut page) = (self.query, PeekPage::default());
        let by_time = query.skip == 0 && query.since > Timestamp(0) && query.in_order;
        let mut offset = match by_time {
            true => self.find_start_offset().await?,
            false => query.skip,
        };
        let (mut bytes, mut scanned) = (0, 0);
        loop {
            let (runs, missing) = self.runs(offset, LIST_BATCH_SIZE)?;
            if runs.is_empty() {
                page.next_offset = offset - missing;
                page.ended = true;
                return Ok(page);
            }
            for run in runs {
                for index in 0..run.count {
                    let full = page.messages.len() >= query.count || bytes >= query.bytes;
                    if full || scanned >= SCANNED_MAX || self.bytes_read >= BYTES_MAX {
                        page.next_offset = offset;
                        page.ended = self.runs(offset, 1)?.0.is_empty();
                        return Ok(page);
                    }
                    (offset, scanned) = (offset + 1, scanned + 1);
                    let seen = BrowsedRun {
                        first: run.first.plus(index),
                        count: 1,
                        holder: run.holder.map(|(id, no)| (id, no + u64::from(index))),
                        ..run
                    };
                    match self.message(seen).await? {
                        Some(peeked) if self.matches_query(&peeked) => {
                            bytes += peeked.message.body.len()
                                + PROPERTIES_WEIGHT * peeked.message.properties.len();
                            page.messages.push(peeked);
                        }
                        Some(_) => {}
                        None => page.unreadable += 1,
                    }
                }
            }
        }
    }

    /// Returns the number of messages before the first one published at or after `since`, using an exponential and then a binary search.
    async fn find_start_offset(&mut self) -> Result<u64, BrokerError> {
        let (mut low, mut step) = (0, 1);
        while self.is_older(low + step - 1).await? {
            (low, step) = (low + step, step * 2);
        }
        let mut high = low + step - 1;
        while low < high {
            let middle = low.midpoint(high);
            match self.is_older(middle).await? {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Ok(low)
    }

    async fn is_older(&mut self, offset: u64) -> Result<bool, BrokerError> {
        let Some(seen) = self.runs(offset, 1)?.0.pop() else {
            return Ok(false);
        };
        let peeked = self.message(seen).await?;
        Ok(peeked.is_none_or(|peeked| peeked.published < self.query.since))
    }

    fn matches_query(&self, peeked: &PeekedMessage) -> bool {
        let until = self.query.until;
        peeked.published >= self.query.since
            && until.is_none_or(|until| peeked.published <= until)
            && self.query.filter.matches(&peeked.message)
    }

    fn runs(&self, skip: u64, max: u64) -> Result<(Vec<BrowsedRun>, u64), BrokerError> {
        let (queue, state) = (self.queue, self.query.state);
        let list = |machine: &leveret_queue::set::SetMachine| {
            machine.view().browse(queue, state, skip, max)
        };
        let seen = self.handle.with(|replica| list(replica.machine()));
        let seen = seen.ok_or_else(BrokerError::shutdown)?.map_err(|error| {
            let text = format!("failed to read the queue's index: {error}");
            BrokerError::new(ErrorCode::InternalError, text)
        })?;
        Ok(seen.unwrap_or((Vec::new(), skip)))
    }

    /// Reads a message. Returns `None` if it is corrupt or was removed in the meantime.
    async fn message(&mut self, seen: BrowsedRun) -> Result<Option<PeekedMessage>, BrokerError> {
        let payload = match self
            .handle
            .load(leveret_base::PositionRun::single(seen.first))
            .await
        {
            Ok(payload) => payload,
            Err(ReadError::Stopping) => return Err(BrokerError::shutdown()),
            Err(error @ ReadError::Tiered) => {
                return Err(BrokerError::new(
                    ErrorCode::ResourceError,
                    error.to_string(),
                ));
            }
            Err(_) => return Ok(None),
        };
        let message = batch::message(&payload, seen.first.slot());
        let published = batch::published_at(&payload, seen.first.slot()).unwrap_or_default();
        self.bytes_read += message
            .as_ref()
            .map_or(0, |message| message.properties.len() + message.body.len());
        Ok(message.ok().map(|message| PeekedMessage {
            seen,
            published,
            message,
        }))
    }
}

impl DirectClient {
    /// Returns the queue if the user has read permission on it.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub fn find_readable_queue(&self, queue: &str) -> Result<Arc<QueueRecord>, BrokerError> {
        self.0.find_any_queue(queue, Permission::Read)
    }

    /// Rewinds a queue. With `dry_run`, only reports the messages that would be restored.
    ///
    /// # Errors
    /// The same as for an AMQP client, and 406 if the queue does not retain messages.
    pub async fn rewind(
        &self,
        queue: &str,
        to: Rewind,
        dry_run: bool,
    ) -> Result<Rewound, BrokerError> {
        let record = self.0.find_queue(queue, Permission::Configure)?;
        check_not_stream(&record, "rewind")?;
        self.0.check_retains_messages(&record)?;
        let rewind = Command::Rewind {
            queue: record.id,
            to,
            dry_run,
        };
        let mut total = Rewound::default();
        for reply in self.0.request_every_part(&record, &rewind).await? {
            if let Reply::Rewound(part) = reply {
                total.messages += part.messages;
                total.bytes += part.bytes;
                total.first = [total.first, part.first].into_iter().flatten().min();
                total.last = total.last.max(part.last);
            }
        }
        if !dry_run {
            self.0
                .node
                .record_rewind(&record, self.0.user.name(), to, &total);
        }
        Ok(total)
    }
}
