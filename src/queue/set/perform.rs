//! What each command does: the way to its verb, and what concerns whole queues (create, purge, delete, get).
//!
//! Every command ends with `settle_down` of the queues it touched, which keeps the machine's main invariant.

use std::sync::Arc;

use super::command::QueueConfig;
use super::effect::{Effect, Effects, Reply};
use super::lease::{Consumer, Leases, OnWay, Timer};
use super::machine::SetMachine;
use super::queue::Queue;
use super::{Command, Credit, Rewind, Source, receiver_of};
use leveret_base::{ClusterLevel, ConsumerId, PipeId, QueueId, SessionId};

impl SetMachine {
    pub(super) fn perform(
        &mut self,
        source: Source,
        skip: u32,
        command: Command,
        effects: &mut Effects,
    ) {
        let reply = match command {
            Command::Enqueue(run) => {
                self.enqueue(source, skip, run, effects);
                return;
            }
            Command::EnqueueOnce(publish) => {
                let (run, key) = *publish;
                self.enqueue_once(source, run, key, effects);
                return;
            }
            Command::Settle {
                consumer,
                first,
                last,
                outcome,
            } => {
                self.settle(consumer, first, last, outcome, effects);
                return;
            }
            Command::Redeem {
                consumer,
                no,
                outcome,
                claim,
            } => {
                let reply = self.redeem(consumer, no, outcome, claim, effects);
                if reply != Reply::Done {
                    // Who publishes receipts waits for a confirm.
                    effects.push(Effect::Refused(source));
                }
                reply
            }
            Command::Grant { consumer, add } => {
                self.grant(consumer, add, effects);
                return;
            }
            Command::Ahead { consumer, count } => {
                self.let_ahead(consumer, count, effects);
                return;
            }
            Command::Recall { consumer, first } => {
                self.recall(consumer, first, effects);
                return;
            }
            Command::DeadLettered { queue, id } => {
                if let Some(queue) = self.queues.get_mut(&queue) {
                    queue.forget_dead(id, &mut self.ground);
                }
                return;
            }
            Command::OpenPipe => {
                self.release_older(source.pipe, effects);
                return;
            }
            Command::Tick => return,
            Command::Raise { level } => {
                self.raise(level);
                return;
            }
            Command::Subscribe {
                consumer,
                queue,
                config,
            } => {
                self.subscribe(source, consumer, queue, config, effects);
                return;
            }
            Command::Receive { queue, wish } => self.receive(source.pipe, queue, wish, effects),
            Command::Pick {
                queue,
                holder,
                session,
                take,
                places,
            } => self.pick_out(source.pipe, queue, (holder, session), take, places, effects),
            Command::Create { queue, config } => self.create(queue, *config),
            Command::Configure { queue, config } => self.configure(queue, *config, effects),
            Command::Delete {
                queue,
                if_unused,
                if_empty,
            } => self.delete_if(queue, if_unused, if_empty, effects),
            Command::Retire { queue } => self.retire_part(queue, effects),
            Command::ChangePart {
                queue,
                epoch,
                change,
            } => self.change_part(queue, epoch, change, effects),
            Command::InspectPart { queue } => {
                self.part_status(queue).map_or(Reply::NoQueue, Reply::Part)
            }
            Command::ExportWindow { queue, after } => self.export_window(queue, after),
            Command::Purge { queue: id } => match self.queues.get_mut(&id) {
                Some(queue) if queue.is_stream() => Reply::Count(0),
                Some(queue) => {
                    if queue.config.at_least_once {
                        queue.forget_all_dead(&mut self.ground);
                    }
                    let (count, groups) = (queue.purge(&mut self.ground), queue.groups.is_some());
                    if groups {
                        self.drop_received(id, effects);
                    }
                    Reply::Count(count)
                }
                None => Reply::NoQueue,
            },
            Command::Rewind { queue, to, dry } => self.rewind(queue, to, dry, effects),
            Command::Inspect { queue, touch } => self.inspect(queue, touch),
            Command::CloseNode {
                node,
                incarnation,
                returns,
            } => match self.pipe(PipeId { node, incarnation }) {
                Some(pipe) if pipe.returns > returns => Reply::Returned(pipe.returns),
                _ => {
                    self.close_node(node, incarnation, effects);
                    Reply::Done
                }
            },
            Command::Return => {
                if let Some(pipe) = self.pipes.get_mut(&source.pipe.node) {
                    pipe.returns = pipe.returns.saturating_add(1);
                }
                Reply::Done
            }
            Command::Unsubscribe { consumer } => self.unsubscribe(consumer, effects),
            Command::LimitChannel {
                session,
                channel,
                limit,
            } => {
                self.limit_channel(source.pipe, session, channel, limit, effects);
                Reply::Done
            }
            Command::Get {
                queue,
                holder,
                session,
                channel,
                no_ack,
            } => self.get(
                source.pipe,
                queue,
                (holder, session, channel),
                no_ack,
                effects,
            ),
            Command::CloseSession { session, channel } => {
                let deleted = self.close(session, channel, effects);
                Reply::Closed { deleted }
            }
        };
        effects.push(Effect::Reply(source, reply));
    }

    fn rewind(&mut self, id: QueueId, to: Rewind, dry: bool, effects: &mut Effects) -> Reply {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        let reply = queue.rewind(to, dry, &mut self.ground);
        queue.settle_down(&mut self.ground, effects);
        reply
    }

    /// What a queue is told that the set's level does not know yet, it is told again once that is raised.
    fn known_rules(&self, mut config: QueueConfig) -> QueueConfig {
        if self.level < ClusterLevel::SECOND {
            (config.keeps, config.once) = (None, None);
        }
        if self.level < ClusterLevel::FOURTH {
            config.receive_limit = None;
        }
        config.groups &= self.level >= ClusterLevel::FIFTH;
        config.consistent()
    }

    fn raise(&mut self, level: ClusterLevel) {
        if self.level < ClusterLevel::SECOND && level >= ClusterLevel::SECOND {
            // Replicas that began with a snapshot of the first level know no more of what is on its way.
            for consumer in self.ground.consumers.values_mut() {
                consumer.on_way = OnWay::at(consumer.on_way.places());
            }
        }
        self.level = self.level.max(level);
    }

    pub(super) fn grant(&mut self, id: ConsumerId, add: u32, effects: &mut Effects) {
        let Some(consumer) = self.ground.consumers.get_mut(&id) else {
            return;
        };
        if let Credit::Window(window) = &mut consumer.credit {
            *window = window.saturating_add(add);
        }
        let mut left = add;
        while left > 0
            && let Some(sent) = consumer.on_way.take(left)
        {
            left -= sent.run.count;
            let count = u64::from(sent.run.count);
            self.ground.live.remove(sent.run.first, count);
        }
        let mut touched = Vec::new();
        self.unpark(id, &mut touched);
        for queue in touched {
            self.settle_down(queue, effects);
        }
        self.forget_if_idle(id);
    }

    /// Queues that are declared one after another mostly have the same rules, and keep them once.
    fn shared(&self, id: QueueId, config: QueueConfig) -> Arc<QueueConfig> {
        match self.queues.range(..id).next_back() {
            Some((_, before)) if *before.config == config => Arc::clone(&before.config),
            _ => Arc::new(config),
        }
    }

    pub(super) fn create(&mut self, id: QueueId, config: QueueConfig) -> Reply {
        self.moved.remove(&id);
        let config = self.known_rules(config);
        if !self.queues.contains_key(&id) {
            let mut queue = Queue::new(id, self.shared(id, config), self.ground.now);
            queue.touch(&mut self.ground);
            self.queues.insert(id, Box::new(queue));
            self.ground.totals.queues += 1;
        }
        Reply::Done
    }

    pub(super) fn configure(
        &mut self,
        id: QueueId,
        config: QueueConfig,
        effects: &mut Effects,
    ) -> Reply {
        let config = self.known_rules(config);
        let config = self.queues.get(&id).map(|queue| {
            let stream = queue.is_stream().then(|| config.stream.unwrap_or_default());
            let groups = queue.config.groups;
            self.shared(
                id,
                QueueConfig {
                    stream,
                    groups,
                    ..config
                }
                .consistent(),
            )
        });
        let Some((queue, config)) = self.queues.get_mut(&id).zip(config) else {
            return Reply::NoQueue;
        };
        queue.config = config;
        if queue.config.keeps.is_none() {
            queue.forget_past(&mut self.ground);
        }
        if queue.config.once.is_none() {
            queue.known = None;
        }
        queue.arm_past(false, &mut self.ground);
        queue.elect(&self.ground);
        queue.touch(&mut self.ground);
        queue.settle_down(&mut self.ground, effects);
        Reply::Done
    }

    pub(super) fn inspect(&mut self, id: QueueId, touch: bool) -> Reply {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        if touch {
            queue.touch(&mut self.ground);
        }
        let stats = queue.stats();
        Reply::Counts {
            ready: stats.ready,
            unsettled: stats.unsettled,
            consumers: stats.consumers,
        }
    }

    pub(super) fn delete_if(
        &mut self,
        id: QueueId,
        if_unused: bool,
        if_empty: bool,
        effects: &mut Effects,
    ) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            if self.level >= ClusterLevel::SECOND {
                // It exists nowhere any more: what still comes for it goes the way of all that comes too late.
                self.moved.remove(&id);
            }
            return Reply::Count(0);
        };
        if if_empty && queue.ready > 0 {
            return Reply::NotEmpty;
        }
        if if_unused && !queue.attached.is_empty() {
            return Reply::InUse;
        }
        Reply::Count(self.delete(id, effects))
    }

    fn retire_part(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        let Some(queue) = self.queues.get(&id) else {
            return Reply::NoQueue;
        };
        let stats = queue.stats();
        let on_way = |id: &ConsumerId| {
            let consumer = self.ground.consumers.get(id);
            consumer.is_some_and(|consumer| !consumer.on_way.is_empty())
        };
        let some_on_way = self.level >= ClusterLevel::SECOND && queue.holders.iter().any(on_way);
        let held = stats.ready + stats.unsettled + stats.delayed + stats.dead_letters + stats.kept;
        // A late command must not retire a part that has become active again.
        let open = self.level >= ClusterLevel::SIXTH && !queue.part.sealed;
        if held > 0 || some_on_way || open {
            return Reply::NotEmpty;
        }
        self.moved.insert(id);
        Reply::Count(self.delete(id, effects))
    }

    /// Takes a queue away with all it holds; returns how many were ready. Its consumers hear of it.
    pub(super) fn delete(&mut self, id: QueueId, effects: &mut Effects) -> u64 {
        let Some(mut queue) = self.queues.remove(&id) else {
            return 0;
        };
        let ground = &mut self.ground;
        let count = queue.purge(ground);
        queue.forget_past(ground);
        for (_, piece) in queue.delayed.iter() {
            ground
                .live
                .remove(piece.run.first, u64::from(piece.run.count));
        }
        queue.forget_all_dead(ground);
        let timers = [
            (queue.heads_armed, Timer::Heads(id)),
            (queue.delayed_armed, Timer::Delayed(id)),
            (queue.expires_armed, Timer::Expires(id)),
            (queue.contended.map(|(_, until)| until), Timer::Recall(id)),
        ];
        for (armed, timer) in timers {
            if let Some(at) = armed {
                ground.timers.remove(&(at, timer));
            }
        }
        ground.totals.queues -= 1;
        ground.totals.consumers -= queue.attached.len() as u64;
        for consumer in queue.attached.iter().chain(queue.readers.places.keys()) {
            effects.push(Effect::Cancelled(*consumer));
        }
        queue.tell_awaiting(effects);
        let mut touched = Vec::new();
        for holder in std::mem::take(&mut queue.holders) {
            self.drop_holder(holder, &mut queue, &mut touched);
        }
        for queue in touched {
            self.settle_down(queue, effects);
        }
        count
    }

    pub(super) fn drop_holder(
        &mut self,
        id: ConsumerId,
        queue: &mut Queue,
        touched: &mut Vec<QueueId>,
    ) {
        let Some(consumer) = self.ground.consumers.get_mut(&id) else {
            return;
        };
        let mut taken = Vec::new();
        let reads = consumer.reads;
        consumer.leases.take_queue(queue.id, &mut taken);
        if !consumer.getter {
            consumer.attached = false;
            for piece in std::mem::take(&mut consumer.on_way).0 {
                let count = u64::from(piece.run.count);
                self.ground.live.remove(piece.run.first, count);
            }
        }
        let mut count = 0;
        for (_, lease) in taken {
            if !reads {
                queue.unlease(&lease.piece, &mut self.ground);
            }
            self.ground.let_go(&lease.piece);
            count += u64::from(lease.piece.run.count);
        }
        self.free(id, count, touched);
        match id == receiver_of(queue.id) {
            true => self.forget(id),
            false => self.forget_if_idle(id),
        }
    }

    pub(super) fn get(
        &mut self,
        pipe: PipeId,
        queue_id: QueueId,
        (holder, session, channel): (ConsumerId, SessionId, u16),
        no_ack: bool,
        effects: &mut Effects,
    ) -> Reply {
        if !self.queues.contains_key(&queue_id) {
            return Reply::NoQueue;
        }
        if !self.hold(pipe, queue_id, (holder, session, channel), no_ack) {
            return Reply::GotNothing;
        }
        let Some(queue) = self.queues.get_mut(&queue_id) else {
            return Reply::NoQueue;
        };
        queue.touch(&mut self.ground);
        if self.level >= ClusterLevel::SIXTH {
            queue.contend(&mut self.ground);
        }
        if queue.awaits_recall(&self.ground) || (queue.part.held && queue.ready > 0) {
            return Reply::Late;
        }
        let got = queue.get(holder, no_ack, &mut self.ground, effects);
        if got.is_some() {
            // What has expired right behind it does not count as ready.
            queue.serving(&mut self.ground, effects);
        }
        queue.settle_down(&mut self.ground, effects);
        if let Some(delivery) = got {
            return Reply::Got {
                delivery,
                ready: queue.ready,
            };
        }
        self.ground.totals.got_nothing += 1;
        Reply::GotNothing
    }

    /// Makes the holder of what a channel takes one by one, on first use. False if the id is a consumer's.
    pub(super) fn hold(
        &mut self,
        pipe: PipeId,
        queue: QueueId,
        (holder, session, channel): (ConsumerId, SessionId, u16),
        no_ack: bool,
    ) -> bool {
        let limited = self.ground.channels.contains_key(&(session, channel));
        let known = self
            .ground
            .consumers
            .entry(holder)
            .or_insert_with(|| Consumer {
                queue,
                session,
                channel,
                pipe,
                attached: false,
                getter: true,
                no_ack,
                until_sent: false,
                priority: 0,
                credit: Credit::Prefetch(0),
                visibility: None,
                overdue: None,
                parked: false,
                limited,
                next_no: 1,
                unsettled: 0,
                leases: Leases::default(),
                on_way: OnWay::default(),
                armed: None,
                cursor: None,
                reads: false,
                outlived: false,
                ahead: 0,
            });
        // An id that is a consumer's is not a holder's; the node never mints it twice.
        if !known.getter {
            return false;
        }
        self.members.insert((session, channel, holder));
        self.opened.insert((pipe, session));
        true
    }
}
