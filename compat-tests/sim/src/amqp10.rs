//! An AMQP 1.0 client that sends a few messages, drains its queue, returns each message with an annotation, and then accepts it.
//!
//! No accepted transfer may be lost, a link may never exceed its credit, and an annotation whose settlement was confirmed must be there in
//! the next delivery on that link. A message's body is its number.

use std::collections::BTreeSet;

use bytes::BytesMut;
use leveret_amqp10::{Amqp10Value as Value, ValueDecoder};
use tokio::time::sleep;

use crate::clients::{RETRY_EVERY, pause};
use crate::socket::{Protocol, Socket};
use crate::world::{Phase, World};

const ATTACH: u64 = 0x12;
const FLOW: u64 = 0x13;
const TRANSFER: u64 = 0x14;
const DISPOSITION: u64 = 0x15;
const ACCEPTED: u64 = 0x24;
const MODIFIED: u64 = 0x27;
const SENDER: Value = Value::UInt(0);
const RECEIVER: Value = Value::UInt(1);
const WINDOW: Value = Value::UInt(1 << 30);
const ANNOTATION: &str = "x-opt-seen";

struct Amqp10Client {
    socket: Socket,
    sent: u32,
    received: u32,
    /// The receiver's delivery count, which a drain advances.
    delivery_count: u32,
}

impl Amqp10Client {
    async fn connect(world: &World, at: usize) -> Option<Self> {
        let mut client = Self {
            socket: Socket::connect(world, at, Protocol::Amqp10)?,
            sent: 0,
            received: 0,
            delivery_count: 0,
        };
        client.socket.send(&[b"AMQP\x03\x01\0\0\0\0\0\x23\x02\x01\0\0\0\x53\x41\xc0\x16\x02\xa3\x05PLAIN\xa0\x0c\0guest\0guest", b"AMQP\0\x01\0\0"])?;
        client.send(0x10, vec![Value::string("simulation")], &[])?;
        client.send(0x11, vec![Value::Null, Value::UInt(0), WINDOW, WINDOW], &[])?;
        let terminus = |code| Value::composite(code, [Value::string("amqp10"), Value::UInt(1)]);
        for (handle, is_receiver) in [(RECEIVER, true), (SENDER, false)] {
            let (name, role) = (
                Value::string(if is_receiver { "in" } else { "out" }),
                Value::Boolean(is_receiver),
            );
            client.send(
                ATTACH,
                vec![
                    name,
                    handle,
                    role,
                    Value::Null,
                    Value::Null,
                    terminus(0x28),
                    terminus(0x29),
                ],
                &[],
            )?;
        }
        // The sender's credit follows its `attach`.
        client
            .wait(|code, fields| code == FLOW && *fields.field(4) == SENDER)
            .await?;
        Some(client)
    }

    fn send(&self, code: u64, fields: Vec<Value>, payload: &[u8]) -> Option<()> {
        let mut body = BytesMut::new();
        Value::composite(code, fields).encode(&mut body);
        self.socket.send(&[
            &((8 + body.len() + payload.len()) as u32).to_be_bytes(),
            &[2, 0, 0, 0],
            &body,
            payload,
        ])
    }

    /// Returns the next performative that is awaited, and its frame. `detach`, `end` and `close` end the connection.
    async fn wait(
        &mut self,
        is_awaited: impl Fn(u64, &Value) -> bool,
    ) -> Option<(Value, BytesMut)> {
        loop {
            let frame = self
                .socket
                .receive(|size| {
                    if size == *b"AMQP" {
                        8
                    } else {
                        u32::from_be_bytes(size) as usize
                    }
                })
                .await?;
            let performative = ValueDecoder::new(&frame[8..]).value().unwrap_or_default();
            match performative.code() {
                Some(0x16..=0x18) => return None,
                Some(code) if is_awaited(code, &performative) => {
                    return Some((performative, frame));
                }
                _ => {}
            }
        }
    }

    /// Returns whether the message was accepted.
    async fn publish(&mut self, number: u32) -> Option<bool> {
        let message = [
            b"\0\x53\x70\xc0\x02\x01\x41\0\x53\x75\xa0\x04",
            &number.to_be_bytes()[..],
        ]
        .concat();
        self.send(
            TRANSFER,
            vec![SENDER, Value::UInt(self.sent), Value::Binary("tag".into())],
            &message,
        )?;
        self.sent += 1;
        Some(
            self.wait(|code, _| code == DISPOSITION)
                .await?
                .0
                .field(4)
                .code()
                == Some(ACCEPTED),
        )
    }

    /// Drains the link. Returns each message's delivery ID and number, and whether it has the annotation.
    async fn drain(&mut self, credit: u32) -> Option<Vec<(u32, u32, bool)>> {
        let counts = [
            self.received,
            1 << 30,
            self.sent,
            1 << 30,
            1,
            self.delivery_count,
            credit,
            0,
        ]
        .map(Value::UInt);
        self.send(FLOW, [&counts[..], &[Value::Boolean(true)]].concat(), &[])?;
        self.delivery_count += credit;
        let mut messages = Vec::new();
        loop {
            let (performative, frame) = self
                .wait(|code, fields| {
                    code == TRANSFER || (code == FLOW && *fields.field(4) == RECEIVER)
                })
                .await?;
            if performative.code() == Some(FLOW) {
                return Some(messages);
            }
            let is_annotated = frame
                .windows(ANNOTATION.len())
                .any(|text| text == ANNOTATION.as_bytes());
            messages.push((
                self.received,
                u32::from_be_bytes(*frame.last_chunk()?),
                is_annotated,
            ));
            self.received += 1;
        }
    }

    /// Sends an outcome, and waits until the broker has settled it.
    async fn settle(&mut self, id: u32, outcome: Value) -> Option<()> {
        self.send(
            DISPOSITION,
            vec![
                Value::Boolean(true),
                Value::UInt(id),
                Value::Null,
                Value::Boolean(false),
                outcome,
            ],
            &[],
        )?;
        self.wait(|code, _| code == DISPOSITION).await.map(drop)
    }
}

/// Runs one connection. `outstanding` has the messages that the broker has accepted and the client has not.
async fn exchange(
    world: &World,
    last_number: &mut u32,
    outstanding: &mut BTreeSet<u32>,
) -> Option<()> {
    let phase = world.phase();
    let at = if phase < Phase::Restoring {
        world.any_node()
    } else {
        world.plan.restore_node()
    };
    let mut client = Amqp10Client::connect(world, at).await?;
    // Each number is sent only once, so that it has only one copy.
    let mut annotated = BTreeSet::new();
    while world.phase() == phase && world.random_in(0..40) > 0 {
        for _ in 0..if phase == Phase::Load {
            world.random_in(0..3)
        } else {
            0
        } {
            *last_number += 1;
            outstanding.extend(client.publish(*last_number).await?.then_some(*last_number));
        }
        let credit = world.random_in(1..6) as u32;
        let messages = client.drain(credit).await?;
        if messages.len() > credit as usize {
            world.violation(format!(
                "an AMQP 1.0 link got {} messages for a credit of {credit}",
                messages.len()
            ));
        }
        for (id, number, is_annotated) in messages {
            if is_annotated {
                world.with(|state| state.counts.amqp10 += u64::from(outstanding.remove(&number)));
                client.settle(id, Value::composite(ACCEPTED, [])).await?;
                continue;
            } else if annotated.contains(&number) {
                world.violation(format!("AMQP 1.0 message {number} has lost its annotation"));
            }
            let annotations = Value::Map(vec![(Value::symbol(ANNOTATION), Value::Boolean(true))]);
            client
                .settle(
                    id,
                    Value::composite(MODIFIED, [Value::Null, Value::Null, annotations]),
                )
                .await?;
            annotated.insert(number);
        }
        if phase > Phase::Load && outstanding.is_empty() {
            world.with(|state| state.unfinished.remove("the AMQP 1.0 consumer"));
        }
        pause(world, 0..60).await;
    }
    None
}

pub async fn run(world: World) {
    world.with(|state| state.unfinished.insert("the AMQP 1.0 consumer"));
    let (mut last_number, mut outstanding) = (0, BTreeSet::new());
    loop {
        exchange(&world, &mut last_number, &mut outstanding).await;
        sleep(RETRY_EVERY).await;
    }
}
