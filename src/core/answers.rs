//! What a connection's own tasks, and those who reply to its client, have posted to it.

use leveret_queue::batch::{Message, MessageFlags};
use leveret_session::ChannelAnswer;

use super::connection::{Connection, Posted, Work};
use super::consumer::HolderKind;

impl Connection {
    pub(super) fn posted(&mut self, posted: Posted) {
        match posted {
            Posted::Answer(channel, answer) => self.session.answer_channel(channel, answer),
            Posted::Got(channel, queue, mut answer) => {
                let receipted = self.add_receipt(queue, &mut answer);
                match &answer {
                    ChannelAnswer::Got {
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
                            self.delivered(queue, number, properties, &mut one);
                            let to = (channel, queue, lease.map(|lease| lease.consumer));
                            self.note_deliveries(to, *redelivered, &mut one);
                        }
                        if self.is_traced() {
                            let message = Message {
                                flags: MessageFlags::default(),
                                exchange: exchange.clone(),
                                routing_key: routing_key.clone(),
                                blind_keys: Vec::new(),
                                properties: properties.0.clone(),
                                body: body.clone(),
                            };
                            self.trace_delivery(channel, queue, *redelivered, &message);
                        }
                        let found = Some((lease.is_none(), *redelivered));
                        self.tally.got(channel, found);
                        if let Some(lease) = lease
                            && let Some(holder) = self.consumers.all.get_mut(&lease.consumer)
                        {
                            holder.next_no = lease.no + 1;
                        }
                    }
                    ChannelAnswer::GotNothing => self.tally.got(channel, None),
                    _ => {}
                }
                self.session.answer_channel(channel, answer);
                if let Some(lease) = receipted {
                    self.receipted(channel, lease);
                }
            }
            Posted::Declared {
                channel,
                answer,
                exclusive,
            } => {
                self.exclusive.extend(exclusive);
                self.session.answer_channel(channel, answer);
            }
            Posted::Consuming {
                channel,
                consumer,
                answer,
            } => {
                // With a hard error nobody knows whether the set has it; what ends with the connection includes it.
                let refused = match &answer {
                    ChannelAnswer::Failed(error) => Some(error.code.is_hard()),
                    _ => None,
                };
                self.session.answer_channel(channel, answer);
                match refused {
                    None => self.open_consumer(consumer),
                    Some(false) => self.forget_consumer(consumer),
                    Some(true) => {}
                }
            }
            Posted::Unsubscribed { channel, consumer } => {
                self.session.answer_channel(channel, ChannelAnswer::Done);
                let attached = self.attached(consumer);
                self.say_sent(|one, _| attached.contains(&one));
                for one in attached {
                    self.detached(one);
                }
            }
            Posted::Committed(channel) => self.committed(channel),
            Posted::ChannelClosed(channel) => self.channel_closed(channel),
            Posted::AllClosed => self.session.answer(leveret_session::ConnectionAnswer::Done),
            Posted::Connection(answer) => self.connection_answer(answer),
            Posted::Reply(reply) => self.reply(&reply),
        }
    }

    fn open_consumer(&mut self, consumer: leveret_base::ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        entry.kind = HolderKind::Open;
        let set = entry.set;
        let more = entry.config.is_some();
        for (delivery, body) in std::mem::take(&mut entry.early).into_iter().rev() {
            self.work.push_front(Work::Deliver(set, delivery, body));
        }
        if more {
            self.follow_queue(consumer);
        }
    }
}
