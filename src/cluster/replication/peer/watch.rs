//! The server side of a watch: reads events from a set's ring, attaches the message bodies, and sends them.
//!
//! Each message has the events that are waiting, but only a limited size of delivered messages. The watcher fetches the others when its
//! clients are ready for them. HTTP/2's flow control paces the messages, so a slow watcher gets more events and no more bodies in each, and
//! its confirms never wait behind a backlog of bodies.

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::watch;
use tonic::Status;

use super::events::{PipeEvents, RunBodies, WatchHeader, WatchRequest};
use super::hub::HostedSet;
use crate::ring::{EVENT_BYTES, PipeEvent};
use crate::set_handle::SetHandle;
use leveret_base::coding::Stored;
use leveret_base::{Limit, NodeId, PositionRun};
use leveret_queue::batch;
use leveret_queue::set::Reply;
use leveret_raft::{Group, Leadership, PeerFrame};

/// The most runs that one read from the disk is asked for.
const READ_RUNS_MAX: Limit<usize> = Limit::new(4096, 1);

const CLOSED: &str = "the replica here has stopped or lags";

/// The most events in one message. Those of one entry are never split, and may exceed this.
const EVENTS_MAX: usize = 64 * 1024;
/// The size of the messages that are sent with its deliveries.
const DELIVERED_BYTES_MAX: usize = 8 << 20;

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
    if hosted.ring.is_closed() {
        return Err(Status::unavailable(CLOSED));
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
            return Ok(vec![head.to_bytes().into()]);
        }
        loop {
            self.new_events.borrow_and_update();
            let is_closed = self.hosted.ring.is_closed();
            let found = self
                .hosted
                .ring
                .read(self.request.pipe, self.after, EVENTS_MAX);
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
                return Err(Status::unavailable(CLOSED));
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
        let (chosen, delivered): (Vec<usize>, Vec<PositionRun>) =
            deliveries_within(&found, DELIVERED_BYTES_MAX).unzip();
        let delivered = self.messages(&delivered, DELIVERED_BYTES_MAX).await;
        let mut delivered = chosen.into_iter().zip(delivered).peekable();
        let replied: Vec<PositionRun> = found
            .iter()
            .flat_map(PipeEvent::replied_messages)
            .map(|replied| replied.run())
            .collect();
        let mut replied = self.messages(&replied, usize::MAX).await.into_iter();
        let mut events = Vec::with_capacity(found.len());
        for (at, event) in found.into_iter().enumerate() {
            if let PipeEvent::Deliver(delivery) | PipeEvent::Reply(_, Reply::Got { delivery, .. }) =
                &event
                && delivery.redelivered
                && let Some(Some((queue, annotated))) = self
                    .handle
                    .with(|replica| replica.machine().view().annotations_of(delivery))
            {
                events.extend(annotated.into_iter().map(|(position, added)| {
                    (PipeEvent::Annotations(queue, position, added), Bytes::new())
                }));
            }
            let body = match &event {
                PipeEvent::Deliver(_) => {
                    let body = delivered.next_if(|(chosen, _)| *chosen == at);
                    body.map(|(_, body)| body).unwrap_or_default()
                }
                PipeEvent::Reply(_, Reply::Got { .. }) => replied.next().unwrap_or_default(),
                PipeEvent::Reply(_, Reply::Received { .. } | Reply::Picked(_)) => {
                    RunBodies::join(replied.by_ref().take(event.replied_messages().count()))
                }
                _ => Bytes::new(),
            };
            events.push((event, body));
        }
        let leader = self.leadership.as_ref().map(|one| one.borrow().leader);
        let events = PipeEvents {
            index: self.after,
            leader: leader.unwrap_or(Some(self.hosted.own_node)),
            events,
        };
        events.encode()
    }

    /// Returns the messages of each run as a part of their entry, which is empty if they cannot be read. Stops once it has `bytes_max`,
    /// because the size of a delivery does not include its properties.
    async fn messages(&self, runs: &[PositionRun], bytes_max: usize) -> Vec<Bytes> {
        let (mut parts, mut bytes) = (Vec::with_capacity(runs.len()), 0);
        while let rest @ [run, ..] = &runs[parts.len()..]
            && bytes < bytes_max
        {
            let payloads = match self.handle.cached(*run) {
                Some(payload) => Ok(vec![payload]),
                // The watcher fetches these itself, so that its confirms do not wait for the bucket.
                None if self.handle.is_tiered(*run) => Ok(vec![Bytes::new()]),
                None => {
                    self.handle
                        .load_many(&rest[..rest.len().min(READ_RUNS_MAX.get())])
                        .await
                }
            };
            let payloads = payloads.unwrap_or_else(|error| {
                tracing::error!(position = ?run.first, %error, "failed to read messages for a peer");
                vec![Bytes::new()]
            });
            for (payload, run) in payloads.into_iter().zip(rest) {
                let part = batch::extract(&[payload], &[run.slots()]).unwrap_or_default();
                bytes += part.len();
                parts.push(part);
            }
        }
        parts
    }
}

/// Returns the index and the messages of each delivery that fits into the remaining `room`.
fn deliveries_within(
    events: &[PipeEvent],
    mut room: usize,
) -> impl Iterator<Item = (usize, PositionRun)> {
    events.iter().enumerate().filter_map(move |(at, event)| {
        let PipeEvent::Deliver(delivery) = event else {
            return None;
        };
        room = room.checked_sub(delivery.body_bytes() + EVENT_BYTES)?;
        Some((at, delivery.run()))
    })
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

#[cfg(test)]
mod test {
    use leveret_base::{ConsumerId, Position};
    use leveret_queue::set::Delivery;

    use super::*;

    #[test]
    fn delivery_that_is_too_large_leaves_room_for_later_ones() {
        let deliver = |(count, size)| {
            PipeEvent::Deliver(Delivery {
                consumer: ConsumerId(1),
                first_no: 1,
                first: Position::new(1, 0),
                count,
                size,
                redelivered: false,
                acquired: 0,
                failed: 0,
                read_ahead: false,
                offset: None,
            })
        };
        let mut events = [(2, 500), (9, 500), (1, 0), (1, 0)].map(deliver).to_vec();
        events.insert(1, PipeEvent::Applied(1));
        let chosen = deliveries_within(&events, 1000 + 2 * EVENT_BYTES);
        assert_eq!(chosen.map(|(at, _)| at).collect::<Vec<_>>(), [0, 3]);
    }
}
