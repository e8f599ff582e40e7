//! Sends encoded [control requests](crate::peer::control).

use std::time::Duration;

use bytes::Bytes;

use super::{CallTarget, ChannelKind, PeerLinks, first_message, single_message};
use crate::peer::{self, RelayRoute};
use leveret_base::{NodeId, SetId};
use leveret_raft::{TransitProgress, TransportError};

/// The recipient of a control request.
#[derive(Clone, Copy, Debug)]
pub enum Addressee<'a> {
    /// This member, and no other node that has taken over its address.
    Member(NodeId),
    /// Any node at this address. It is for callers that do not know the cluster's members.
    Address(&'a str),
}

impl From<NodeId> for Addressee<'_> {
    fn from(node: NodeId) -> Self {
        Self::Member(node)
    }
}

impl<'a, T: AsRef<str> + ?Sized> From<&'a T> for Addressee<'a> {
    fn from(address: &'a T) -> Self {
        Self::Address(address.as_ref())
    }
}

impl PeerLinks {
    /// Sends a control request.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the call.
    pub async fn control<'a>(
        &self,
        to: impl Into<Addressee<'a>>,
        frame: Bytes,
    ) -> Result<Bytes, TransportError> {
        let to = match to.into() {
            Addressee::Member(node) => self.node_target(node)?,
            Addressee::Address(address) => CallTarget {
                node: None,
                relay: None,
                address: address.to_owned(),
            },
        };
        self.call_control(&to, frame).await
    }

    /// Like [`Self::control`], over this relay or directly.
    ///
    /// # Errors
    /// Fails if the node is unreachable that way, or rejects the call.
    pub async fn control_through(
        &self,
        node: NodeId,
        relay: Option<RelayRoute>,
        frame: Bytes,
    ) -> Result<Bytes, TransportError> {
        let to = CallTarget {
            relay,
            ..self.node_target(node)?
        };
        self.call_control(&to, frame).await
    }

    /// Like [`Self::control`], for large responses. It uses a separate connection, so that they do not delay votes.
    ///
    /// # Errors
    /// Fails if the node is unreachable, rejects the call, or sends nothing for `limit`.
    pub async fn control_bulk(
        &self,
        node: NodeId,
        frame: Bytes,
        limit: Duration,
    ) -> Result<Bytes, TransportError> {
        let (to, body) = (self.node_target(node)?, single_message(vec![frame]));
        let progress = TransitProgress::default();
        let call = self.call(
            &to,
            ChannelKind::Snapshot,
            peer::CONTROL,
            SetId::TOPOLOGY,
            body,
        );
        let response = async { first_message(&mut call.await?.recording(&progress)).await };
        let response = progress.timeout(limit, response).await;
        response.ok_or_else(|| TransportError::other("timed out"))?
    }

    async fn call_control(&self, to: &CallTarget, frame: Bytes) -> Result<Bytes, TransportError> {
        self.call_unary(
            to,
            ChannelKind::Urgent,
            peer::CONTROL,
            SetId::TOPOLOGY,
            vec![frame],
        )
        .await
    }
}
