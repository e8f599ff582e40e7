//! A timer that may expire early. Deadlines move later with every message, and following each move would cost more than a rare wake-up.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep, sleep_until};

/// Expires once, at the earliest time that was requested since it last expired.
#[derive(Debug, Default)]
pub struct LazyTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    armed: Option<Instant>,
}

impl LazyTimer {
    /// Makes sure that the timer expires at `at` or before. Returns whether it was moved, and must therefore be polled again.
    #[inline]
    pub fn expire_by(&mut self, at: Instant) -> bool {
        if self.armed.is_some_and(|armed| armed <= at) {
            return false;
        }
        self.armed = Some(at);
        self.sleep
            .get_or_insert_with(|| Box::pin(sleep_until(at)))
            .as_mut()
            .reset(at);
        true
    }

    /// Polls the timer and leaves it expired. A timer that is not armed is pending.
    #[inline]
    pub fn peek(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match &mut self.sleep {
            Some(sleep) if self.armed.is_some() => sleep.as_mut().poll(context),
            _ => Poll::Pending,
        }
    }
}

impl Future for LazyTimer {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.peek(context));
        self.armed = None;
        Poll::Ready(())
    }
}
