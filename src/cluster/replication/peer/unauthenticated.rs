//! Bounds the connections to the peer listener that have not yet proved the cluster's secret.
//!
//! Anyone who can reach the port can open a socket and send nothing. Such sockets must not use up the node's file descriptors. A real
//! peer sends its first request at once, so a connection is closed if it has not authenticated within [`AUTHENTICATE_WITHIN`], or
//! when [`UNAUTHENTICATED_MAX`] newer ones are waiting.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

const AUTHENTICATE_WITHIN: Duration = Duration::from_secs(10);
const UNAUTHENTICATED_MAX: usize = 64;

/// The connections that have not authenticated, oldest first. Sending admits one; dropping its sender closes it.
#[derive(Default)]
pub(super) struct Unauthenticated(Mutex<VecDeque<(SocketAddr, oneshot::Sender<()>)>>);

impl Unauthenticated {
    /// Registers a new connection. The future completes when the connection has to be closed.
    pub fn accepted(&self, from: SocketAddr) -> impl Future<Output = ()> + Send + use<> {
        let (admit, admitted) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.retain(|(_, admit)| !admit.is_closed());
        if waiting.len() >= UNAUTHENTICATED_MAX {
            waiting.pop_front();
        }
        waiting.push_back((from, admit));
        let admitted = tokio::time::timeout(AUTHENTICATE_WITHIN, admitted);
        async move {
            if let Ok(Ok(())) = admitted.await {
                std::future::pending().await
            }
        }
    }

    /// Keeps the connection from `from` open, now that one of its requests has proved the secret.
    pub fn authenticated(&self, from: SocketAddr) {
        let mut waiting = self.0.lock();
        let at = waiting.iter().rposition(|(address, _)| *address == from);
        if let Some((_, admit)) = at.and_then(|at| waiting.remove(at)) {
            // The connection may have ended already.
            admit.send(()).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_unauthenticated_connections_are_closed_for_newer_ones() {
        let from = |port: usize| SocketAddr::from(([127, 0, 0, 1], port as u16));
        let all = Unauthenticated::default();
        let peer = all.accepted(from(1));
        all.authenticated(from(1));
        let oldest = all.accepted(from(2));
        let newer: Vec<_> = (0..UNAUTHENTICATED_MAX)
            .map(|port| all.accepted(from(port + 3)))
            .collect();
        assert!(oldest.now_or_never().is_some());
        assert!(peer.now_or_never().is_none());
        assert_eq!(all.0.lock().len(), newer.len());
    }
}
