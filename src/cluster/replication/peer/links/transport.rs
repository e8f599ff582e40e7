//! Carries Raft's messages over the connections to other nodes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;

use super::{ChannelKind, PeerLinks, first_message, single_message};
use crate::peer::{self, frame};
use leveret_base::SetId;
use leveret_raft::{
    BoxFuture, BoxStream, Lane, NodeHeartbeats, Peer, PeerFrame, TransitProgress, Transport,
    TransportError,
};

impl Transport for PeerLinks {
    fn request(
        &self,
        to: &Peer,
        lane: Lane,
        frame: PeerFrame,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.peer_target(to));
        let kind = channel_kind(lane);
        Box::pin(async move { links.call_unary(&to, kind, peer::REQUEST, set, frame).await })
    }

    fn fetch(
        &self,
        to: &Peer,
        frame: PeerFrame,
        progress: &TransitProgress,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.peer_target(to));
        let (body, progress) = (single_message(frame), progress.clone());
        Box::pin(async move {
            let call = links.call(&to, ChannelKind::Snapshot, peer::REQUEST, set, body);
            first_message(&mut call.await?.recording(&progress)).await
        })
    }

    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<BoxStream<Result<Bytes, TransportError>>, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.peer_target(to));
        let kind = channel_kind(lane);
        Box::pin(async move {
            let body = frame::body(frames.map(Ok::<_, tonic::Status>));
            let responses = links.call(&to, kind, peer::APPENDS, set, body).await?;
            let responses = responses
                .into_stream()
                .map(|response| response.map_err(|status| peer::error_of(&status)));
            let boxed: BoxStream<Result<Bytes, TransportError>> = Box::pin(responses);
            Ok(boxed)
        })
    }

    fn snapshot(
        &self,
        to: &Peer,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), to.set, self.peer_target(to));
        Box::pin(async move {
            let body = frame::body(frames.map(Ok::<_, tonic::Status>));
            let call = links.call(&to, ChannelKind::Snapshot, peer::SNAPSHOT, set, body);
            match call
                .await?
                .next()
                .await
                .map_err(|status| peer::error_of(&status))?
            {
                Some(message) => Ok(Bytes::from(message)),
                None => Err(TransportError::other("the peer sent no response")),
            }
        })
    }

    fn node_heartbeats(&self) -> Option<Arc<NodeHeartbeats>> {
        Some(Arc::clone(&self.0.heartbeats))
    }

    fn node_heartbeat(
        &self,
        to: &Peer,
        request: Bytes,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (links, set, to) = (self.clone(), SetId::TOPOLOGY, self.peer_target(to));
        Box::pin(async move {
            let call = links.call_unary(
                &to,
                ChannelKind::Urgent,
                peer::HEARTBEAT,
                set,
                vec![request],
            );
            call.await
        })
    }
}

fn channel_kind(lane: Lane) -> ChannelKind {
    match lane {
        Lane::Urgent => ChannelKind::Urgent,
        Lane::Appends => ChannelKind::Entries,
        Lane::Snapshot => ChannelKind::Snapshot,
    }
}
