//! The changes of a link that its queue causes: a consumer's turn or timeout, and the deletion of a publisher's queue.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use leveret_base::{ConsumerId, QueueId};
use leveret_client::{ChannelRequest, SettleOutcome, Settlement};
use leveret_transport::{SessionIo, SessionRequest};

use super::Amqp10Connection;
use super::incoming::queue_deleted;
use super::jobs::{JobEnd, JobResults, JobStep};
use super::session::{HeldFrame, LinkEnd, LinkSession};
use crate::tasks::Amqp10Task;
use crate::types::{Value, descriptor};

/// The state of a link to a queue with a single active consumer.
pub(super) struct LinkActivity {
    /// The task that watches the queue ends when this is dropped.
    queue: Arc<QueueId>,
    /// The last value of `rabbitmq:active` that the client was sent.
    is_active: Option<bool>,
    is_watched: bool,
}

impl LinkActivity {
    pub fn new(queue: QueueId) -> Self {
        Self {
            queue: Arc::new(queue),
            is_active: None,
            is_watched: false,
        }
    }

    /// Returns the task that waits for the next change, unless one is running.
    pub fn watch(&mut self, consumer: ConsumerId) -> Option<Amqp10Task> {
        (!std::mem::replace(&mut self.is_watched, true)).then(|| {
            Amqp10Task::AwaitActivity(Arc::downgrade(&self.queue), consumer, self.is_active)
        })
    }
}

impl LinkSession {
    /// Sends `rabbitmq:active`, if the link has that state and it has changed.
    #[inline]
    pub fn report_activity(&mut self, io: &mut SessionIo, handle: u32, is_active: bool) {
        let Some(link) = self.outgoing(handle) else {
            return;
        };
        if link
            .activity
            .as_mut()
            .is_none_or(|activity| activity.is_active.replace(is_active) == Some(is_active))
        {
            return;
        }
        let mut fields = [handle, link.delivery_count, link.credit]
            .map(Value::UInt)
            .to_vec();
        fields.resize(6, Value::Null);
        fields.push(Value::map(
            Value::Symbol,
            [("rabbitmq:active", Value::Boolean(is_active))],
        ));
        self.send_in_order(io, handle, HeldFrame::Flow(fields));
    }
}

impl Amqp10Connection {
    pub(super) fn detach_publishers(&mut self, queue: QueueId) {
        self.watched.remove(&queue);
        let links = self.sessions.values().flat_map(|session| {
            session
                .links
                .iter()
                .map(|(handle, link)| (session.number, *handle, link))
        });
        let publishers = links.filter(
            |(.., link)| matches!(link, LinkEnd::Incoming(link) if link.queue == Some(queue)),
        );
        for (number, handle) in
            Vec::from_iter(publishers.map(|(number, handle, _)| (number, handle)))
        {
            self.fail_link(number, handle, &queue_deleted());
        }
    }

    pub(super) fn on_activity(&mut self, consumer: ConsumerId, is_active: bool) -> Option<()> {
        let (number, handle) = *self.consumers.get(&consumer)?;
        let (session, io) = self.open_session(number)?;
        session.report_activity(io, handle, is_active);
        let activity = session.outgoing(handle)?.activity.as_mut()?;
        activity.is_watched = false;
        let task = activity.watch(consumer)?;
        self.requests.push_back(SessionRequest::Task(task));
        Some(())
    }

    /// Requeues and releases the deliveries of a consumer that the broker has cancelled for a timeout. Its link stays.
    pub(super) fn on_consumer_timeout(&mut self, consumer: ConsumerId) -> Option<()> {
        let (number, handle) = self.consumers.remove(&consumer)?;
        self.fail_transactions(
            number,
            "a consumer timed out, and its messages were requeued",
        );
        self.touch(number);
        let session = self.sessions.get_mut(&number)?;
        let released: Vec<u64> = session
            .unsettled
            .range(0..=session.deliveries)
            .filter_map(|(id, (of, _))| (of == handle).then_some(id))
            .collect();
        session.unsettled.remove_runs(
            |(of, _)| of == handle,
            |(_, lease)| Settlement::append(&mut self.settlements, lease, SettleOutcome::Requeue),
        );
        for run in released.chunk_by(|id, next| id + 1 == *next) {
            let [first, last] = [run[0], run[run.len() - 1]].map(|id| Value::UInt(id as u32));
            let state = Value::composite(descriptor::RELEASED, []);
            let (role, settled) = (Value::Boolean(false), Value::Boolean(false));
            let fields = [role, first, last, settled, state];
            let disposition = Value::composite(descriptor::DISPOSITION, fields);
            super::send(&mut self.io, number, &disposition);
        }
        session.report_activity(&mut self.io, handle, false);
        let link = session.outgoing(handle)?;
        link.consumer = None;
        link.is_reporting = false;
        link.timed_out = BTreeSet::from_iter(released);
        if let Some(activity) = &mut link.activity {
            *activity = LinkActivity {
                is_active: Some(false),
                ..LinkActivity::new(*activity.queue)
            };
        }
        if link.timed_out.is_empty() {
            self.consume_again(number, handle);
        } else {
            session.has_timed_out = true;
        }
        Some(())
    }

    /// Returns the timed-out deliveries among those that the client has settled, and resumes the links that have no others.
    pub(super) fn settle_timed_out(
        &mut self,
        number: u16,
        settled: RangeInclusive<u64>,
    ) -> Vec<u64> {
        let (mut late, mut resumed) = (Vec::new(), Vec::new());
        let session = self
            .sessions
            .get_mut(&number)
            .filter(|session| session.has_timed_out);
        for (handle, link) in session.into_iter().flat_map(|session| &mut session.links) {
            let LinkEnd::Outgoing(link) = link else {
                continue;
            };
            while let Some(&id) = link.timed_out.range(settled.clone()).next() {
                link.timed_out.remove(&id);
                late.push(id);
                resumed.extend(link.timed_out.is_empty().then_some(*handle));
            }
        }
        for handle in resumed {
            self.consume_again(number, handle);
        }
        late
    }

    fn consume_again(&mut self, number: u16, handle: u32) -> Option<()> {
        let link = self.sessions.get_mut(&number)?.outgoing(handle)?;

        let step = JobStep::channel(number, ChannelRequest::Consume(link.request.clone()?));
        self.start_job([step], JobEnd::Resumed(number, handle));
        Some(())
    }

    pub(super) fn on_resumed(&mut self, number: u16, handle: u32, results: JobResults) {
        if let Some(cause) = results.error {
            return self.fail_link(number, handle, &cause.into());
        }
        let link = self
            .sessions
            .get_mut(&number)
            .and_then(|session| session.outgoing(handle));
        if let Some((link, (consumer, _))) = link.zip(results.consumer) {
            link.consumer = Some(consumer);
            link.has_new_credit = true;
            self.consumers.insert(consumer, (number, handle));
            self.touch(number);
        }
    }
}
