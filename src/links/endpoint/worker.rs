//! Runs a shovel, a federation link or a migration bridge: connects, transfers messages, and starts again after a failure.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use leveret_core::Broker;

use super::relay::RedeliveryBackoff;
use super::{EndpointError, Relay};

/// The time that a link of a stopping node waits for the messages in flight.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts in which the kinds of links differ.
pub trait Link: Send {
    /// After a stop, the time that [`Self::transfer`] and [`Self::finish`] may each take.
    const STOP_TIMEOUT: Duration;

    /// Opens both ends.
    fn connect(&mut self) -> impl Future<Output = Result<Relay, EndpointError>> + Send;

    /// Moves messages until the link has done its work, or `stop` is cancelled.
    fn transfer(
        &mut self,
        relay: &mut Relay,
        stop: &CancellationToken,
    ) -> impl Future<Output = Result<(), EndpointError>> + Send;

    /// Waits for the messages in flight, and closes both ends.
    fn finish(&mut self, relay: Relay) -> impl Future<Output = Result<(), EndpointError>> + Send {
        async { relay.finish().await.map(drop) }
    }

    /// Returns the usual pause after a failed attempt that was connected for `lasted`, or `None` if the link gives up.
    fn reconnect_delay(&self, lasted: Duration) -> Option<Duration>;

    /// Shows a failure in the status and the log. `pause` is the time until the next attempt, if there is one.
    fn report_failure(&mut self, error: &EndpointError, pause: Option<Duration>);
}

/// Runs a link until it has done its work, gives up, or is stopped. Returns `false` if it stopped without closing its connections. Its
/// source then requeues the messages in flight later.
pub async fn run_link<L: Link>(node: &Broker, link: &mut L, stop: &CancellationToken) -> bool {
    let stopped = async || {
        tokio::select! {
            () = stop.cancelled() => {}
            () = node.supervisor.stopping() => {}
        }
    };
    let (mut backoff, mut unbatched) = (RedeliveryBackoff::default(), 0);
    loop {
        let connected = tokio::select! {
            biased;
            () = stopped() => return true,
            connected = link.connect() => connected,
        };
        let started = Instant::now();
        let (error, lasted) = match connected {
            Err(error) => (error, Duration::ZERO),
            Ok(mut relay) => {
                relay.unbatched = unbatched;
                let transferred = tokio::select! {
                    transferred = link.transfer(&mut relay, stop) => transferred,
                    () = async { stop.cancelled().await; sleep(L::STOP_TIMEOUT).await } => Ok(()),
                    () = node.supervisor.stopping() => Ok(()),
                };
                let lasted = started.elapsed();
                if let Err(error) = transferred {
                    unbatched = relay.unbatched_after(&error);
                    relay.abandon(&mut backoff).await;
                    (error, lasted)
                } else {
                    tokio::select! {
                        finished = link.finish(relay) => match finished {
                            Ok(()) => return true,
                            Err(_) if stop.is_cancelled() || node.supervisor.is_stopping() => return false,
                            Err(error) => (error, lasted),
                        },
                        () = async { stop.cancelled().await; sleep(L::STOP_TIMEOUT).await } => return false,
                        () = async { node.supervisor.stopping().await; sleep(SHUTDOWN_TIMEOUT).await } => return false,
                    }
                }
            }
        };
        let pause = link
            .reconnect_delay(lasted)
            .map(|usual| backoff.take_pause(usual));
        link.report_failure(&error, pause);
        let Some(pause) = pause else {
            return true;
        };
        drop(tokio::time::timeout(pause, stopped()).await);
    }
}
