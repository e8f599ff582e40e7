//! Handles the results that a connection's own tasks post to it, and direct replies for its client.

use leveret_client::ChannelAnswer;
use leveret_queue::batch::{Message, MessageFlags};

use crate::connection::consume::consumer::HolderKind;
use crate::connection::{Connection, Posted};

impl Connection {
    pub(super) fn posted(&mut self, posted: Posted) {
        match posted {
            Posted::Answer(channel, answer) => self.frontend.answer_channel(channel, answer),
            Posted::Got(channel, queue, mut answer) => {
                let receipted = self.add_receipt(queue, &mut answer);
                match &answer {
                    ChannelAnswer::GetOk {
                        lease,
                        redelivered,
                        exchange,
                        routing_key,
                        properties,
                        body,
                        traced,
                        ..
                    } => {
                        if *traced {
                            let number = lease.map(|lease| lease.no);
                            let mut one = Vec::new();
                            self.collect_traced_delivery(queue, number, properties, &mut one);
                            let to = (channel, queue, lease.map(|lease| lease.consumer));
                            self.record_deliveries(to, *redelivered, &mut one);
                        }
                        if self.context.firehose_enabled() {
                            let message = Message {
                                flags: MessageFlags::default(),
                                exchange: exchange.clone(),
                                routing_key: routing_key.clone(),
                                bcc_keys: Vec::new(),
                                properties: properties.0.clone(),
                                body: body.clone(),
                            };
                            self.context
                                .firehose_delivery(channel, queue, *redelivered, &message);
                        }
                        let found = Some((lease.is_none(), *redelivered));
                        self.context.tally.record_get(channel, found);
                        if lease.is_some() {
                            self.record_fetched(channel, queue);
                        }
                        if let Some(lease) = lease
                            && let Some(holder) = self.consumers.all.get_mut(&lease.consumer)
                        {
                            holder.next_no = lease.no + 1;
                        }
                    }
                    ChannelAnswer::GetEmpty => self.context.tally.record_get(channel, None),
                    _ => {}
                }
                self.frontend.answer_channel(channel, answer);
                if let Some(lease) = receipted {
                    self.remember_receipt_tag(channel, lease);
                }
            }
            Posted::Declared {
                channel,
                answer,
                exclusive,
            } => {
                self.exclusive.extend(exclusive);
                self.frontend.answer_channel(channel, answer);
            }
            Posted::Consuming {
                channel,
                consumer,
                answer,
            } => {
                // After a hard error, the broker set may or may not have the consumer. Closing the connection removes it either way.
                let hard_error = match &answer {
                    ChannelAnswer::Failed(error) => Some(error.code.is_fatal()),
                    _ => None,
                };
                if let ChannelAnswer::Consuming { tag, .. } = &answer {
                    self.emit_consumer_created(consumer, tag);
                }
                self.frontend.answer_channel(channel, answer);
                match hard_error {
                    None => self.open_consumer(consumer),
                    Some(false) => self.forget_consumer(consumer),
                    Some(true) => {}
                }
            }
            Posted::Unsubscribed { channel, consumer } => {
                self.frontend.answer_channel(channel, ChannelAnswer::Done);
                self.detach_all_parts(consumer);
            }
            Posted::CreditSet(consumer, report, ready) => {
                self.on_credit_set(consumer, report, ready)
            }
            Posted::StreamRead(consumer, generation, view) => {
                self.on_stream_read(consumer, generation, view)
            }
            Posted::Committed {
                channel,
                first_number,
                is_applied,
            } => self.on_commit_applied(channel, first_number, is_applied),
            Posted::ChannelClosed(channel) => self.channel_closed(channel),
            Posted::AllClosed => self.frontend.released(),
            Posted::Announced(consumer, until) => self.on_announced(consumer, until),
            Posted::QueueDeleted(consumer) => self.on_queue_deleted(consumer),
            Posted::Cancelled(consumer) => self.cancelled(consumer),
            Posted::Unreadable(set, delivery) => self.requeue_delivery(set, &delivery),
            Posted::Reply(reply) => self.direct_reply(&reply),
        }
    }

    fn open_consumer(&mut self, consumer: leveret_base::ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        entry.kind = HolderKind::Open;
        entry.resume_deliveries(&mut self.work);
        if entry.config.is_some() {
            self.attach_to_new_parts(consumer);
            self.resume_cursor(consumer);
        }
    }
}
