//! A session's timers: the handshake timeout, heartbeats in both directions, the close-ok timeout, and the write timeout for a client that
//! does not read.

use leveret_base::Millis;

/// Consecutive heartbeat intervals without input after which the client is considered dead.
const MISSED_MAX: u8 = 2;

/// How long output may wait without the socket accepting any of it.
const WRITE_TIMEOUT: Millis = Millis(30_000);

/// An expired timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimerEvent {
    SendHeartbeat,
    HandshakeTimeout,
    ClientDead,
    /// The client does not read.
    WriteTimeout,
    Close,
}

/// Output that the socket has not accepted. It is checked only at `check_at`, so that a busy connection does not keep resetting a timer.
#[derive(Clone, Copy, Debug)]
struct UnsentOutput {
    pending: bool,
    /// The time at which the output began to wait, or was last partly written.
    since: Millis,
    check_at: Millis,
}

#[derive(Clone, Copy, Debug)]
struct HeartbeatState {
    interval: Millis,
    send_at: Millis,
    sent_at: Millis,
    sample_at: Millis,
    received: bool,
    missed: u8,
}

#[derive(Debug)]
pub(super) struct Timers {
    handshake_at: Option<Millis>,
    close_at: Option<Millis>,
    heartbeat: Option<HeartbeatState>,
    unsent: Option<UnsentOutput>,
    write_timeout: Millis,
}

impl Timers {
    pub fn new(handshake_at: Millis) -> Self {
        Self {
            handshake_at: Some(handshake_at),
            close_at: None,
            heartbeat: None,
            unsent: None,
            write_timeout: WRITE_TIMEOUT,
        }
    }

    pub fn restart_handshake(&mut self, until: Millis) {
        self.handshake_at = Some(until);
    }

    pub fn handshake_done(&mut self) {
        self.handshake_at = None;
    }

    /// Begins heartbeats every `interval`; none if it is 0.
    pub fn begin_heartbeats(&mut self, interval: Millis, now: Millis) {
        self.heartbeat = (interval.0 > 0).then(|| HeartbeatState {
            interval,
            send_at: now.plus(Millis(interval.0 / 2)),
            sent_at: now,
            sample_at: now.plus(interval),
            received: true,
            missed: 0,
        });
    }

    /// Cancels the handshake and heartbeat timers, and schedules the close for `at`, if any. The write timeout can still end the connection
    /// earlier.
    pub fn close(&mut self, at: Option<Millis>) {
        self.handshake_at = None;
        self.close_at = at;
        self.heartbeat = None;
    }

    /// Records whether output is waiting for the socket. Reads the clock only when the wait begins.
    pub fn unsent(&mut self, pending: bool, clock: impl FnOnce() -> Millis) {
        match &mut self.unsent {
            Some(unsent) if unsent.pending == pending => {}
            Some(unsent) => {
                unsent.pending = pending;
                if pending {
                    unsent.since = clock();
                }
            }
            None if pending => {
                let since = clock();
                self.unsent = Some(UnsentOutput {
                    pending,
                    since,
                    check_at: since.plus(self.write_timeout),
                });
            }
            None => {}
        }
    }

    /// Reduces the write timeout to `limit`.
    pub fn shorten_write_timeout(&mut self, limit: Millis) {
        self.write_timeout = limit;
        if let Some(unsent) = &mut self.unsent {
            unsent.check_at = unsent.since.plus(limit);
        }
    }

    pub fn sent(&mut self, now: Millis) {
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.sent_at = now;
        }
        if let Some(unsent) = &mut self.unsent {
            unsent.since = now;
        }
    }

    pub fn received(&mut self) {
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.received = true;
            heartbeat.missed = 0;
        }
    }

    pub fn next(&self) -> Option<Millis> {
        let heartbeat = self
            .heartbeat
            .map(|heartbeat| heartbeat.send_at.min(heartbeat.sample_at));
        let unsent = self.unsent.map(|unsent| unsent.check_at);
        [self.handshake_at, self.close_at, heartbeat, unsent]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the next timer that has expired at `now`. While `reading` is false, missing input does not count as a missed heartbeat.
    pub fn poll_expired(&mut self, now: Millis, reading: bool) -> Option<TimerEvent> {
        if self.close_at.is_some_and(|at| at <= now) {
            return Some(TimerEvent::Close);
        }
        if self.handshake_at.is_some_and(|at| at <= now) {
            return Some(TimerEvent::HandshakeTimeout);
        }
        if let Some(unsent) = &mut self.unsent
            && unsent.check_at <= now
        {
            unsent.check_at = unsent.since.plus(self.write_timeout);
            if !unsent.pending {
                self.unsent = None;
            } else if unsent.check_at <= now {
                return Some(TimerEvent::WriteTimeout);
            }
        }
        let heartbeat = self.heartbeat.as_mut()?;
        if heartbeat.sample_at <= now {
            let alive = std::mem::take(&mut heartbeat.received) || !reading;
            heartbeat.missed = if alive { 0 } else { heartbeat.missed + 1 };
            heartbeat.sample_at = now.plus(heartbeat.interval);
            if heartbeat.missed >= MISSED_MAX {
                return Some(TimerEvent::ClientDead);
            }
        }
        if heartbeat.send_at <= now {
            let half = Millis(heartbeat.interval.0 / 2);
            let next_send = heartbeat.sent_at.plus(half);
            if next_send > now {
                heartbeat.send_at = next_send;
                return None;
            }
            heartbeat.send_at = now.plus(half);
            return Some(TimerEvent::SendHeartbeat);
        }
        None
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn with_heartbeats() -> Timers {
        let mut timers = Timers::new(Millis(10_000));
        timers.handshake_done();
        timers.begin_heartbeats(Millis(1000), Millis(0));
        timers
    }

    #[test]
    fn a_server_is_never_silent_for_longer_than_half_the_timeout() {
        let mut timers = with_heartbeats();
        assert_eq!(timers.next(), Some(Millis(500)));
        assert_eq!(
            timers.poll_expired(Millis(500), true),
            Some(TimerEvent::SendHeartbeat)
        );
        timers.sent(Millis(500));
        assert_eq!(
            timers.poll_expired(Millis(1000), true),
            Some(TimerEvent::SendHeartbeat)
        );
        timers.sent(Millis(1001));
        timers.sent(Millis(1400));
        assert_eq!(timers.poll_expired(Millis(1500), true), None);
        assert_eq!(timers.next(), Some(Millis(1900)));
        assert_eq!(
            timers.poll_expired(Millis(1900), true),
            Some(TimerEvent::SendHeartbeat)
        );
    }

    #[test]
    fn two_missed_heartbeats_end_the_connection_unless_reading_is_paused() {
        let mut timers = with_heartbeats();
        for (at, reading, received, dead) in [
            (1000, true, false, false),
            (2000, true, true, false),
            (3000, true, false, false),
            (4000, true, false, false),
            (5000, false, false, false),
            (6000, true, false, false),
            (7000, true, false, true),
        ] {
            timers.sent(Millis(at));
            if at == 4000 {
                timers.received();
            }
            let due = timers.poll_expired(Millis(at), reading);
            assert_eq!(due == Some(TimerEvent::ClientDead), dead, "at {at}");
            if received {
                timers.received();
            }
        }
    }

    #[test]
    fn write_timeout_is_30_s_from_the_last_progress() {
        let mut timers = Timers::new(Millis(0));
        timers.handshake_done();
        timers.unsent(true, || Millis(1_000));
        timers.sent(Millis(5_000));
        assert_eq!(timers.next(), Some(Millis(31_000)));
        assert_eq!(timers.poll_expired(Millis(31_000), true), None);
        assert_eq!(timers.poll_expired(Millis(34_999), true), None);
        assert_eq!(
            timers.poll_expired(Millis(35_000), true),
            Some(TimerEvent::WriteTimeout)
        );

        // The timeout restarts after the output drains, and a connection without pending output has no timer.
        let mut timers = Timers::new(Millis(0));
        timers.handshake_done();
        timers.unsent(true, || Millis(1_000));
        timers.unsent(false, || Millis(2_000));
        timers.unsent(true, || Millis(20_000));
        assert_eq!(timers.poll_expired(Millis(31_000), true), None);
        timers.unsent(false, || Millis(32_000));
        assert_eq!(timers.poll_expired(Millis(50_000), true), None);
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn zero_interval_disables_heartbeats() {
        let mut timers = with_heartbeats();
        timers.begin_heartbeats(Millis(0), Millis(0));
        assert_eq!(timers.next(), None);
        assert_eq!(timers.poll_expired(Millis(1 << 40), true), None);
    }
}
