//! Sends a control request to another node, and waits for its response.

use std::time::Duration;

use super::{PeerRequest, PeerResponse};
use crate::peer::{Addressee, PeerLinks};
use leveret_base::ClusterLevel;
use leveret_raft::{TransportCause, TransportError};

const LEVEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason that a control request has no usable response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ControlError {
    /// The node is unreachable, or has rejected the call.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The node has not responded in time.
    #[error("timed out")]
    TimedOut,
    /// The node has responded in a form that this release does not know.
    #[error("unexpected response")]
    UnknownResponse,
}

impl ControlError {
    /// Returns whether the node's host has refused the connection, so that the node is not running.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.cause() == TransportCause::ConnectionRefused
    }

    /// Returns what has caused it.
    #[must_use]
    pub fn cause(&self) -> TransportCause {
        match self {
            Self::Transport(error) => error.cause,
            _ => TransportCause::Other,
        }
    }
}

impl PeerLinks {
    /// Returns the response to a control request.
    ///
    /// # Errors
    /// Fails if no known response arrives within `limit`.
    pub async fn ask<'a>(
        &self,
        to: impl Into<Addressee<'a>>,
        request: PeerRequest,
        limit: Duration,
    ) -> Result<PeerResponse, ControlError> {
        let response = tokio::time::timeout(limit, self.control(to, request.encode())).await;
        let response = response.map_err(|_| ControlError::TimedOut)??;
        PeerResponse::decode(&response).map_err(|_| ControlError::UnknownResponse)
    }

    /// Returns the highest feature level that a node supports, if it responds. Release 0.1.0 rejects the request.
    pub async fn level_at<'a>(&self, node: impl Into<Addressee<'a>>) -> Option<ClusterLevel> {
        match self.ask(node, PeerRequest::Level, LEVEL_TIMEOUT).await {
            Ok(PeerResponse::Level(level)) => Some(level),
            Ok(_) | Err(ControlError::UnknownResponse) => Some(ClusterLevel::FIRST),
            Err(_) => None,
        }
    }
}
