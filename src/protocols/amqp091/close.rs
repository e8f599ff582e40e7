//! Closing a connection: by the client, by the broker, or on a timeout.

use amq_protocol::protocol::connection::{AMQPMethod as Class, Close, CloseOk};

use super::Request;
use super::connection::{PendingConnectionRequest, Session, SessionState};
use super::core::{Failure, IntoClass, ZERO, error, to_short_string};
use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::Millis;
use leveret_transport::{CloseCode, SocketEnd};

/// The wait before the socket is closed after a failed handshake, after a framing error, and during broker shutdown.
const SHORT_CLOSE_WAIT: Millis = Millis(3_000);

/// Longest wait for close-ok.
const CLOSE_WAIT_MAX: Millis = Millis(30_000);

/// The explanation with which a stopping broker closes its connections.
pub(super) const STOPPING: &str = "broker forced connection closure with reason 'shutdown'";

impl Session {
    /// Closes the connection with 320 CONNECTION_FORCED and this explanation, or immediately if it is not open yet.
    pub fn shutdown(&mut self, text: &str) {
        self.fail_immediately((error(ReplyCode::ConnectionForced, text), (0, 0)));
        if matches!(self.state, SessionState::DelayingClose) {
            self.mark_closed(None);
        }
        self.core.io.timers.limit_writes(SHORT_CLOSE_WAIT);
    }

    /// Calls [`Self::shutdown`] because the broker is stopping. The client gets only a short time to complete its login and to respond.
    // RabbitMQ: rabbit_reader.erl, handle_other 'EXIT' of the parent does not wait at all.
    pub fn stop(&mut self) {
        if std::mem::replace(&mut self.stopping, true) {
            return;
        }
        match self.state {
            // The Java client takes any end of the connection during its login for a refusal, after which Spring's listeners give up.
            SessionState::Starting | SessionState::LoggingIn | SessionState::Tuning => {
                self.wait_before_close(SHORT_CLOSE_WAIT)
            }
            _ => self.shutdown(STOPPING),
        }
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
                self.wait_before_close(SHORT_CLOSE_WAIT);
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
        self.wait_before_close(CLOSE_WAIT_MAX);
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
        self.core.io.timers.stop();
        self.state = SessionState::Closing(failure);
        self.send_request(PendingConnectionRequest::Close, Request::CloseConnection);
    }

    /// Sends close or close-ok, now that the broker has cleaned up.
    pub(super) fn finish_close(&mut self) {
        match std::mem::replace(&mut self.state, SessionState::Closed) {
            SessionState::Closing(None) => {
                self.core.send(ZERO, &Class::CloseOk(CloseOk {}).class());
                self.mark_closed(None);
                // The client may still be writing.
                self.core.io.socket_end = SocketEnd::Linger(self.close_wait());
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

    /// Ends the heartbeats, and calls [`Self::end_close_wait`] after this time.
    fn wait_before_close(&mut self, wait: Millis) {
        self.core.io.timers.stop();
        self.core.io.timers.set_own(wait);
    }

    fn await_close_ok(&mut self, wait: Millis) {
        self.state = SessionState::AwaitingCloseOk;
        self.wait_before_close(wait);
    }

    /// Enters the final state. Keeps an earlier close reason if there is one.
    pub(super) fn mark_closed(&mut self, reason: Option<String>) {
        self.state = SessionState::Closed;
        self.core.io.close("", CloseCode::Normal);
        if self.close_reason.is_none() {
            self.close_reason = reason;
        }
    }

    /// Handles the end of the wait for busy channels, for close-ok, or before a delayed close.
    pub(super) fn end_close_wait(&mut self) {
        if let SessionState::Finishing(failure) = &mut self.state {
            let failure = failure.take();
            self.begin_close(failure);
        } else {
            self.mark_closed(None);
        }
    }
}
