//! Runs the steps of a frame that needs answers from the broker. The first step that fails ends its job.

use leveret_amqp::FieldTable;
use leveret_base::{BrokerError, ConsumerId};
use leveret_client::{ChannelRequest, QueueDeclaration};
use leveret_transport::{CloseCode, LoginFailure, RequestQueue, SessionRequest};

use super::attach::PendingAttach;
use super::management::PendingManagement;
use super::transaction::{PendingDischarge, commit_error};
use super::{Amqp10Connection, Amqp10Request, channel_of};
use crate::tasks::{Amqp10Task, FoundQueue};
use crate::types::{Value, descriptor};

/// A request whose answer the next step waits for.
pub(super) struct JobStep(pub Amqp10Request);

impl JobStep {
    pub fn channel(session: u16, request: ChannelRequest) -> Self {
        Self(SessionRequest::Channel(channel_of(session), request))
    }

    pub fn task(task: Amqp10Task) -> Self {
        Self(SessionRequest::Task(task))
    }
}

/// Returns the declaration of a queue without arguments.
pub(super) fn declaration(
    queue: &str,
    passive: bool,
    durable: bool,
    exclusive: bool,
) -> QueueDeclaration {
    QueueDeclaration {
        queue: queue.to_owned(),
        passive,
        durable,
        exclusive,
        auto_delete: false,
        arguments: FieldTable::default(),
    }
}

pub(super) fn delete_queue(queue: String) -> ChannelRequest {
    ChannelRequest::DeleteQueue {
        queue,
        if_unused: false,
        if_empty: false,
    }
}

/// The work that follows a job's last step.
pub(super) enum JobEnd {
    Authenticated(String),
    Opened(String),
    Closed,
    SessionBegun(u16),
    /// Sends `end`, and forgets the session if the client has sent its own.
    SessionEnded(u16, Value),
    /// The queue of an address has been looked up.
    Resolved(Box<PendingAttach>),
    Attached(Box<PendingAttach>),
    /// A link that had timed out has a new consumer.
    Resumed(u16, u32),
    /// Sends a frame on a session, behind its transfers.
    Send(u16, Value),
    Management(Box<PendingManagement>),
    Committed(PendingDischarge),
    RolledBack(PendingDischarge),
    /// Sends these frames on a session if the settlements were committed.
    Settled(u16, Vec<Value>),
}

/// The answers that a job has received.
#[derive(Default)]
pub(super) struct JobResults {
    pub error: Option<BrokerError>,
    pub login: Option<LoginFailure>,
    pub queue: Option<FoundQueue>,
    /// Whether the job's first lookup found its queue.
    pub existed: Option<bool>,
    /// The numbers of messages and of consumers.
    pub counts: (u32, u32),
    /// The consumer, and its token for direct replies.
    pub consumer: Option<(ConsumerId, Option<String>)>,
    pub bindings: Vec<FieldTable>,
}

pub(super) struct Job {
    steps: RequestQueue<JobStep>,
    end: JobEnd,
    results: JobResults,
}

impl Amqp10Connection {
    /// Queues a job. It sees the settlements of earlier frames.
    pub(super) fn start_job(&mut self, steps: impl IntoIterator<Item = JobStep>, end: JobEnd) {
        if !self.settlements.is_empty() {
            let settle = ChannelRequest::Settle(std::mem::take(&mut self.settlements));
            self.requests
                .push_back(SessionRequest::Channel(channel_of(0), settle));
        }
        self.jobs.push_back(Job {
            steps: steps.into_iter().collect(),
            end,
            results: JobResults::default(),
        });
    }

    pub(super) fn answer_job(&mut self, record: impl FnOnce(&mut JobResults)) {
        let Some(job) = self.jobs.front_mut() else {
            return;
        };
        if job.steps.take_continuation().is_none() {
            return;
        }
        record(&mut job.results);
        // A consumer must be known before its first delivery, which may follow at once.
        if job.steps.is_idle() || job.results.error.is_some() {
            self.finish_job();
        }
    }

    pub(super) fn next_job_request(&mut self) -> Option<Amqp10Request> {
        while self.requests.is_empty() && self.io.closed.is_none() {
            let steps = &mut self.jobs.front_mut()?.steps;
            match steps.next_unless(|_| false) {
                Some(JobStep(request)) => {
                    steps.await_answer(());
                    return Some(request);
                }
                None if steps.is_idle() => self.finish_job(),
                None => return None,
            }
        }
        None
    }

    fn finish_job(&mut self) {
        let Some(Job { end, results, .. }) = self.jobs.pop_front() else {
            return;
        };
        match end {
            JobEnd::Authenticated(mechanism) => {
                self.on_authenticated(mechanism, results.error.is_none())
            }
            JobEnd::Opened(vhost) => self.on_opened(&vhost, results.login),
            JobEnd::Closed => {
                self.send(0, &Value::composite(descriptor::CLOSE, []));
                self.io.close("", CloseCode::Normal);
            }
            JobEnd::SessionBegun(number) => self.on_session_begun(number, results.error),
            JobEnd::SessionEnded(number, cause) => self.on_session_ended(number, cause),
            JobEnd::Resolved(attach) => self.on_resolved(attach, results.queue),
            JobEnd::Attached(attach) => self.on_attached(*attach, results),
            JobEnd::Resumed(number, handle) => self.on_resumed(number, handle, results),
            JobEnd::Send(number, frame) => self.send_in_order(number, frame),
            JobEnd::Management(request) => self.on_management_done(request, results),
            JobEnd::Committed(discharge) => {
                self.on_committed(discharge, results.error.map(commit_error))
            }
            JobEnd::RolledBack(discharge) => {
                self.on_discharged(&discharge, results.error.map(Into::into))
            }
            JobEnd::Settled(number, frames) => match results.error {
                Some(cause) => self.end_session(number, Some(&cause.into())),
                None => frames
                    .into_iter()
                    .for_each(|frame| self.send_in_order(number, frame)),
            },
        }
    }
}
