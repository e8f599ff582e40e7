//! The node's infrequent signals to a connection: commands of operators, alarms, the shutdown, and deadlines.
//!
//! A connection is woken for every message, and almost always by its socket or its mailbox. Its other sources of events are therefore
//! polled with a waker that signals the mailbox, and only after such a signal.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::sync::watch;
use tokio::time::Instant;

use leveret_runtime::{BoxedTask, LazyTimer};

use crate::node::access::clients::ConnectionCommand;
use crate::node::inbox::{InboxSender, TaskInbox};
use crate::node::limits::alarm::Alarm;

/// The sources of a connection's infrequent events.
pub(super) struct NodeSignals {
    waker: Waker,
    commands: TaskInbox<ConnectionCommand>,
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

impl NodeSignals {
    pub fn new(mut alarm: watch::Receiver<Alarm>, stopping: BoxedTask, waker: Waker) -> Self {
        alarm.mark_unchanged();
        // The sources register the waker when they are first polled.
        waker.wake_by_ref();
        Self {
            commands: TaskInbox::new(waker.clone()),
            waker,
            applied_alarm: alarm.clone(),
            alarm_changed: alarm_changed(alarm),
            stopping: Some(stopping),
            timer: LazyTimer::default(),
        }
    }

    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.stopping.is_none()
    }

    pub fn waker(&self) -> &Waker {
        &self.waker
    }

    pub fn command_sender(&self) -> InboxSender<ConnectionCommand> {
        self.commands.sender()
    }

    pub fn take_commands(&self) -> Vec<ConnectionCommand> {
        self.commands.take()
    }

    /// Returns whether the alarms have changed since the last call.
    #[inline]
    pub fn take_alarm_change(&mut self) -> bool {
        let has_changed = self.applied_alarm.has_changed().unwrap_or(false);
        if has_changed {
            self.applied_alarm.mark_unchanged();
        }
        has_changed
    }

    /// Makes sure that the timer expires at `at` or before.
    pub fn arm(&mut self, at: Instant) {
        let mut context = Context::from_waker(&self.waker);
        if self.timer.expire_by(at) && self.timer.peek(&mut context).is_ready() {
            self.waker.wake_by_ref();
        }
    }

    /// Polls the sources after the waker has been called. Returns whether the timer has expired.
    pub fn poll(&mut self) -> bool {
        let context = &mut Context::from_waker(&self.waker);
        while let Poll::Ready(alarm) = self.alarm_changed.as_mut().poll(context) {
            self.alarm_changed = alarm_changed(alarm);
        }
        self.stopping
            .take_if(|stopping| stopping.as_mut().poll(context).is_ready());
        Pin::new(&mut self.timer).poll(context).is_ready()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn each_change_of_the_alarms_is_reported_once() {
        let (alarms, receiver) = watch::channel(Alarm::default());
        let mut signals = NodeSignals::new(receiver, Box::pin(async {}), Waker::noop().clone());
        assert!(!signals.take_alarm_change() && !signals.is_stopping());
        alarms.send_modify(|alarm| alarm.disk = true);
        assert!(!signals.poll() && signals.is_stopping());
        assert!(signals.take_alarm_change() && !signals.take_alarm_change());
    }
}
