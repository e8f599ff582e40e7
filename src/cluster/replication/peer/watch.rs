//! The server side of a watch: reads events from a set's ring, attaches the message bodies, and sends them.

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::watch;
use tonic::Status;

use super::events::{PipeEvents, RunBodies, WatchHeader, WatchRequest};
use super::hub::HostedSet;
use crate::remote::held_bodies::HELD_BYTES_MAX;
use crate::ring::PipeEvent;
use crate::set_handle::SetHandle;
use leveret_base::{ClusterLevel, NodeId, PositionRun};
use leveret_queue::batch;
use leveret_queue::set::{Delivery, Reply};
use leveret_raft::{Group, Leadership, PeerFrame};

/// The maximum number of events per message. The events of one entry are never split, and may exceed it.
const EVENTS_PER_MESSAGE: usize = 256;

struct Watch {
    hosted: HostedSet,
    handle: SetHandle,
    request: WatchRequest,
    head: Option<WatchHeader>,
    /// The Raft group, and the epoch that the header has named.
    epoch: Option<(Group, u64)>,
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
    let owner = group.as_ref().map_or(own_incarnation, Group::epoch);
    if group.is_some() && owner < request.owner {
        return Err(Status::unavailable(
            "the replica here lags behind a recovery",
        ));
    }
    let same_owner = request.owner == owner || (request.owner == 0 && group.is_none());
    // Both are read under the state machine's lock, so no entry is applied between them.
    let found = handle.with(|replica| {
        let machine = replica.machine();
        (machine.applied_index(), machine.last_seq(request.pipe))
    });
    let (index, applied) = found.ok_or_else(|| Status::unavailable("no replica here"))?;
    let resumed = request
        .after
        .filter(|after| same_owner && hosted.ring.read(request.pipe, *after, 0).is_some());
    let leadership = group.as_ref().map(|group| group.leadership());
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
    };
    let state = Watch {
        hosted,
        handle,
        request,
        head: Some(head),
        epoch: group.map(|group| (group, owner)),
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
            if let Some((group, epoch)) = &self.epoch
                && group.epoch() != *epoch
            {
                return Err(Status::unavailable("the set has been recovered"));
            }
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

    /// Returns the index of the event from which deliveries are sent without their messages, because one entry can lease gigabytes. The
    /// watcher fetches them when it needs them, which earlier releases cannot do.
    fn end_of_sent_deliveries(&self, found: &[PipeEvent]) -> usize {
        let mut bytes = 0;
        let end = found.iter().position(|event| {
            if let PipeEvent::Deliver(delivery) = event {
                bytes += delivery.size as usize * delivery.count as usize;
            }
            bytes > HELD_BYTES_MAX
        });
        let can_fetch = |_: &usize| {
            self.handle.with(|replica| replica.machine().level()) >= Some(ClusterLevel::SEVENTH)
        };
        end.filter(can_fetch).unwrap_or(found.len())
    }

    async fn events(&self, found: Vec<PipeEvent>) -> PeerFrame {
        let mut events = Vec::with_capacity(found.len());
        let end = self.end_of_sent_deliveries(&found);
        let is_left_out =
            |at: usize, event: &PipeEvent| at >= end && matches!(event, PipeEvent::Deliver(_));
        let runs: Vec<PositionRun> = found
            .iter()
            .enumerate()
            .filter(|(at, event)| !is_left_out(*at, event))
            .flat_map(|(_, event)| runs_of(event))
            .collect();
        let mut loaded = self.messages(&runs).await.into_iter();
        for (at, event) in found.into_iter().enumerate() {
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
                _ if is_left_out(at, &event) => Bytes::new(),
                PipeEvent::Reply(_, Reply::Received { .. } | Reply::Picked(_)) => {
                    let mut bodies = Vec::new();
                    for body in loaded.by_ref().take(runs_of(&event).len()) {
                        RunBodies::put(&mut bodies, &body);
                    }
                    bodies.into()
                }
                PipeEvent::Deliver(_) | PipeEvent::Reply(_, Reply::Got { .. }) => {
                    loaded.next().unwrap_or_default()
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

    /// Returns the messages of each run as a part of their entry, which is empty if they cannot be read.
    async fn messages(&self, runs: &[PositionRun]) -> Vec<Bytes> {
        let mut parts = Vec::with_capacity(runs.len());
        while let rest @ [run, ..] = &runs[parts.len()..] {
            let payloads = match self.handle.cached(*run) {
                Some(payload) => Ok(vec![payload]),
                // The watcher fetches these itself, so that its confirms do not wait for the bucket.
                None if self.handle.is_tiered(*run) => Ok(vec![Bytes::new()]),
                None => self.handle.load_many(rest).await,
            };
            let payloads = payloads.unwrap_or_else(|error| {
                tracing::error!(position = ?run.first, %error, "failed to read messages for a peer");
                vec![Bytes::new()]
            });
            let part = |(payload, run): (Bytes, &PositionRun)| {
                batch::extract(&[payload], &[run.slots()]).unwrap_or_default()
            };
            parts.extend(payloads.into_iter().zip(rest).map(part));
        }
        parts
    }
}

/// Returns the messages that are sent with an event.
fn runs_of(event: &PipeEvent) -> Vec<PositionRun> {
    match event {
        PipeEvent::Deliver(delivery) => vec![delivery.run()],
        PipeEvent::Reply(_, Reply::Got { delivery, .. }) => {
            vec![PositionRun::single(delivery.first)]
        }
        PipeEvent::Reply(_, Reply::Received { runs, .. }) => {
            runs.iter().map(|run| run.delivery.run()).collect()
        }
        PipeEvent::Reply(_, Reply::Picked(picked)) => picked.iter().map(Delivery::run).collect(),
        _ => Vec::new(),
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
