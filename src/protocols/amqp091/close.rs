//! Closing a connection: by the client, by the broker, or on a timeout.

use amq_protocol::protocol::connection::{AMQPMethod as Class, Close, CloseOk};

use super::Request;
use super::connection::{PendingConnectionRequest, Session, SessionState};
use super::core::{Failure, IntoClass, error, to_short_string};
use super::timers::TimerEvent;
use leveret_amqp::{ProtocolError, ReplyCode, encode};
use leveret_base::{ChannelId, Millis};

const ZERO: ChannelId = ChannelId(0);

/// The wait before the socket is closed after a failed handshake, after a framing error, and during broker shutdown.
const SHORT_CLOSE_WAIT: Millis = Millis(3_000);

/// Longest wait for close-ok.
const CLOSE_WAIT_MAX: Millis = Millis(30_000);

impl Session {
    /// Closes the connection with 320 CONNECTION_FORCED and this explanation, or immediately if it is not open yet.
    pub fn shutdown(&mut self, text: &str) {
        self.fail_immediately((error(ReplyCode::ConnectionForced, text), (0, 0)));
        if matches!(self.state, SessionState::DelayingClose) {
            self.mark_closed(None);
        }
        self.timers.shorten_write_timeout(SHORT_CLOSE_WAIT);
    }

    /// Calls [`Self::shutdown`] because the broker is stopping. The client gets only a short time to respond.
    // RabbitMQ: rabbit_reader.erl, handle_other 'EXIT' of the parent does not wait at all.
    pub fn stop(&mut self) {
        self.stopping = true;
        self.shutdown("broker forced connection closure with reason 'shutdown'");
    }

    /// Closes the connection because of a client error. Only the first error is reported. Commands that other channels have already
    /// received still run, as when the client closes.
    pub(super) fn fail(&mut self, failure: Failure) {
        if matches!(self.state, SessionState::Running) {
            self.close_reason = Some(failure.0.to_string());
            self.begin_finish(Some(failure));
        } else {
            self.fail_immediately(failure);
        }
    }

    fn fail_immediately(&mut self, failure: Failure) {
        match &mut self.state {
            SessionState::Header
            | SessionState::Starting
            | SessionState::LoggingIn
            | SessionState::Tuning => {
                self.close_reason = Some(failure.0.to_string());
                self.state = SessionState::DelayingClose;
                self.timers
                    .close(Some(self.core.now.plus(SHORT_CLOSE_WAIT)));
            }
            SessionState::Tuned | SessionState::Opening | SessionState::Running => {
                self.close_reason = Some(failure.0.to_string());
                self.begin_close(Some(failure));
            }
            // The client is waiting for close-ok and would not expect a close.
            SessionState::Finishing(None) => {
                self.close_reason = Some(failure.0.to_string());
                self.begin_close(None);
            }
            SessionState::Finishing(first) => {
                let first = first.take();
                self.begin_close(first);
            }
            SessionState::Closing(_)
            | SessionState::AwaitingCloseOk
            | SessionState::DelayingClose
            | SessionState::Closed => {}
        }
    }

    /// Starts closing the connection. Earlier publishes and acks must take effect, so busy channels first get up to [`CLOSE_WAIT_MAX`] to
    /// run their backlogs.
    pub(super) fn begin_finish(&mut self, failure: Option<Failure>) {
        self.timers.close(Some(self.core.now.plus(CLOSE_WAIT_MAX)));
        self.state = SessionState::Finishing(failure);
        self.finish_channels();
    }

    /// Continues closing once no channel has a pending request.
    pub(super) fn finish_channels(&mut self) {
        if let SessionState::Finishing(failure) = &mut self.state
            && !self.channels.any_busy()
        {
            let failure = failure.take();
            self.begin_close(failure);
        }
    }

    /// Drops all channels and asks the broker to clean up. The close or close-ok frame is sent afterwards.
    pub(super) fn begin_close(&mut self, failure: Option<Failure>) {
        self.flush_confirms();
        self.channels.clear();
        self.core.backlog_bytes = 0;
        self.timers.close(None);
        self.state = SessionState::Closing(failure);
        self.send_request(PendingConnectionRequest::Close, Request::CloseConnection);
    }

    /// Sends close or close-ok, now that the broker has cleaned up.
    pub(super) fn finish_close(&mut self) {
        match std::mem::replace(&mut self.state, SessionState::Closed) {
            SessionState::Closing(None) => {
                self.core.send(ZERO, &Class::CloseOk(CloseOk {}).class());
                self.mark_closed(None);
                self.linger = Some(self.close_wait());
            }
            SessionState::Closing(Some((error, ids))) => {
                self.send_close(&error, ids);
                let wait = if self.framing_lost || self.stopping {
                    SHORT_CLOSE_WAIT
                } else {
                    self.close_wait()
                };
                self.await_close_ok(wait);
            }
            state => self.state = state,
        }
    }

    /// Returns how long the client has to complete the close handshake.
    fn close_wait(&self) -> Millis {
        match self.heartbeat {
            Millis(0) => CLOSE_WAIT_MAX,
            heartbeat => heartbeat.min(CLOSE_WAIT_MAX),
        }
    }

    /// Returns how long to keep reading and discarding input after close-ok, until the client closes the socket. Closing first would reset
    /// the connection while the client is still writing.
    #[must_use]
    pub fn linger(&self) -> Option<Millis> {
        self.linger
    }

    /// Whether the client is considered dead, so that the socket can be closed without flushing the output.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.abandoned
    }

    /// Refuses a login. Clients with `authentication_failure_close` get a 403 close; for the others, the socket is just closed.
    pub(super) fn refuse_login(&mut self) {
        let mechanism = &self.mechanism;
        let refused = error(
            ReplyCode::AccessRefused,
            format!(
                "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
            ),
        );
        if self.client.authentication_failure_close {
            self.close_reason = Some(refused.to_string());
            self.send_close(&refused, (0, 0));
            self.await_close_ok(SHORT_CLOSE_WAIT);
        } else {
            self.fail((refused, (0, 0)));
        }
    }

    fn send_close(&mut self, error: &ProtocolError, ids: (u16, u16)) {
        let close = Class::Close(Close {
            reply_code: error.code.code(),
            reply_text: to_short_string(&error.reply_text()),
            class_id: ids.0,
            method_id: ids.1,
        });
        self.core.send(ZERO, &close.class());
    }

    fn await_close_ok(&mut self, wait: Millis) {
        self.state = SessionState::AwaitingCloseOk;
        self.timers.close(Some(self.core.now.plus(wait)));
    }

    /// Enters the final state. Keeps an earlier close reason if there is one.
    pub(super) fn mark_closed(&mut self, reason: Option<String>) {
        self.state = SessionState::Closed;
        self.timers.close(None);
        if self.close_reason.is_none() {
            self.close_reason = reason;
        }
    }

    fn abandon(&mut self, reason: String) {
        self.abandoned = true;
        self.mark_closed(Some(reason));
    }

    fn stop_waiting_for_channels(&mut self) {
        if let SessionState::Finishing(failure) = &mut self.state {
            let failure = failure.take();
            self.begin_close(failure);
        }
    }

    /// Records that bytes were written to the socket.
    pub fn note_sent(&mut self, now: Millis) {
        self.core.now = now;
        self.timers.sent(now);
    }

    /// Records whether output remains unsent. Call it after each write attempt.
    pub fn note_unsent(&mut self, has_unsent: bool, clock: impl FnOnce() -> Millis) {
        self.timers.unsent(has_unsent, clock);
    }

    /// Updates the session's time. Call it before any broker-initiated action, because delivery timestamps and the close-ok timeout use it.
    pub fn note_time(&mut self, now: Millis) {
        self.core.now = now;
    }

    /// Records that bytes were read from the socket.
    pub fn note_received(&mut self, now: Millis) {
        self.core.now = now;
        self.timers.received();
    }

    /// Returns when [`Self::handle_timeout`] must next be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Millis> {
        self.timers.next()
    }

    /// Handles all expired timers. Does nothing if none has expired.
    pub fn handle_timeout(&mut self, now: Millis) {
        self.core.now = now;
        while let Some(due) = self.timers.poll_expired(now, self.wants_input()) {
            match due {
                TimerEvent::SendHeartbeat => encode::heartbeat(&mut self.core.output),
                TimerEvent::HandshakeTimeout => {
                    self.mark_closed(Some("handshake timeout".to_owned()))
                }
                TimerEvent::Close if matches!(self.state, SessionState::Finishing(_)) => {
                    self.stop_waiting_for_channels()
                }
                TimerEvent::Close => self.mark_closed(None),
                TimerEvent::ClientDead => {
                    let seconds = self.heartbeat.0 / 1000;
                    self.abandon(format!(
                        "missed heartbeats from client, timeout: {seconds}s"
                    ));
                }
                TimerEvent::WriteTimeout => {
                    self.abandon("client does not read what it is sent".to_owned());
                    return;
                }
            }
        }
    }
}
