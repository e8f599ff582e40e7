//! Waits for a connection's next event.
//!
//! A connection is woken for every message, and almost always by its socket or its mailbox. Its other sources of events are therefore
//! polled with a waker that signals the mailbox, and only after such a signal.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::sync::watch;
use tokio::time::Instant;

use leveret_cluster::Mailbox;
use leveret_runtime::{BoxedTask, LazyTimer};

use crate::connection::{Connection, Posted, Work};
use crate::node::Broker;
use crate::node::access::clients::ConnectionCommand;
use crate::node::inbox::TaskInbox;
use crate::node::limits::alarm::Alarm;

/// The sources of a connection's infrequent events.
pub(crate) struct RareEvents {
    waker: Waker,
    pub commands: TaskInbox<ConnectionCommand>,
    pub posted: TaskInbox<Posted>,
    /// Requests that wait for replies, at most one for each channel. Spawning them as tasks would wake another thread.
    pub waiting: Vec<BoxedTask<Option<Posted>>>,
    alarm_changed: BoxedTask<watch::Receiver<Alarm>>,
    /// Tracks which change of the alarms the connection has applied.
    applied_alarm: watch::Receiver<Alarm>,
    /// `None` once the node is stopping.
    stopping: Option<BoxedTask>,
    /// Expires at or before the connection's earliest deadline.
    timer: LazyTimer,
}

fn alarm_changed(mut alarm: watch::Receiver<Alarm>) -> BoxedTask<watch::Receiver<Alarm>> {
    Box::pin(async move {
        if alarm.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        alarm
    })
}

impl RareEvents {
    pub fn new(node: &Broker, mailbox: &Arc<Mailbox>) -> Self {
        let mut alarm = node.alarm.clone();
        alarm.mark_unchanged();
        let waker = Waker::from(Arc::clone(mailbox));
        // The sources register the waker when they are first polled.
        waker.wake_by_ref();
        Self {
            commands: TaskInbox::new(waker.clone()),
            posted: TaskInbox::new(waker.clone()),
            waker,
            waiting: Vec::new(),
            applied_alarm: alarm.clone(),
            alarm_changed: alarm_changed(alarm),
            stopping: Some(Box::pin(node.supervisor.stopped())),
            timer: LazyTimer::default(),
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.is_none()
    }

    /// Makes sure that the timer expires at `at` or before.
    fn arm(&mut self, at: Instant) {
        if self.timer.expire_by(at)
            && self
                .timer
                .peek(&mut Context::from_waker(&self.waker))
                .is_ready()
        {
            self.waker.wake_by_ref();
        }
    }
}

impl Connection {
    /// Waits for the next event. This is cancel-safe: nothing is awaited after an event has been taken.
    pub(crate) async fn ready(&mut self) {
        if let Some(at) = self.deadlines().into_iter().flatten().min() {
            self.rare.arm(at);
        }
        if self.loader.is_waiting() || self.gate.is_backpressured() {
            // Boxed, because few connections ever wait here.
            return Box::pin(self.ready_or_resumed()).await;
        }
        poll_fn(|context| self.poll_mailbox(context)).await;
    }

    /// Like [`Self::spawn_task`], for frequent work that only waits for replies. The connection polls it itself.
    pub(crate) fn wait_for(&mut self, work: impl Future<Output = Option<Posted>> + Send + 'static) {
        let mut work: BoxedTask<Option<Posted>> = Box::pin(work);
        match work
            .as_mut()
            .poll(&mut Context::from_waker(&self.rare.waker))
        {
            Poll::Pending => self.rare.waiting.push(work),
            Poll::Ready(None) => {}
            // The front end expects its answer only after it has made the request.
            Poll::Ready(Some(posted)) => self.rare.posted.sender().send(posted),
        }
    }

    fn poll_waiting(&mut self, context: &mut Context<'_>) {
        let mut waiting = std::mem::take(&mut self.rare.waiting);
        waiting.retain_mut(|work| {
            let Poll::Ready(posted) = work.as_mut().poll(context) else {
                return true;
            };
            self.take_events();
            self.work.extend(posted.map(Work::Posted));
            false
        });
        waiting.append(&mut self.rare.waiting);
        self.rare.waiting = waiting;
    }

    fn deadlines(&self) -> [Option<Instant>; 4] {
        [
            self.consumers.report_sent_at,
            self.consumers.recall_at,
            self.context.publisher.routes.valid_until,
            self.authorization.token_check_at,
        ]
    }

    /// Also waits for the body that is being read, for room in an outbox, and for the queue of a paused request.
    async fn ready_or_resumed(&mut self) {
        let (node, full) = (Arc::clone(&self.node), self.gate.full_outbox());
        let paused = self.gate.awaited_version();
        let event = poll_fn(|context| match self.poll_loading(context) {
            Poll::Pending if self.gate.poll_fetch(context) => Poll::Ready(()),
            Poll::Pending => self.poll_mailbox(context),
            ready => ready,
        });
        tokio::select! {
            () = event => {}
            () = async { if let Some(outbox) = &full { outbox.wait_for_room().await } }, if full.is_some() => {}
            () = node.cluster.topology.changed_since(paused.unwrap_or(0)), if paused.is_some() => {}
        }
    }

    fn poll_loading(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let ((set, index), read) = std::task::ready!(self.loader.poll_read(context));
        self.loading_done(set, index, read);
        Poll::Ready(())
    }

    fn poll_mailbox(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if std::task::ready!(self.context.mailbox.poll_ready(context)) {
            self.handle_rare_events();
        }
        Poll::Ready(())
    }

    fn handle_rare_events(&mut self) {
        let waker = self.rare.waker.clone();
        let context = &mut Context::from_waker(&waker);
        for posted in self.rare.posted.take() {
            self.take_events();
            self.work.push_back(Work::Posted(posted));
        }
        self.poll_waiting(context);
        for command in self.rare.commands.take() {
            self.handle_command(command);
        }
        while let Poll::Ready(alarm) = self.rare.alarm_changed.as_mut().poll(context) {
            self.rare.alarm_changed = alarm_changed(alarm);
            self.apply_alarms();
        }
        self.rare
            .stopping
            .take_if(|stopping| stopping.as_mut().poll(context).is_ready());
        if Pin::new(&mut self.rare.timer).poll(context).is_ready() {
            self.handle_deadlines();
        }
    }

    /// Blocks or unblocks the connection if the alarms have changed.
    #[inline]
    pub(super) fn apply_alarms(&mut self) {
        if self.rare.applied_alarm.has_changed().unwrap_or(false) {
            self.rare.applied_alarm.mark_unchanged();
            self.on_alarm_changed();
        }
    }

    fn handle_deadlines(&mut self) {
        let now = Instant::now();
        let [report_sent, recall, routes_end, check_token] =
            self.deadlines().map(|at| at.is_some_and(|at| at <= now));
        if report_sent {
            self.consumers.report_sent_at = None;
            self.report_sent(|_, _| true);
        }
        if recall {
            self.recall_overdue();
        }
        if routes_end {
            self.context.publisher.routes.clear();
        }
        if check_token {
            self.check_token();
        }
    }
}
