//! Every command, in the twin.

use super::*;

impl Twin {
    pub(super) fn apply(&mut self, source: Source, command: Command) {
        let PipeId { node, incarnation } = source.pipe;
        let of = self.returns.entry(node).or_default();
        if of.0 != incarnation {
            *of = (incarnation, 0);
        }
        let reply = match command {
            Command::Enqueue(run) => return self.enqueue(source, run),
            Command::Settle {
                consumer,
                first,
                last,
                outcome,
            } => return self.settle(consumer, first, last, outcome),
            Command::Redeem {
                consumer,
                no,
                mut outcome,
                claim,
            } => {
                let mut leases = self.leases.iter();
                let same = |m: &Message| claim.is_none_or(|claim| claim.position == m.position);
                let runs = leases.any(|l| l.consumer == consumer && l.no == no && same(&l.message));
                if let (Outcome::Extend { visibility }, Some(claim)) = (&mut outcome, claim) {
                    let end = claim.at.0 + limits::VISIBILITY_TIMEOUT_MS_MAX;
                    visibility.0 = visibility.0.min(end - self.now);
                }
                match runs && !self.reads(consumer) {
                    false => {
                        let reply = claim.map_or(Reply::Late, |claim| {
                            self.redeem_late(consumer, no, outcome, claim.position)
                        });
                        if reply != Reply::Done {
                            self.seen.refused.push(source);
                        }
                        reply
                    }
                    true => {
                        let owned = self.consumers[&consumer].config.session != SessionId(0);
                        if owned && !matches!(outcome, Outcome::Extend { .. }) {
                            self.seen.redeemed.push((consumer, no));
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
                    let sent = c.on_way.len().min(add as usize);
                    c.on_way.drain(..sent);
                }
                let mut touched = Vec::new();
                self.rejoin(consumer, &mut touched);
                self.serve_all(touched);
                return self.forget_idle();
            }
            Command::Ahead { consumer, count } => return self.let_ahead(consumer, count),
            Command::Recall { consumer, first } => return self.recall(consumer, first),
            Command::DeadLettered { .. } | Command::Tick => return,
            Command::Raise { level } => {
                self.third |= level >= ClusterLevel::THIRD;
                self.fourth |= level >= ClusterLevel::FOURTH;
                self.fifth |= level >= ClusterLevel::FIFTH;
                self.sixth |= level >= ClusterLevel::SIXTH;
                if !self.keeps && level >= ClusterLevel::SECOND {
                    self.keeps = true;
                    // Of what was given before, only the places are known.
                    for message in self.consumers.values_mut().flat_map(|c| &mut c.on_way) {
                        (message.size, message.expires, message.level) = (0, None, 0);
                        (message.acquired, message.failed) = (0, 0);
                    }
                }
                return;
            }
            Command::OpenPipe => {
                let pipe = source.pipe;
                let older = |p: &PipeId| p.node == pipe.node && p.incarnation < pipe.incarnation;
                self.stop_waiting(older, false);
                return self.close_all(older, false);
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
                    let gone = |p: &PipeId| p.node == node && p.incarnation <= incarnation;
                    self.stop_waiting(gone, true);
                    self.close_all(gone, true);
                    Reply::Done
                }
            },
            Command::Return => {
                self.returns.entry(node).or_default().1 += 1;
                Reply::Done
            }
            Command::Create { queue, config } => {
                let now = self.now;
                self.moved.remove(&queue);
                self.queues.entry(queue).or_insert_with(|| {
                    let levels = [self.keeps, self.fourth, self.fifth];
                    TwinQueue::new(known_rules(*config, levels), now)
                });
                Reply::Done
            }
            Command::Configure { queue, config } => match self.queues.get_mut(&queue) {
                None => Reply::NoQueue,
                Some(q) => {
                    let kept = q.is_stream().then(|| config.stream.unwrap_or_default());
                    let groups = q.config.groups;
                    let levels = [self.keeps, self.fourth, self.fifth];
                    q.config = known_rules(*config, levels);
                    (q.config.stream, q.config.groups) = (kept, groups);
                    if groups {
                        (q.config.keeps, q.config.max_priority) = (None, None);
                    }
                    if q.config.keeps.is_none() {
                        q.ready.retain(|m| !m.again);
                        q.kept.clear();
                        (q.before, q.look) = (None, None);
                    }
                    if q.config.once.is_none() {
                        q.known.clear();
                    }
                    q.look_later(self.now);
                    q.last_used = self.now;
                    self.serve(queue);
                    Reply::Done
                }
            },
            Command::Delete {
                queue,
                if_unused,
                if_empty,
            } => match self.queues.get(&queue) {
                Some(q) if if_empty && !q.ready.is_empty() => Reply::NotEmpty,
                Some(q) if if_unused && !q.attached.is_empty() => Reply::InUse,
                None if self.keeps => {
                    self.moved.remove(&queue);
                    Reply::Count(0)
                }
                _ => Reply::Count(self.delete(queue)),
            },
            Command::Retire { queue } => {
                let mut consumers = self.consumers.values();
                let on_way =
                    self.keeps && consumers.any(|c| c.queue == queue && !c.on_way.is_empty());
                let leased = on_way || self.taken(queue).next().is_some();
                match self.queues.get(&queue) {
                    None => Reply::NoQueue,
                    Some(q) if self.sixth && !q.sealed => Reply::NotEmpty,
                    Some(q) if leased || q.holds_any() || !q.kept.is_empty() => Reply::NotEmpty,
                    Some(_) => {
                        self.moved.insert(queue);
                        Reply::Count(self.delete(queue))
                    }
                }
            }
            Command::Purge { queue } if self.has_groups(queue) => self.purge_groups(queue),
            Command::Purge { queue } => match self.queues.get_mut(&queue) {
                None => Reply::NoQueue,
                Some(q) if q.is_stream() => Reply::Count(0),
                Some(q) => {
                    if q.config.at_least_once {
                        q.dead.clear();
                    }
                    q.before = None;
                    Reply::Count(q.ready.drain(..).count() as u64)
                }
            },
            Command::EnqueueOnce(publish) => {
                let (run, key) = *publish;
                return self.enqueue_once(source, run, key);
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
            Command::Rewind { queue, to, dry } => {
                let leased = self.taken(queue);
                let mut out: Vec<Position> = leased.map(|l| l.message.position).collect();
                let consumers = self.consumers.values().filter(|c| c.queue == queue);
                out.extend(consumers.flat_map(|c| c.on_way.iter().map(|m| m.position)));
                match self.queues.get_mut(&queue) {
                    None => Reply::NoQueue,
                    Some(q) => {
                        let rewound = q.rewind(to, dry, &out);
                        self.serve(queue);
                        Reply::Rewound(rewound)
                    }
                }
            }
            Command::Inspect { queue, touch } => {
                let unsettled = self.taken(queue).count() as u64;
                match self.queues.get_mut(&queue) {
                    None => Reply::NoQueue,
                    Some(q) => {
                        q.last_used = if touch { self.now } else { q.last_used };
                        let consumers = q.attached.len() as u32;
                        Reply::Counts {
                            ready: q.ready.len() as u64,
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
                let deleted = self.detach(consumer);
                if let Some(gone) = deleted {
                    self.delete(gone);
                    self.seen.gone.insert(gone);
                }
                queue.into_iter().for_each(|queue| self.serve(queue));
                self.forget_idle();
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
                self.serve_all(touched);
                Reply::Done
            }
            Command::Get {
                queue,
                holder,
                session,
                channel,
                no_ack,
            } => self.get(source, queue, holder, session, channel, no_ack),
            Command::Receive { queue, wish } => self.receive(source, queue, wish),
            Command::Pick {
                queue,
                holder,
                session,
                take,
                places,
            } => self.pick_out(source, queue, (holder, session), take, &places),
            Command::CloseSession { session, channel } => Reply::Closed {
                deleted: self.close(session, channel),
            },
        };
        self.seen.replies.push((source, reply));
    }
}
