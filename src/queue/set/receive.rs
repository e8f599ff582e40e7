//! Messages received without a connection, and what becomes of their leases.
//!
//! Need: a program asks over HTTP, and is gone before it has done its work. Shape: a queue has one holder of its own for all
//! such leases; no session owns it, so that nothing but a receipt or a deadline ends them. Whoever finds nothing may have its
//! node told once when there is something: the node then asks again for those that wait there.
//!
//! A receipt whose lease has ended still deletes its message if nobody has had it since. So a message that was received and came
//! back is tracked until it has left the queue: by whose lease it came back, and where it waits.
//! Invariants: what is tracked is every message that came back since it was received first, and is in the queue or with somebody
//! who acknowledges. Limits: one node is noted once for each queue; of what was received too often, one step drops
//! `limits::DEADLINES_PER_APPLY_MAX` runs. Not here: receipts, and who waits on a node (`leveret_core`).

use super::command::{Claim, Credit, Outcome, Overdue, Wish};
use super::effect::{DeathReason, Effect, Effects, Ended, ReceivedRun, Reply};
use super::lease::{Consumer, LeasedRun, Leases, OnWay, Piece};
use super::machine::SetMachine;
use super::queue::{Ground, Queue};
use leveret_base::{
    ClusterLevel, ConsumerId, Millis, NodeId, PipeId, Position, QueueId, SessionId, limits,
};

/// Ids that no node mints: the queue's own follows this bit.
const RECEIVER: u64 = 1 << 53;

/// The holder of what is received from a queue without a connection.
#[must_use]
pub fn receiver_of(queue: QueueId) -> ConsumerId {
    ConsumerId(RECEIVER | queue.0)
}

/// The other way round.
pub(super) fn queue_of(receiver: ConsumerId) -> Option<QueueId> {
    let queue = receiver.0 ^ RECEIVER;
    (queue < RECEIVER).then_some(QueueId(queue))
}

/// A message that was received and came back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Track {
    /// The number of the lease by which it came back; 0 if somebody has had it since.
    pub no: u64,
    /// When it becomes visible, if it waits for that.
    pub due: Millis,
}

fn places(piece: &Piece) -> impl Iterator<Item = (u64, Position)> + use<> {
    let run = piece.run;
    (0..run.count).map(move |slot| (u64::from(slot), run.first.plus(slot)))
}

fn receiver(queue: QueueId) -> Consumer {
    let nobody = PipeId {
        node: NodeId(0),
        incarnation: 0,
    };
    Consumer {
        queue,
        session: SessionId(0),
        channel: 0,
        pipe: nobody,
        attached: false,
        getter: true,
        no_ack: false,
        until_sent: false,
        priority: 0,
        credit: Credit::Prefetch(u32::MAX),
        visibility: None,
        overdue: Some(Overdue::Nothing),
        parked: false,
        limited: false,
        next_no: 1,
        unsettled: 0,
        leases: Leases::default(),
        on_way: OnWay::default(),
        armed: None,
        cursor: None,
        reads: false,
        outlived: false,
        ahead: 0,
    }
}

impl SetMachine {
    pub(super) fn receive(
        &mut self,
        pipe: PipeId,
        id: QueueId,
        wish: Wish,
        effects: &mut Effects,
    ) -> Reply {
        if self.level < ClusterLevel::FOURTH {
            return Reply::Late;
        }
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| !queue.is_stream()) else {
            return Reply::NoQueue;
        };
        let ground = &mut self.ground;
        queue.touch(ground);
        let usual = wish.visibility.unwrap_or(queue.config.visibility);
        let holder = receiver_of(id);
        let own = ground.consumers.entry(holder);
        let own = own.or_insert_with(|| receiver(id));
        own.visibility = Some(usual.min(Millis(limits::VISIBILITY_TIMEOUT_MS_MAX)));
        let (runs, unfinished) = queue.receive(holder, wish, ground, effects);
        queue.open_group(None);
        queue.settle_down(ground, effects);
        let left = queue.left(ground);
        if wish.wait && unfinished {
            // Whoever waits asks again.
            effects.push(Effect::Available(pipe, id));
        } else if wish.wait && (left == 0 || runs.is_empty()) {
            queue.awaited.insert(pipe.node, pipe.incarnation);
        }
        if runs.is_empty() {
            ground.totals.got_nothing += 1;
        }
        Reply::Received {
            runs,
            at: ground.now,
            ready: left,
        }
    }

    /// What a receipt still does whose lease has ended.
    pub(super) fn redeem_late(
        &mut self,
        id: ConsumerId,
        no: u64,
        outcome: Outcome,
        claim: Claim,
        effects: &mut Effects,
    ) -> Reply {
        let queue = queue_of(id).and_then(|queue| self.queues.get_mut(&queue));
        let Some(queue) = queue else {
            return Reply::Ended(Ended::Gone);
        };
        match queue.tracked.get(&claim.position) {
            None => Reply::Ended(Ended::Gone),
            Some(track) if track.no != no => Reply::Ended(Ended::Taken),
            Some(_) if outcome != Outcome::Delete => Reply::Ended(Ended::Free),
            Some(track) => {
                let due = track.due;
                queue.delete_waiting(claim.position, due, &mut self.ground);
                queue.settle_down(&mut self.ground, effects);
                Reply::Done
            }
        }
    }

    /// Leases that end without their messages being done with: those of receipts are remembered.
    pub(super) fn track(&mut self, holder: ConsumerId, ended: &[(u64, LeasedRun)]) {
        let queue = queue_of(holder).and_then(|queue| self.queues.get_mut(&queue));
        let Some(queue) = queue else { return };
        for (first, lease) in ended {
            for (slot, place) in places(&lease.piece) {
                let no = first + slot;
                queue.tracked.entry(place).or_default().no = no;
            }
        }
    }

    /// What was received without a connection goes with a purge: else its groups would wait for somebody who may be done.
    pub(super) fn drop_received(&mut self, id: QueueId, effects: &mut Effects) {
        let (holder, mut taken) = (receiver_of(id), Vec::new());
        if let Some(holder) = self.ground.consumers.get_mut(&holder) {
            holder.leases.take(0, u64::MAX, &mut taken);
        }
        self.end_leases(holder, &taken, effects, |queue, piece, ground, _| {
            queue.track_gone(&piece);
            ground.let_go(&piece);
        });
    }

    /// Nobody of `node` waits any more, up to this incarnation; `tell` it, should it live. O(queues).
    pub(super) fn stop_waiting(
        &mut self,
        node: NodeId,
        incarnation: u64,
        tell: bool,
        effects: &mut Effects,
    ) {
        for (id, queue) in &mut self.queues {
            if let Some(&of) = queue.awaited.get(&node)
                && of <= incarnation
            {
                queue.awaited.remove(&node);
                let pipe = PipeId {
                    node,
                    incarnation: of,
                };
                effects.extend(tell.then_some(Effect::Available(pipe, *id)));
            }
        }
    }
}

impl Queue {
    /// What is next, as leases of `holder`; and whether there was more to drop before it than one step may.
    fn receive(
        &mut self,
        holder: ConsumerId,
        wish: Wish,
        ground: &mut Ground,
        effects: &mut Effects,
    ) -> (Vec<ReceivedRun>, bool) {
        let mut runs = Vec::new();
        if self.part.held {
            return (runs, false);
        }
        let room = ground.consumers.get(&holder).map_or(0, Consumer::room);
        let most = wish.count.min(limits::RECEIVED_AT_ONCE_MAX);
        let (mut left, mut bytes) = (u64::from(most).min(room), wish.bytes);
        let mut budget = limits::DEADLINES_PER_APPLY_MAX;
        // Also after the last one: what has expired behind it does not count as ready.
        while let Some(level) = self.serving(ground, effects) {
            let Some(head) = self.head(level, ground.store.get_mut()) else {
                break;
            };
            let limit = self.config.receive_limit;
            if left > 0 && limit.is_some_and(|limit| head.receives >= limit) {
                if budget == 0 {
                    let unfinished = runs.is_empty();
                    return (runs, unfinished);
                }
                budget -= 1;
                if let Some(piece) = self.take(level, u64::MAX, ground) {
                    self.retire(piece, DeathReason::DeliveryLimit, ground, effects);
                }
                continue;
            }
            let fits = bytes.checked_div(u64::from(head.run.size));
            let fits = fits.unwrap_or(u64::MAX).max(u64::from(runs.is_empty()));
            if left.min(fits) == 0 {
                break;
            }
            let Some(mut piece) = self.take(level, left.min(fits), ground) else {
                break;
            };
            self.open_group(Some(piece.run.group));
            left -= u64::from(piece.run.count);
            bytes = bytes.saturating_sub(piece.run.bytes());
            if piece.receives == 0 {
                piece.received = ground.now;
            }
            piece.receives = piece.receives.saturating_add(1);
            let count = u64::from(piece.run.count);
            ground.totals.got_manual += count;
            self.flow.got += count;
            runs.push(ReceivedRun {
                delivery: self.lease(holder, piece, ground),
                receives: piece.receives,
                first: piece.received,
            });
        }
        (runs, false)
    }

    /// Tells the nodes that wait for messages of this queue, once.
    pub(super) fn tell_awaiting(&mut self, effects: &mut Effects) {
        for (node, incarnation) in std::mem::take(&mut self.awaited) {
            let pipe = PipeId { node, incarnation };
            effects.push(Effect::Available(pipe, self.id));
        }
    }

    /// A message that was received waits in the queue, until `due` if that is to come.
    pub(super) fn track_waiting(&mut self, piece: &Piece, due: Millis) {
        if piece.receives > 0 {
            for (_, place) in places(piece) {
                self.tracked.entry(place).or_default().due = due;
            }
        }
    }

    /// Somebody has it now: no receipt of before reaches it any more.
    pub(super) fn track_taken(&mut self, piece: &Piece) {
        if piece.receives > 0 && !self.tracked.is_empty() {
            for (_, place) in places(piece) {
                if let Some(track) = self.tracked.get_mut(&place) {
                    *track = Track::default();
                }
            }
        }
    }

    /// It has left the queue.
    pub(super) fn track_gone(&mut self, piece: &Piece) {
        if !self.early.is_empty() {
            for (_, place) in places(piece) {
                self.early.remove(&place);
            }
        }
        if piece.receives > 0 && !self.tracked.is_empty() {
            for (_, place) in places(piece) {
                self.tracked.remove(&place);
            }
        }
    }

    /// Deletes a message that came back, wherever it waits.
    fn delete_waiting(&mut self, place: Position, due: Millis, ground: &mut Ground) {
        let mut levels = self.levels.iter_mut();
        let piece = match due {
            Millis(0) => levels.find_map(|level| level.pull(place)),
            due => self.delayed.pull(due, place),
        };
        let Some(piece) = piece else { return };
        match due {
            Millis(0) => {
                self.pulled(&piece);
                self.shrink(&piece, ground);
            }
            _ => {
                self.come_in(&piece);
                self.delayed_count -= 1;
                self.delayed_bytes -= piece.run.bytes();
            }
        }
        self.track_gone(&piece);
        ground.totals.acked += 1;
        self.flow.acked += 1;
        ground.live.remove(place, 1);
    }
}
