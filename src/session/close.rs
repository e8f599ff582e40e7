//! How a connection ends (§3.8), by whichever side, and what ends it by itself.

use amq_protocol::protocol::connection::{AMQPMethod as Class, Close, CloseOk};

use super::Request;
use super::connection::{AwaitedByConnection, Session, SessionState};
use super::core::{Failure, IntoClass, error, short};
use super::timers::Due;
use leveret_amqp::{ProtocolError, ReplyCode, encode};
use leveret_base::{ChannelId, Millis};

const ZERO: ChannelId = ChannelId(0);

/// How long a client is kept waiting after a failed handshake, how long after framing was lost, and how long a broker that
/// stops waits for a client.
const BRAKE: Millis = Millis(3_000);

/// Longest wait for close-ok.
const CLOSE_WAIT_MAX: Millis = Millis(30_000);

impl Session {
    /// Closes the connection with 320 CONNECTION_FORCED and this explanation; at once if it is not open yet.
    pub fn shutdown(&mut self, text: &str) {
        self.fail_at_once((error(ReplyCode::ConnectionForced, text), (0, 0)));
        if matches!(self.state, SessionState::Braking) {
            self.closed(None);
        }
        self.timers.hurry(BRAKE);
    }

    /// [`Self::shutdown`] because the broker stops: it does not wait long for a client that does not answer.
    // RabbitMQ: rabbit_reader.erl, handle_other 'EXIT' of the parent does not wait at all.
    pub fn stop(&mut self) {
        self.stopping = true;
        self.shutdown("broker forced connection closure with reason 'shutdown'");
    }

    /// An error of the connection, by the fault of its client. The first one counts. What other channels were told before
    /// is done all the same, as when the client closes.
    pub(super) fn fail(&mut self, failure: Failure) {
        if matches!(self.state, SessionState::Running) {
            self.close_reason = Some(failure.0.to_string());
            self.begin_finish(Some(failure));
        } else {
            self.fail_at_once(failure);
        }
    }

    fn fail_at_once(&mut self, failure: Failure) {
        match &mut self.state {
            SessionState::Header
            | SessionState::Starting
            | SessionState::LoggingIn
            | SessionState::Tuning => {
                self.close_reason = Some(failure.0.to_string());
                self.state = SessionState::Braking;
                self.timers.close(Some(self.core.now.plus(BRAKE)));
            }
            SessionState::Tuned | SessionState::Opening | SessionState::Running => {
                self.close_reason = Some(failure.0.to_string());
                self.begin_close(Some(failure));
            }
            // The client waits for its close-ok and would not know what to do with a close.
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
            | SessionState::Braking
            | SessionState::Closed => {}
        }
    }

    /// The connection is about to close. Publishes and acks sent before count, so busy channels work off what waits, for as
    /// long as close-ok would be awaited.
    pub(super) fn begin_finish(&mut self, failure: Option<Failure>) {
        self.timers.close(Some(self.core.now.plus(CLOSE_WAIT_MAX)));
        self.state = SessionState::Finishing(failure);
        self.finish_channels();
    }

    /// Goes on to close once no channel waits for anything.
    pub(super) fn finish_channels(&mut self) {
        if let SessionState::Finishing(failure) = &mut self.state
            && !self.channels.any_busy()
        {
            let failure = failure.take();
            self.begin_close(failure);
        }
    }

    /// Channels and their business are dropped; the frame goes out when the broker has tidied up.
    pub(super) fn begin_close(&mut self, failure: Option<Failure>) {
        self.flush_confirms();
        self.channels.clear();
        self.core.backlog_bytes = 0;
        self.timers.close(None);
        self.state = SessionState::Closing(failure);
        self.ask(AwaitedByConnection::Close, Request::CloseConnection);
    }

    /// The broker has tidied up.
    pub(super) fn finish_close(&mut self) {
        match std::mem::replace(&mut self.state, SessionState::Closed) {
            SessionState::Closing(None) => {
                self.core.send(ZERO, &Class::CloseOk(CloseOk {}).class());
                self.closed(None);
                self.linger = Some(self.close_wait());
            }
            SessionState::Closing(Some((error, ids))) => {
                self.send_close(&error, ids);
                let wait = if self.deaf || self.stopping {
                    BRAKE
                } else {
                    self.close_wait()
                };
                self.await_close_ok(wait);
            }
            state => self.state = state,
        }
    }

    /// How long the client has to do its part of a close.
    fn close_wait(&self) -> Millis {
        match self.heartbeat {
            Millis(0) => CLOSE_WAIT_MAX,
            heartbeat => heartbeat.min(CLOSE_WAIT_MAX),
        }
    }

    /// For how long, behind close-ok, the client may go on sending: what comes is to be read and dropped until it closes
    /// the socket, since closing first would reset it under what the client still writes.
    #[must_use]
    pub fn linger(&self) -> Option<Millis> {
        self.linger
    }

    /// Whether the client is given up: nothing waits for it any more, not even the output.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.abandoned
    }

    /// Told to clients that understand it; the others find out by themselves.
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
            self.await_close_ok(BRAKE);
        } else {
            self.fail((refused, (0, 0)));
        }
    }

    fn send_close(&mut self, error: &ProtocolError, ids: (u16, u16)) {
        let close = Class::Close(Close {
            reply_code: error.code.code(),
            reply_text: short(&error.reply_text()),
            class_id: ids.0,
            method_id: ids.1,
        });
        self.core.send(ZERO, &close.class());
    }

    fn await_close_ok(&mut self, wait: Millis) {
        self.state = SessionState::AwaitingCloseOk;
        self.timers.close(Some(self.core.now.plus(wait)));
    }

    /// The end.
    pub(super) fn closed(&mut self, reason: Option<String>) {
        self.state = SessionState::Closed;
        self.timers.close(None);
        if self.close_reason.is_none() {
            self.close_reason = reason;
        }
    }

    fn abandon(&mut self, reason: String) {
        self.abandoned = true;
        self.closed(Some(reason));
    }

    fn give_up_waiting(&mut self) {
        if let SessionState::Finishing(failure) = &mut self.state {
            let failure = failure.take();
            self.begin_close(failure);
        }
    }

    /// Bytes were written to the socket.
    pub fn note_sent(&mut self, now: Millis) {
        self.core.now = now;
        self.timers.sent(now);
    }

    /// Whether output waits for the socket, after each attempt to write it.
    pub fn note_unsent(&mut self, waits: bool, clock: impl FnOnce() -> Millis) {
        self.timers.unsent(waits, clock);
    }

    /// Before whatever the broker does by itself: deliveries may say when they were sent, and the wait for close-ok counts from here.
    pub fn note_time(&mut self, now: Millis) {
        self.core.now = now;
    }

    /// Bytes were read from the socket.
    pub fn note_received(&mut self, now: Millis) {
        self.core.now = now;
        self.timers.received();
    }

    /// When [`Self::handle_timeout`] is to be called next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Millis> {
        self.timers.next()
    }

    /// Does what is due. Harmless when nothing is.
    pub fn handle_timeout(&mut self, now: Millis) {
        self.core.now = now;
        while let Some(due) = self.timers.due(now, self.wants_input()) {
            match due {
                Due::SendHeartbeat => encode::heartbeat(&mut self.core.output),
                Due::HandshakeOver => self.closed(Some("handshake timeout".to_owned())),
                Due::Close if matches!(self.state, SessionState::Finishing(_)) => {
                    self.give_up_waiting()
                }
                Due::Close => self.closed(None),
                Due::ClientDead => {
                    let seconds = self.heartbeat.0 / 1000;
                    self.abandon(format!(
                        "missed heartbeats from client, timeout: {seconds}s"
                    ));
                }
                Due::Unread => {
                    self.abandon("client does not read what it is sent".to_owned());
                    return;
                }
            }
        }
    }
}
