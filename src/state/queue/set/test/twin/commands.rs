//! Command handling in the reference model.

use super::*;
use crate::set::IfMissing;
use crate::set::model::LateReason;

impl ReferenceModel {
    pub(super) fn apply(&mut self, source: Source, command: Command) {
        let PipeId { node, incarnation } = source.pipe;
        let of = self.returns.entry(node).or_default();
        if of.0 != incarnation {
            *of = (incarnation, 0);
        }
        if let Command::Subscribe { queue, .. }
        | Command::Get { queue, .. }
        | Command::Receive { queue, .. }
        | Command::Configure { queue, .. }
        | Command::ChangePart { queue, .. } = command
        {
            match command {
                Command::Get { holder, .. } => {
                    self.recall_pools_for_get(queue, holder, source.pipe)
                }
                Command::ChangePart { ref change, .. } if self.lacks_change(change) => {}
                _ => self.recall_pools(queue, |_| true),
            }
        }
        let never_used = self.seventh
            && matches!(
                command,
                Command::Declare {
                    if_missing: IfMissing::Create,
                    ..
                }
            );
        let reply = match command {
            Command::ShareIndexBudget { .. } => Reply::Done,
            Command::Expire { queue } => {
                if let Some(q) = self
                    .queues
                    .get(&queue)
                    .filter(|q| self.seventh && q.attached.is_empty())
                    && q.config
                        .expires
                        .is_some_and(|expires| q.last_used + expires.0 <= self.now)
                    && (q.dead.is_empty() || !(q.config.at_least_once || self.ninth))
                {
                    self.delete(queue);
                    self.seen.deleted.insert(queue);
                }
                Reply::Done
            }
            Command::RequireEpoch { epoch, replaces } => {
                let kept = if replaces == self.required_epoch {
                    0
                } else {
                    self.required_epoch
                };
                self.required_epoch = if self.seventh { epoch.max(kept) } else { 0 };
                Reply::Done
            }
            Command::ConfigureAt { epoch, .. } if epoch < self.required_epoch => {
                Reply::Late(LateReason::StaleEpoch)
            }
            Command::ConfigureAt { queue, config, .. } => {
                return self.apply(source, Command::Configure { queue, config });
            }
            Command::OpenPool { queue, pool, size } => {
                return self.open_pool(source.pipe, queue, pool, size);
            }
            Command::ResizePool { queue, pool, size } => {
                return self.resize_pool(queue, pool, size);
            }
            Command::Claim {
                queue,
                consumer,
                no,
                count,
                no_ack,
            } => return self.claim(source.pipe, queue, consumer, (no, count), no_ack),
            Command::Enqueue(run) => return self.enqueue(source, run, None),
            Command::ChangeByKey(queue, key, change, _) => {
                self.change_by_key(source, queue, key, change)
            }
            Command::Settle {
                consumer,
                first,
                last,
                outcome,
            } => return self.settle(consumer, first, last, outcome),
            Command::SettleByReceipt {
                consumer,
                no,
                mut outcome,
                claim,
            } => {
                let mut leases = self.leases.iter();
                let same = |m: &Message| claim.is_none_or(|claim| claim.position == m.position);
                let runs = leases.any(|l| {
                    l.consumer == consumer && l.no == no && !l.is_prepared && same(&l.message)
                });
                if let (Outcome::Extend { visibility }, Some(claim)) = (&mut outcome, claim) {
                    let end = claim.at.0 + limits::VISIBILITY_TIMEOUT_MS_MAX;
                    visibility.0 = visibility.0.min(end - self.now);
                }
                match runs && !self.reads(consumer) {
                    false => {
                        let reply = claim.map_or(Reply::Late(LateReason::LeaseEnded), |claim| {
                            self.settle_expired_receipt(consumer, no, outcome, claim.position)
                        });
                        if reply != Reply::Done {
                            self.seen.refused.push((source, Refusal::ByQueue));
                        }
                        reply
                    }
                    true => {
                        let owned = self.consumers[&consumer].config.session != SessionId(0);
                        if owned && !matches!(outcome, Outcome::Extend { .. }) {
                            self.seen.settled_by_receipt.push((consumer, no));
                        }
                        self.settle(consumer, no, no, outcome);
                        Reply::Done
                    }
                }
            }
            Command::Grant { consumer, add } => {
                if let Some(c) = self.consumers.get_mut(&consumer)
                    && let Credit::Window(left) = &mut c.config.credit
                {
                    *left += add;
                }
                if let Some(c) = self.consumers.get_mut(&consumer) {
                    let sent = c.in_flight.len().min(add as usize);
                    c.in_flight.drain(..sent);
                }
                let mut touched = Vec::new();
                self.rejoin(consumer, &mut touched);
                self.dispatch_all(touched);
                return self.remove_idle_consumers();
            }
            Command::Detach { consumer } => {
                let queue = self.consumers.get(&consumer).map(|c| c.queue);
                if let Some(queue) = queue.filter(|_| self.seventh) {
                    self.detach(consumer);
                    self.requeue_unsent(consumer);
                    self.dispatch(queue);
                }
                return self.remove_idle_consumers();
            }
            Command::AnnounceSend { consumer, until } => match self.consumers.get_mut(&consumer) {
                Some(c) => {
                    c.announced = c.announced.max(until * u64::from(self.seventh));
                    Reply::Done
                }
                None => Reply::NoQueue,
            },
            Command::SetCredit {
                consumer,
                until,
                drain,
            } => return self.set_credit(source, consumer, until, drain),
            Command::Annotate {
                consumer,
                no,
                annotations,
            } => return self.annotate(consumer, no, annotations),
            Command::DelayRequeue {
                consumer,
                no,
                delay,
            } => return self.delay_requeue(consumer, no, delay.0),
            Command::Mqtt(..) => unreachable!("shards have their own model, in test/mqtt.rs"),
            Command::TrackStream { queue, change } => self.track_stream(queue, change.0, change.1),
            Command::ReadAhead { consumer, count } => return self.set_read_ahead(consumer, count),
            Command::Recall { consumer, first } => return self.recall(consumer, first),
            Command::Stage(publish) => return self.stage(source.pipe, *publish),
            Command::Commit(commit) => self.commit(source, &commit),
            Command::CheckCommit(conditions) => self
                .check_commit(&conditions)
                .map_or_else(Reply::CommitRefused, |()| Reply::Done),
            Command::CountOutgoing => Reply::Count(self.count_outgoing()),
            Command::Forward(publish) => return self.forward(source, &publish),
            Command::CheckForwarded(part) => self.check_forwarded(&part),
            Command::FindUnfinished { queues } => self.find_unfinished(queues),
            Command::ForgetSources(finished) => self.forget_sources(&finished),
            Command::Decide(decision) => self.decide(source, *decision),
            Command::Prepare(preparation) => self.prepare(*preparation),
            Command::Resolve(id, resolution) => self.resolve(id, resolution),
            Command::AskDecision(id) => self.ask_decision(id),
            Command::ForgetDecision(id) => return self.decisions.retain(|other| *other != id),
            Command::DeadLettered { .. }
            | Command::Forwarded(_)
            | Command::DeadLetterAccepted { .. }
            | Command::AcknowledgeResults { .. }
            | Command::Tick => {
                return;
            }
            Command::EnableLevel { level } => {
                self.third |= level >= ClusterLevel::THIRD;
                self.fourth |= level >= ClusterLevel::FOURTH;
                self.fifth |= level >= ClusterLevel::FIFTH;
                self.sixth |= level >= ClusterLevel::SIXTH;
                self.eighth |= level >= ClusterLevel::EIGHTH;
                self.ninth |= level >= ClusterLevel::NINTH;
                if !self.seventh && level >= ClusterLevel::SEVENTH {
                    self.seventh = true;
                    self.deleted.clear();
                }
                if !self.second && level >= ClusterLevel::SECOND {
                    self.second = true;
                    // Only the positions of earlier in-flight messages are known.
                    for message in self.consumers.values_mut().flat_map(|c| &mut c.in_flight) {
                        (message.size, message.expires, message.level) = (0, None, 0);
                        (message.acquired, message.failed) = (0, 0);
                    }
                }
                return;
            }
            Command::OpenPipe => {
                self.drop_staged(source.pipe);
                let pipe = source.pipe;
                let older = |p: &PipeId| p.node == pipe.node && p.incarnation < pipe.incarnation;
                self.stop_waiting(older, false);
                return self.close_all(older, false, Self::detach);
            }
            Command::CloseNode {
                node,
                incarnation,
                returns,
            } => match self.returns.get(&node) {
                Some(&(of, times)) if of == incarnation && times > returns => {
                    Reply::Returned(times)
                }
                _ => {
                    self.drop_staged(PipeId { node, incarnation });
                    let gone = |p: &PipeId| p.node == node && p.incarnation <= incarnation;
                    self.stop_waiting(gone, true);
                    if incarnation == Command::ALL_INCARNATIONS {
                        self.close_all(gone, true, Self::detach);
                    } else {
                        self.close_all(gone, true, |_, _| None);
                        self.delete_abandoned_queues(PipeId { node, incarnation });
                    }
                    Reply::Done
                }
            },
            Command::Transfer(..) => unreachable!("clients must not notice a transfer"),
            Command::NodeFailed {
                node,
                incarnation,
                failure,
            } => {
                let gone = |p: &PipeId| p.node == node && p.incarnation <= incarnation;
                match failure {
                    _ if !self.seventh => {}
                    NodeFailure::Dead => {
                        self.stop_waiting(gone, true);
                        self.close_all(gone, true, |model, id| {
                            model.leave_with_node(id, PipeId { node, incarnation })
                        });
                    }
                    NodeFailure::Silent => {
                        self.cancel_exclusive_consumers(PipeId { node, incarnation }, gone)
                    }
                }
                return;
            }
            Command::NodeReturned => {
                self.returns.entry(node).or_default().1 += 1;
                Reply::Done
            }
            Command::Declare {
                queue,
                if_missing: IfMissing::CreateUnlessDeleted | IfMissing::OnlyReport,
                ..
            } if self.seventh && self.deleted.contains(&queue) && !self.moved.contains(&queue) => {
                Reply::NoQueue
            }
            Command::Declare {
                if_missing: IfMissing::OnlyReport,
                ..
            } => Reply::Done,
            Command::Declare { queue, epoch, .. }
                if epoch < self.required_epoch && !self.queues.contains_key(&queue) =>
            {
                Reply::Late(LateReason::StaleEpoch)
            }
            Command::Create { queue, config } | Command::Declare { queue, config, .. } => {
                let now = self.now;
                self.deleted.remove(&queue);
                self.moved.remove(&queue);
                self.queues.entry(queue).or_insert_with(|| {
                    let levels = [
                        self.second,
                        self.fourth,
                        self.fifth,
                        self.sixth,
                        self.seventh,
                        self.eighth,
                    ];
                    ModelQueue {
                        never_used,
                        dead: self.detached.remove(&queue).unwrap_or_default(),
                        ..ModelQueue::new(supported_config(*config, levels), now)
                    }
                });
                Reply::Done
            }
            Command::Configure { queue, config } => match self.queues.get_mut(&queue) {
                None => Reply::NoQueue,
                Some(q) if q.abandoned && q.failed_node.is_none() && config.auto_delete => {
                    self.delete(queue);
                    self.seen.deleted.insert(queue);
                    Reply::Done
                }
                Some(q) => {
                    let stream_rules = q.is_stream().then(|| config.stream.unwrap_or_default());
                    let (groups, pause) = (q.config.groups, q.config.pause);
                    let levels = [
                        self.second,
                        self.fourth,
                        self.fifth,
                        self.sixth,
                        self.seventh,
                        self.eighth,
                    ];
                    let old = std::mem::replace(&mut q.config, supported_config(*config, levels));
                    (q.config.stream, q.config.groups) = (stream_rules, groups);
                    q.config.pause = q.config.pause.max(pause);
                    if groups {
                        (q.config.retain, q.config.max_priority) = (None, None);
                    }
                    if q.config.retain.is_none() {
                        q.ready.retain(|m| !m.replayed);
                        q.retained.clear();
                        (q.previous_replay, q.retention_check_at) = (None, None);
                    }
                    if q.config.deduplication.is_none() {
                        q.deduplication_keys.clear();
                    }
                    q.schedule_retention(self.now);
                    q.last_used = self.now;
                    q.change_limits(old.limits);
                    self.forget_unused_keys(queue);
                    self.dispatch(queue);
                    Reply::Done
                }
            },
            Command::Delete {
                queue,
                if_unused,
                if_empty,
            } => match self.queues.get(&queue) {
                Some(q) if if_empty && q.ready_count() > 0 => Reply::NotEmpty,
                Some(q)
                    if if_empty && self.seventh && !(q.delayed.is_empty() && q.dead.is_empty()) =>
                {
                    Reply::NotEmpty
                }
                Some(q) if if_unused && !q.attached.is_empty() => Reply::InUse,
                None if self.second => {
                    self.moved.remove(&queue);
                    Reply::Count(self.delete(queue))
                }
                _ => Reply::Count(self.delete(queue)),
            },
            Command::Retire { queue } => {
                let mut consumers = self.consumers.values();
                let in_flight =
                    self.second && consumers.any(|c| c.queue == queue && !c.in_flight.is_empty());
                let leased = in_flight || self.leases_of(queue).next().is_some();
                match self.queues.get(&queue) {
                    None => Reply::NoQueue,
                    Some(q) if self.sixth && !q.sealed => Reply::NotEmpty,
                    Some(q) if leased || q.holds_any() || !q.retained.is_empty() => Reply::NotEmpty,
                    Some(_) => {
                        self.moved.insert(queue);
                        Reply::Count(self.delete(queue))
                    }
                }
            }
            Command::Purge { queue } => self.purge_ready(queue),
            Command::PurgeAll { queue } => self.purge_all(queue),
            Command::PurgeWaiting { queue } => self.purge_waiting(queue),
            Command::EnqueueDeduplicated(publish) => {
                return self.enqueue_once(source, publish.0, publish.1);
            }
            Command::ChangePart {
                queue,
                epoch,
                change,
            } => self.change_part(queue, epoch, change),
            Command::InspectPart { queue } => {
                self.part_status(queue).map_or(Reply::NoQueue, Reply::Part)
            }
            Command::ExportWindow { queue, after } => self.export_window(queue, after),
            Command::ExportForwarded { queue } => self.export_forwarded(queue),
            Command::Rewind { queue, to, dry_run } => {
                let leased = self.leases_of(queue);
                let mut out: Vec<Position> = leased.map(|l| l.message.position).collect();
                let consumers = self.consumers.values().filter(|c| c.queue == queue);
                out.extend(consumers.flat_map(|c| c.in_flight.iter().map(|m| m.position)));
                match self.queues.get_mut(&queue) {
                    None => Reply::NoQueue,
                    Some(q) => {
                        let rewound = q.rewind(to, dry_run, &out);
                        self.dispatch(queue);
                        Reply::Rewound(rewound)
                    }
                }
            }
            Command::Inspect { queue, touch } => {
                let unsettled = self.leases_of(queue).count() as u64;
                match self.queues.get_mut(&queue) {
                    None => Reply::NoQueue,
                    Some(q) => {
                        if touch {
                            q.touch(self.now);
                        }
                        let consumers = q.attached.len() as u32;
                        Reply::Counts {
                            ready: q.ready_count(),
                            unsettled,
                            consumers,
                        }
                    }
                }
            }
            Command::Subscribe {
                consumer,
                queue,
                config,
            } => self.subscribe(source, consumer, queue, config),
            Command::Unsubscribe { consumer } => {
                let queue = self.consumers.get(&consumer).map(|c| c.queue);
                let deleted = self.leave(consumer);
                if let Some(gone) = deleted {
                    self.delete(gone);
                    self.seen.deleted.insert(gone);
                }
                queue.into_iter().for_each(|queue| self.dispatch(queue));
                self.remove_idle_consumers();
                Reply::Unsubscribed { deleted }
            }
            Command::LimitChannel {
                session,
                channel,
                limit,
            } => {
                self.limits.remove(&(session, channel));
                if limit > 0 {
                    self.limits.insert((session, channel), limit);
                    self.opened.insert((source.pipe, session));
                }
                let mut touched = Vec::new();
                self.rejoin_channel(session, channel, &mut touched);
                self.dispatch_all(touched);
                Reply::Done
            }
            Command::Get {
                queue,
                holder,
                session,
                channel,
                no_ack,
            } => self.get(source, queue, holder, session, channel, no_ack),
            Command::Receive { queue, options } => self.receive(source, queue, options),
            Command::Pick {
                queue,
                holder,
                session,
                take,
                positions,
            } => self.pick_messages(source, queue, (holder, session), take, &positions),
            Command::CloseSession { session, channel } => Reply::Closed {
                deleted: self.close(session, channel),
            },
        };
        self.seen.replies.push((source, reply));
    }
}
