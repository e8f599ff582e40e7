//! What somebody does with a queue's past and present without consuming: look at its messages, take it back in time.
//!
//! Shape: a look is a page of what the set's machine lists, with each message read from the log. Bounds: [`LOOKED_MAX`]
//! messages and [`BYTES_MAX`] of entries for one page, whatever is looked for; where it ends, the next begins.

use std::sync::Arc;

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::{ClusterLevel, Millis, QueueId, SetId};
use leveret_cluster::{ReadError, SetHandle};
use leveret_queue::batch::{self, Message};
use leveret_queue::set::{Command, Reply, Rewind, Rewound, Seen, State};
use leveret_topology::{ConsumerArguments, Permission, QueueRecord};

use super::connection::Connection;
use super::direct::Direct;
use super::filter::Filter;
use super::node::Node;
use super::queues::{Asker, soft};
use super::requests::stopping;
use super::stream::no_stream;

/// Messages one page may pass while it looks for some.
const LOOKED_MAX: u64 = 20_000;
/// Bytes of entries it may read for that.
const BYTES_MAX: usize = 64 << 20;
/// Messages the machine is asked for at once.
const AT_ONCE: u64 = 500;

/// What is looked for.
#[derive(Debug)]
pub struct Wanted {
    /// In which state.
    pub state: State,
    /// So many are passed over.
    pub skip: u64,
    /// At most so many are shown.
    pub count: usize,
    /// At most so many bytes of bodies, but always one message.
    pub bytes: usize,
    /// None older.
    pub since: Millis,
    /// The list is in the order of time, but for a few.
    pub in_order: bool,
    /// None younger.
    pub until: Option<Millis>,
    /// And these only.
    pub filter: Filter,
}

/// A message where it lies.
#[derive(Debug)]
pub struct Found {
    /// How it stands.
    pub seen: Seen,
    /// Since when the queue has it.
    pub published: Millis,
    /// Itself.
    pub message: Message,
}

/// What was found in one part of a queue.
#[derive(Debug, Default)]
pub struct Page {
    /// In order.
    pub found: Vec<Found>,
    /// How many were there to pass over or to look at.
    pub passed: u64,
    /// The part has no more.
    pub ended: bool,
    /// Some could not be read.
    pub unreadable: u64,
}

/// Looks at the part of a queue that has a replica on this node.
///
/// # Errors
/// There is none, or its set has no majority.
pub async fn look_here(
    node: &Arc<Node>,
    set: SetId,
    queue: QueueId,
    wanted: &Wanted,
) -> Result<Page, ProtocolError> {
    let handle = node.cluster.set(set).ok_or_else(stopping)?;
    // What was confirmed before is seen: this replica answers when it has come as far.
    let inspect = Command::Inspect {
        queue,
        touch: false,
    };
    handle.ask(&inspect).await.map_err(|_| stopping())?;
    let mut look = Look {
        handle,
        queue,
        wanted,
        entry: None,
        read: 0,
    };
    look.page().await
}

/// One page on its way.
struct Look<'a> {
    handle: &'a SetHandle,
    queue: QueueId,
    wanted: &'a Wanted,
    /// The entry read last: most hold more than one message.
    entry: Option<(u64, bytes::Bytes)>,
    read: usize,
}

impl Look<'_> {
    async fn page(&mut self) -> Result<Page, ProtocolError> {
        let (wanted, mut page) = (self.wanted, Page::default());
        let by_time = wanted.skip == 0 && wanted.since > Millis(0) && wanted.in_order;
        let mut at = match by_time {
            true => self.first_since().await?,
            false => wanted.skip,
        };
        let (mut bytes, mut looked) = (0, 0);
        loop {
            let (runs, missing) = self.runs(at, AT_ONCE)?;
            if runs.is_empty() {
                page.passed = at - missing;
                page.ended = true;
                return Ok(page);
            }
            for run in runs {
                for one in 0..run.count {
                    let full = page.found.len() >= wanted.count || bytes >= wanted.bytes;
                    if full || looked >= LOOKED_MAX || self.read >= BYTES_MAX {
                        page.passed = at;
                        page.ended = self.runs(at, 1)?.0.is_empty();
                        return Ok(page);
                    }
                    (at, looked) = (at + 1, looked + 1);
                    let seen = Seen {
                        first: run.first.plus(one),
                        count: 1,
                        holder: run.holder.map(|(id, no)| (id, no + u64::from(one))),
                        ..run
                    };
                    match self.message(seen).await? {
                        Some(found) if self.wants(&found) => {
                            bytes += found.message.body.len();
                            page.found.push(found);
                        }
                        Some(_) => {}
                        None => page.unreadable += 1,
                    }
                }
            }
        }
    }

    /// How many lie before the first that is young enough, by a few looks however many there are.
    async fn first_since(&mut self) -> Result<u64, ProtocolError> {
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

    async fn is_older(&mut self, at: u64) -> Result<bool, ProtocolError> {
        let Some(seen) = self.runs(at, 1)?.0.pop() else {
            return Ok(false);
        };
        let found = self.message(seen).await?;
        Ok(found.is_none_or(|found| found.published < self.wanted.since))
    }

    fn wants(&self, found: &Found) -> bool {
        let until = self.wanted.until;
        found.published >= self.wanted.since
            && until.is_none_or(|until| found.published <= until)
            && self.wanted.filter.takes(&found.message)
    }

    fn runs(&self, skip: u64, max: u64) -> Result<(Vec<Seen>, u64), ProtocolError> {
        let (queue, state) = (self.queue, self.wanted.state);
        let look = |machine: &leveret_queue::set::SetMachine| machine.look(queue, state, skip, max);
        let seen = self.handle.with(|replica| look(replica.machine()));
        Ok(seen.ok_or_else(stopping)?.unwrap_or((Vec::new(), skip)))
    }

    /// `None` if it is not there to be read: damaged, or gone in the meantime.
    async fn message(&mut self, seen: Seen) -> Result<Option<Found>, ProtocolError> {
        let index = seen.first.index();
        let known = self.entry.take().filter(|(entry, _)| *entry == index);
        let payload = match known {
            Some((_, payload)) => payload,
            None => match self.handle.load(seen.first).await {
                Ok(payload) => {
                    self.read += payload.len();
                    payload
                }
                Err(ReadError::Stopping) => return Err(stopping()),
                Err(_) => return Ok(None),
            },
        };
        let message = batch::message(&payload, seen.first.slot());
        let published = batch::stamp(&payload).unwrap_or_default();
        self.entry = Some((index, payload));
        Ok(message.ok().map(|message| Found {
            seen,
            published,
            message,
        }))
    }
}

/// Refuses what a cluster that is being upgraded cannot do.
pub(super) fn not_known_yet() -> ProtocolError {
    let text = "x-rewind-to and x-lease-mode are unavailable until every node has been upgraded to a release that supports them";
    soft(ReplyCode::PreconditionFailed, text.to_owned())
}

impl Asker {
    /// Refuses to go back in a queue that keeps nothing.
    pub(super) fn check_keeps(&self, record: &QueueRecord) -> Result<(), ProtocolError> {
        if self.node.cluster.config_of(record).keeps.is_some() {
            return Ok(());
        }
        let text = format!(
            "{} does not retain consumed messages; set the x-rewind argument or the rewind policy key",
            record.title()
        );
        Err(soft(ReplyCode::PreconditionFailed, text))
    }
}

impl Connection {
    /// Refuses what the cluster does not know yet, and what the queue cannot.
    pub(super) fn check_third(
        &self,
        record: &QueueRecord,
        arguments: &ConsumerArguments,
    ) -> Result<(), ProtocolError> {
        let reads = arguments.reads_past(record);
        if (reads || arguments.outlived) && self.level() < ClusterLevel::THIRD {
            return Err(not_known_yet());
        }
        match reads {
            true => self.asker().check_keeps(record),
            false => Ok(()),
        }
    }
}

impl Direct {
    /// The queue, if the user may look into it.
    ///
    /// # Errors
    /// As a client would get them.
    pub fn readable(&self, queue: &str) -> Result<Arc<QueueRecord>, ProtocolError> {
        self.0.find(queue, Permission::Read)
    }

    /// Takes a queue back in time, or (`dry`) says what would come.
    ///
    /// # Errors
    /// As a client would get them; 406 if the queue keeps nothing.
    pub async fn rewind(
        &self,
        queue: &str,
        to: Rewind,
        dry: bool,
    ) -> Result<Rewound, ProtocolError> {
        let record = self.0.find(queue, Permission::Configure)?;
        no_stream(&record, "rewind")?;
        self.0.check_keeps(&record)?;
        let rewind = Command::Rewind {
            queue: record.id,
            to,
            dry,
        };
        let mut all = Rewound::default();
        for reply in self.0.ask_parts(&record, &rewind).await? {
            if let Reply::Rewound(part) = reply {
                all.messages += part.messages;
                all.bytes += part.bytes;
                all.first = [all.first, part.first].into_iter().flatten().min();
                all.last = all.last.max(part.last);
            }
        }
        if !dry {
            self.0.node.note_rewind(&record, &self.0.user, to, &all);
        }
        Ok(all)
    }
}
