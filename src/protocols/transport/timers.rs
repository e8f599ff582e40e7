//! A connection's timers: the login timeout, heartbeats in both directions, the write timeout, and one for the protocol's own use.
//!
//! They read no clock. The loop tells them the time of each event.

use std::time::Duration;

use leveret_base::{Millis, Timestamp};

/// An expired timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerEvent {
    /// The time of [`SessionTimers::set_own`] has come.
    Own,
    /// The client has not logged in in time.
    Login,
    /// The socket has accepted no output for too long.
    Write,
    /// The client has been silent for too long.
    Silence,
    /// The client expects a heartbeat.
    Heartbeat,
}

/// The timers of one connection.
#[derive(Debug, Default)]
pub struct SessionTimers {
    now: Timestamp,
    own_at: Option<Timestamp>,
    login_at: Option<Timestamp>,
    heartbeat: Option<Millis>,
    silence_limit: Option<Millis>,
    /// The silence limit while the protocol sets none.
    idle_limit: Option<Millis>,
    write_limit: Option<Millis>,
    last_sent: Timestamp,
    last_received: Timestamp,
    /// The time since which output has been waiting without any progress.
    unsent_since: Option<Timestamp>,
}

fn millis(duration: Duration) -> Millis {
    Millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

impl SessionTimers {
    /// Starts the timers of a new connection. `idle_limit` is the silence limit for a protocol that sets none.
    pub fn start(&mut self, now: Timestamp, login_timeout: Duration, idle_limit: Option<Duration>) {
        self.now = now;
        self.last_sent = now;
        self.last_received = now;
        self.login_at = Some(now.plus(millis(login_timeout)));
        self.idle_limit = idle_limit.map(millis);
    }

    /// Returns the time of the current event.
    #[must_use]
    #[inline]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Sets the time of the current event.
    #[inline]
    pub fn set_now(&mut self, now: Timestamp) {
        self.now = now;
    }

    /// Sets the longest silence that the client allows, and the longest that it is allowed.
    pub fn set_heartbeats(&mut self, heartbeat: Option<Duration>, silence_limit: Option<Duration>) {
        self.heartbeat = heartbeat.map(|interval| millis(interval).max(Millis(1)));
        self.silence_limit = silence_limit.map(millis);
    }

    /// Returns the longest silence that the client allows.
    #[must_use]
    pub fn heartbeat(&self) -> Option<Millis> {
        self.heartbeat
    }

    /// Sets how long output may wait without the socket accepting any of it.
    pub fn limit_writes(&mut self, limit: Millis) {
        self.write_limit = Some(limit);
    }

    pub(crate) fn limits_writes(&self) -> bool {
        self.write_limit.is_some()
    }

    /// Schedules [`TimerEvent::Own`] after this delay.
    pub fn set_own(&mut self, delay: Millis) {
        self.own_at = Some(self.now.plus(delay));
    }

    /// Cancels all timers but the write timeout, because the connection is closing.
    pub fn stop(&mut self) {
        (self.own_at, self.login_at) = (None, None);
        (self.heartbeat, self.silence_limit, self.idle_limit) = (None, None, None);
    }

    /// Stops the login timer, and returns the time that was left.
    pub(crate) fn pause_login(&mut self) -> Option<Millis> {
        self.login_at.take().map(|at| at.since(self.now))
    }

    pub(crate) fn resume_login(&mut self, time_left: Option<Millis>) {
        self.login_at = time_left.map(|left| self.now.plus(left));
        self.received();
    }

    /// Notes that the socket has accepted output.
    #[inline]
    pub fn sent(&mut self) {
        self.last_sent = self.now;
        self.unsent_since = None;
    }

    /// Notes whether output is still waiting after an attempt to write it.
    #[inline]
    pub fn set_unsent(&mut self, has_unsent: bool) {
        self.unsent_since = has_unsent.then(|| self.unsent_since.unwrap_or(self.now));
    }

    /// Notes a sign of life from the client.
    #[inline]
    pub fn received(&mut self) {
        self.last_received = self.now;
    }

    /// Returns the time of each timer, the most important first.
    #[inline]
    fn deadlines(&self) -> impl Iterator<Item = (Timestamp, TimerEvent)> {
        let silence_limit = self.silence_limit.or(self.idle_limit);
        let write_at = self.unsent_since.zip(self.write_limit);
        let all = [
            (self.own_at, TimerEvent::Own),
            (self.login_at, TimerEvent::Login),
            (
                write_at.map(|(since, limit)| since.plus(limit)),
                TimerEvent::Write,
            ),
            (
                silence_limit.map(|limit| self.last_received.plus(limit)),
                TimerEvent::Silence,
            ),
            (
                self.heartbeat.map(|interval| self.last_sent.plus(interval)),
                TimerEvent::Heartbeat,
            ),
        ];
        all.into_iter().filter_map(|(at, event)| Some((at?, event)))
    }

    /// Returns the time at which the next timer expires.
    #[must_use]
    #[inline]
    pub fn next(&self) -> Option<Timestamp> {
        self.deadlines().map(|(at, _)| at).min()
    }

    /// Returns whether [`TimerEvent::Silence`] is due at this time.
    pub(crate) fn is_silent_at(&self, now: Timestamp) -> bool {
        self.deadlines()
            .any(|(at, event)| event == TimerEvent::Silence && at <= now)
    }

    /// Returns a timer that has expired, and restarts or cancels it.
    pub(crate) fn take_expired(&mut self) -> Option<TimerEvent> {
        let (_, event) = self.deadlines().find(|(at, _)| *at <= self.now)?;
        match event {
            TimerEvent::Own => self.own_at = None,
            TimerEvent::Login => self.login_at = None,
            TimerEvent::Write => self.unsent_since = None,
            TimerEvent::Silence => self.last_received = self.now.plus(Millis(1)),
            TimerEvent::Heartbeat => self.last_sent = self.now,
        }
        Some(event)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn at(timers: &mut SessionTimers, now: u64) -> &mut SessionTimers {
        timers.set_now(Timestamp(now));
        timers
    }

    #[test]
    fn heartbeat_is_due_only_after_the_server_has_been_silent() {
        let mut timers = SessionTimers::default();
        timers.set_heartbeats(Some(Duration::from_millis(500)), None);
        assert_eq!(
            at(&mut timers, 500).take_expired(),
            Some(TimerEvent::Heartbeat)
        );
        assert_eq!(timers.take_expired(), None);
        at(&mut timers, 900).sent();
        assert_eq!(timers.next(), Some(Timestamp(1400)));
    }

    #[test]
    fn protocols_silence_limit_replaces_the_idle_limit() {
        let mut timers = SessionTimers::default();
        timers.start(
            Timestamp(0),
            Duration::from_secs(100),
            Some(Duration::from_secs(1)),
        );
        assert_eq!(timers.next(), Some(Timestamp(1000)));
        timers.set_heartbeats(None, Some(Duration::from_secs(2)));
        at(&mut timers, 1500).received();
        assert_eq!(at(&mut timers, 3499).take_expired(), None);
        assert_eq!(
            at(&mut timers, 3500).take_expired(),
            Some(TimerEvent::Silence)
        );
    }

    #[test]
    fn write_timeout_counts_from_the_last_progress() {
        let mut timers = SessionTimers::default();
        timers.limit_writes(Millis(30_000));
        at(&mut timers, 1_000).set_unsent(true);
        at(&mut timers, 5_000).sent();
        timers.set_unsent(true);
        at(&mut timers, 20_000).set_unsent(true);
        assert_eq!(at(&mut timers, 34_999).take_expired(), None);
        assert_eq!(
            at(&mut timers, 35_000).take_expired(),
            Some(TimerEvent::Write)
        );
        timers.set_unsent(false);
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn wait_for_an_authentication_backend_does_not_count_towards_the_login_timeout() {
        let mut timers = SessionTimers::default();
        timers.start(Timestamp(0), Duration::from_secs(10), None);
        let time_left = at(&mut timers, 4_000).pause_login();
        assert_eq!(at(&mut timers, 60_000).take_expired(), None);
        timers.resume_login(time_left);
        assert_eq!(
            at(&mut timers, 66_000).take_expired(),
            Some(TimerEvent::Login)
        );
    }
}
