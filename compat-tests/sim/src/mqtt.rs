//! An MQTT publisher and subscriber with persistent sessions, at QoS 2. Every message must arrive exactly once.
//!
//! Both follow the standard: they keep their state across connections, and reconnect to any node when theirs fails or is slow. A message's
//! payload is its number. Packet identifiers are reused early, so that stale state in the broker shows.
//!
//! A device with a clean session retains its status and has a retained will. No earlier status or will may replace its current status.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, BytesMut};
use tokio::time::sleep;

use crate::clients::{RETRY_EVERY, pause};
use crate::exemptions::Exemption;
use crate::socket::{Protocol, Socket, TIMEOUT};
use crate::world::{Phase, World};

const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x34;
const DUPLICATE: u8 = 8;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
const RETAINED: u8 = 0x31;
const STATUS_TOPIC: &[u8] = b"\0\x03d/s";
const TOPIC: &[u8] = b"\0\x01t";
/// The number of exchanges that the publisher has in progress at most.
const WINDOW: usize = 4;

struct MqttClient(Socket);

impl MqttClient {
    /// Returns the client, and whether its session was present.
    async fn connect(world: &World, at: usize, id: u8, is_clean: bool) -> Option<(Self, bool)> {
        Self::connect_with_will(world, at, id, is_clean, &[]).await
    }

    /// `will` is the encoded topic and payload of a retained will, or nothing.
    async fn connect_with_will(
        world: &World,
        at: usize,
        id: u8,
        is_clean: bool,
        will: &[u8],
    ) -> Option<(Self, bool)> {
        let flags = if will.is_empty() { 0xc0 } else { 0xec };
        let mut client = Self(Socket::connect(world, at, Protocol::Mqtt)?);
        client.send(
            0x10,
            &[
                b"\0\x04MQTT\x04",
                &[flags | u8::from(is_clean) << 1, 0, 0, 0, 1, id],
                will,
                b"\0\x05guest\0\x05guest",
            ],
        )?;
        let (kind, body) = client.receive().await?;
        (kind == CONNACK && body[1] == 0).then(|| (client, body[0] == 1))
    }

    fn send(&self, first: u8, parts: &[&[u8]]) -> Option<()> {
        let body = parts.concat();
        self.0.send(&[&[first, body.len() as u8], &body])
    }

    /// Returns the next packet. All of them are shorter than 128 bytes.
    async fn receive(&mut self) -> Option<(u8, BytesMut)> {
        let mut packet = self
            .0
            .receive(|[_, length]| 2 + usize::from(length))
            .await?;
        Some((packet[0], packet.split_off(2)))
    }
}

/// A message that the publisher has not completed.
struct Exchange {
    id: [u8; 2],
    number: u16,
    is_received: bool,
}

/// Runs one connection of the publisher. Returns `Some` when the load has ended and every exchange is complete.
async fn publish(
    world: &World,
    exchanges: &mut VecDeque<Exchange>,
    last_number: &mut u16,
) -> Option<()> {
    let (mut client, _) = MqttClient::connect(world, world.any_node(), b'p', false).await?;
    for exchange in &*exchanges {
        match exchange.is_received {
            true => client.send(PUBREL, &[&exchange.id])?,
            false => client.send(
                PUBLISH | DUPLICATE,
                &[TOPIC, &exchange.id, &exchange.number.to_be_bytes()],
            )?,
        }
    }
    loop {
        while exchanges.len() < WINDOW && world.phase() == Phase::Load {
            let id = (1..)
                .map(|id| [0, id])
                .find(|id| exchanges.iter().all(|exchange| exchange.id != *id))?;
            *last_number += 1;
            exchanges.push_back(Exchange {
                id,
                number: *last_number,
                is_received: false,
            });
            world.with(|state| state.mqtt_outstanding.insert(*last_number));
            client.send(PUBLISH, &[TOPIC, &id, &last_number.to_be_bytes()])?;
        }
        if exchanges.is_empty() {
            return Some(());
        }
        pause(world, 0..30).await;
        let (kind, body) = client.receive().await?;
        let at = exchanges
            .iter()
            .position(|exchange| exchange.id == body[..2])?;
        if kind == PUBREC {
            exchanges[at].is_received = true;
            client.send(PUBREL, &[&body[..2]])?;
        } else {
            exchanges.remove(at);
        }
        // Sometimes the client itself fails in the middle of its exchanges.
        (world.random_in(0..40) > 0).then_some(())?;
    }
}

/// Runs one connection of the subscriber. `unreleased` has the packet identifiers that it has received and that await PUBREL.
async fn subscribe(world: &World, unreleased: &mut BTreeSet<u16>) -> Option<()> {
    let (mut client, is_present) =
        MqttClient::connect(world, world.any_node(), b's', false).await?;
    if !is_present && !Exemption::MqttSessionInBackup.applies_if(world.phase() == Phase::Restoring)
    {
        world.violation("the MQTT subscriber's session is lost".to_owned());
    }
    while world.phase() < Phase::Restoring
        && (world.phase() > Phase::Load || world.random_in(0..40) > 0)
    {
        let (kind, mut body) = client.receive().await?;
        if kind == PUBREL {
            unreleased.remove(&u16::from_be_bytes([body[0], body[1]]));
            client.send(PUBCOMP, &[&body[..2]])?;
            continue;
        }
        body.advance(TOPIC.len());
        let (id, number) = (body.get_u16(), body.get_u16());
        world.note(&format!(
            "MQTT message {number} arrives with identifier {id}"
        ));
        if unreleased.insert(id) {
            match world.with(|state| state.mqtt_outstanding.remove(&number)) {
                true => world.with(|state| state.counts.mqtt += 1),
                false => world.violation(format!("MQTT message {number} arrived twice")),
            }
        }
        client.send(PUBREC, &[&id.to_be_bytes()])?;
    }
    None
}

/// Runs one connection of the device. Its status and its will are its number. `stored` has the numbers whose status was acknowledged.
async fn report_status(
    world: &World,
    number: [u8; 2],
    stored: &mut BTreeSet<[u8; 2]>,
) -> Option<()> {
    let will = [STATUS_TOPIC, &[0, 2], &number].concat();
    let (mut client, _) =
        MqttClient::connect_with_will(world, world.any_node(), b'd', true, &will).await?;
    client.send(RETAINED | 2, &[STATUS_TOPIC, &[0, 1], &number])?;
    client.receive().await?;
    stored.insert(number);
    pause(world, 0..200).await;
    client.send(SUBSCRIBE, &[&[0, 2], b"\0\x03d/+", &[0]])?;
    client.receive().await?;
    let (_, body) = client
        .receive()
        .await
        .filter(|(kind, _)| *kind == RETAINED)?;
    match body.last_chunk()? {
        found if *found == number => world.with(|state| state.counts.retained += 1),
        found if stored.contains(found) => world.violation(format!(
            "the MQTT device's status {number:?} was replaced by {found:?}"
        )),
        // The broker may store a status after its device has stopped waiting.
        _ => Exemption::MqttUnacknowledgedStatus.count(),
    }
    Some(())
}

async fn create_subscription(world: &World) -> Option<()> {
    let (mut client, _) = MqttClient::connect(world, world.any_node(), b's', false).await?;
    client.send(SUBSCRIBE, &[&[0, 1], TOPIC, &[2]])?;
    (client.receive().await?.1[2] == 2).then_some(())
}

pub async fn run(world: World) {
    while create_subscription(&world).await.is_none() {
        sleep(RETRY_EVERY).await;
    }
    let publisher = async {
        let (mut exchanges, mut last_number) = (VecDeque::new(), 0);
        while publish(&world, &mut exchanges, &mut last_number)
            .await
            .is_none()
            && world.phase() < Phase::Restoring
        {
            sleep(RETRY_EVERY).await;
        }
    };
    let subscriber = async {
        let mut unreleased = BTreeSet::new();
        while world.phase() < Phase::Restoring {
            subscribe(&world, &mut unreleased).await;
            sleep(RETRY_EVERY).await;
        }
    };
    let device = async {
        let mut stored = BTreeSet::new();
        for number in (0..u16::MAX).take_while(|_| world.phase() <= Phase::Load) {
            report_status(&world, number.to_be_bytes(), &mut stored).await;
            sleep(RETRY_EVERY).await;
        }
    };
    tokio::join!(biased; publisher, subscriber, device);
    // A restored node has the subscriber's queue as it was during the load. A clean session deletes it.
    loop {
        MqttClient::connect(&world, world.plan.restore_node(), b's', true).await;
        sleep(TIMEOUT).await;
    }
}
