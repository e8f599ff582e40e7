//! The server side of a watch: reads events from a set's ring, attaches the message bodies, and sends them.

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::watch;
use tonic::Status;

use super::events::{PipeEvents, RunBodies, WatchHeader, WatchRequest};
use super::hub::HostedSet;
use crate::ring::PipeEvent;
use crate::set_handle::SetHandle;
use leveret_base::{NodeId, Position};
use leveret_queue::batch;
use leveret_queue::set::{Delivery, Reply};
use leveret_raft::{Leadership, PeerFrame};

/// The maximum number of events per message. The events of one entry are never split, and may exceed it.
const EVENTS_PER_MESSAGE: usize = 256;

struct Watch {
    hosted: HostedSet,
    handle: SetHandle,
    request: WatchRequest,
    head: Option<WatchHeader>,
    after: u64,
    new_events: watch::Receiver<u64>,
    leadership: Option<watch::Receiver<Leadership>>,
}

/// Streams the results of `hosted` for the watcher's pipe, from the watcher's last entry if possible and otherwise from now.
pub fn watch(
    hosted: HostedSet,
    own: NodeId,
    own_incarnation: u64,
    request: WatchRequest,
) -> Result<impl Stream<Item = Result<PeerFrame, Status>> + Send, Status> {
    let handle = hosted
        .handle
        .clone()
        .ok_or_else(|| Status::invalid_argument("the topology cannot be watched"))?;
    let node = request.pipe.node;
    if !hosted.ring.buffers_for(node) {
        return Err(Status::unavailable(
            "this node does not know yet that the watcher has no replica",
        ));
    }
    let new_events = hosted.ring.watch(node);
    let group = handle.group();
    let owner = if group.is_some() { 0 } else { own_incarnation };
    let same_owner = request.owner == 0 || request.owner == owner;
    // Both are read under the state machine's lock, so no entry is applied between them.
    let found = handle.with(|replica| {
        let machine = replica.machine();
        (machine.applied_index(), machine.last_seq(request.pipe))
    });
    let (index, applied) = found.ok_or_else(|| Status::unavailable("no replica here"))?;
    let resumed = request
        .after
        .filter(|after| same_owner && hosted.ring.read(request.pipe, *after, 0).is_some());
    let leadership = group.map(|group| group.leadership());
    let leader = match &leadership {
        Some(leadership) => leadership.borrow().leader,
        None => Some(own),
    };
    let after = resumed.unwrap_or(index);
    let head = WatchHeader {
        owner,
        resumed: resumed.is_some(),
        index: after,
        applied,
        leader,
        knows_misrouted: true,
    };
    let state = Watch {
        hosted,
        handle,
        request,
        head: Some(head),
        after,
        new_events,
        leadership,
    };
    Ok(stream::unfold(Some(state), |state| async move {
        let mut state = state?;
        match state.next().await {
            Ok(frame) => Some((Ok(frame), Some(state))),
            Err(status) => Some((Err(status), None)),
        }
    }))
}

impl Watch {
    async fn next(&mut self) -> Result<PeerFrame, Status> {
        if let Some(head) = self.head.take() {
            return Ok(vec![head.encode()]);
        }
        loop {
            self.new_events.borrow_and_update();
            let is_closed = self.hosted.ring.is_closed();
            let found = self
                .hosted
                .ring
                .read(self.request.pipe, self.after, EVENTS_PER_MESSAGE);
            let Some((found, end)) = found else {
                return Err(Status::out_of_range("too far behind"));
            };
            if end > self.after {
                self.after = end;
                return Ok(self.events(found).await);
            }
            if is_closed {
                return Err(Status::unavailable("the replica here has stopped"));
            }
            tokio::select! {
                new_events = self.new_events.changed() => if new_events.is_err() {
                    return Err(Status::unavailable("events for the watcher are no longer buffered"));
                },
                () = changed(&mut self.leadership) => return Ok(self.events(Vec::new()).await),
            }
        }
    }

    async fn events(&self, found: Vec<PipeEvent>) -> PeerFrame {
        let mut events = Vec::with_capacity(found.len());
        let mut last: Option<(u64, Bytes)> = None;
        for event in found {
            if let PipeEvent::Deliver(delivery) | PipeEvent::Reply(_, Reply::Got { delivery, .. }) =
                &event
                && delivery.redelivered
                && let Some(Some((queue, annotated))) = self
                    .handle
                    .with(|replica| replica.machine().annotations_of(delivery))
            {
                events.extend(annotated.into_iter().map(|(position, added)| {
                    (PipeEvent::Annotations(queue, position, added), Bytes::new())
                }));
            }
            let body = match &event {
                PipeEvent::Deliver(Delivery { first, count, .. }) => {
                    self.messages(*first, *count, &mut last).await
                }
                PipeEvent::Reply(_, Reply::Got { delivery, .. }) => {
                    self.messages(delivery.first, 1, &mut last).await
                }
                PipeEvent::Reply(_, Reply::Received { runs, .. }) => {
                    let runs = runs.iter().map(|run| run.delivery);
                    self.bodies(runs.collect(), &mut last).await
                }
                PipeEvent::Reply(_, Reply::Picked(picked)) => {
                    self.bodies(picked.clone(), &mut last).await
                }
                _ => Bytes::new(),
            };
            events.push((self.request.adapt(event), body));
        }
        let leader = self.leadership.as_ref().map(|one| one.borrow().leader);
        let events = PipeEvents {
            index: self.after,
            leader: leader.unwrap_or(Some(self.hosted.own_node)),
            events,
        };
        events.encode()
    }

    async fn bodies(&self, runs: Vec<Delivery>, last: &mut Option<(u64, Bytes)>) -> Bytes {
        let mut bodies = Vec::new();
        for Delivery { first, count, .. } in runs {
            let body = self.messages(first, count, last).await;
            RunBodies::put(&mut bodies, &body);
        }
        bodies.into()
    }

    /// The messages of a run, as a part of their entry.
    async fn messages(
        &self,
        first: Position,
        count: u32,
        last: &mut Option<(u64, Bytes)>,
    ) -> Bytes {
        let index = first.index();
        let payload = match last {
            Some((at, payload)) if *at == index => payload.clone(),
            _ => match self.handle.load(first).await {
                Ok(payload) => payload,
                Err(error) => {
                    tracing::error!(position = ?first, %error, "failed to read messages for a peer");
                    return Bytes::new();
                }
            },
        };
        *last = Some((index, payload.clone()));
        let slots = first.slot()..first.slot() + count;
        batch::compact_entry(&payload, slots).unwrap_or_default()
    }
}

async fn changed(leadership: &mut Option<watch::Receiver<Leadership>>) {
    let changed = match leadership {
        Some(leadership) => leadership.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending::<()>().await;
    }
}
