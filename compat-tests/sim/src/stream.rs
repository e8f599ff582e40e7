//! Clients of the stream protocol: a named publisher, and a single active consumer group that stores its offset.
//!
//! A message's content is its publishing ID, and the IDs count from 0. So the stream has every message exactly once and in order if each
//! message equals its offset.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Buf, BytesMut};
use tokio::time::sleep;

use crate::clients::{RETRY_EVERY, pause};
use crate::socket::{Protocol, Socket, TIMEOUT};
use crate::world::{Phase, World};

const DECLARE_PUBLISHER: u8 = 1;
const PUBLISH: u8 = 2;
const PUBLISH_CONFIRM: u8 = 3;
const SUBSCRIBE: u8 = 7;
const DELIVER: u8 = 8;
const CREDIT: u8 = 9;
const STORE_OFFSET: u8 = 10;
const QUERY_OFFSET: u8 = 11;
const CREATE: u8 = 13;
const DELETE: u8 = 14;
const CONSUMER_UPDATE: u8 = 26;
const OK: u16 = 1;
const STREAM: &[u8] = b"\0\x06stream";
const REFERENCE: &[u8] = b"\0\x01r";
const EMPTY_MAP: &[u8] = &[0; 4];
const GROUP: &[u8] = b"\0\0\0\x02\0\x16single-active-consumer\0\x04true\0\x04name\0\x01r";

/// The numbers of messages that have been sent, confirmed and read.
#[derive(Default)]
struct Progress {
    sent: Count,
    confirmed: Count,
    read: Count,
}

#[derive(Default)]
struct Count(AtomicU64);

impl Count {
    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    fn set(&self, count: u64) {
        self.0.store(count, Relaxed);
    }
}

struct StreamClient(Socket);

impl StreamClient {
    async fn connect(world: &World, at: usize) -> Option<Self> {
        let mut client = Self(Socket::connect(world, at, Protocol::Stream)?);
        client.request(17, &[EMPTY_MAP]).await?;
        client
            .request(19, &[b"\0\x05PLAIN\0\0\0\x0c\0guest\0guest"])
            .await?;
        // The answer to Tune turns heartbeats off.
        client.receive().await?;
        client.send([0, 20], &[&[0; 8]])?;
        (client.request(21, &[b"\0\x01/"]).await?.0 == OK).then_some(client)
    }

    fn send(&self, key: [u8; 2], fields: &[&[u8]]) -> Option<()> {
        let fields = fields.concat();
        self.0.send(&[
            &(fields.len() as u32 + 4).to_be_bytes(),
            &key,
            &[0, 1],
            &fields,
        ])
    }

    /// Returns a frame's key, without the bit of a response, and its fields.
    async fn receive(&mut self) -> Option<(u8, BytesMut)> {
        let mut frame = self
            .0
            .receive(|size| u32::from_be_bytes(size) as usize + 4)
            .await?;
        Some((frame[5], frame.split_off(8)))
    }

    /// Returns the response's code and its other fields.
    async fn request(&mut self, key: u8, fields: &[&[u8]]) -> Option<(u16, BytesMut)> {
        self.send([0, key], &[&[0; 4], &fields.concat()])?;
        let (_, mut fields) = self.receive().await.filter(|(of, _)| *of == key)?;
        fields.advance(4);
        Some((fields.get_u16(), fields))
    }
}

/// Runs one connection of the publisher. It sends again whatever is unconfirmed. Returns `Some` when all is confirmed after the load.
async fn publish(world: &World, progress: &Progress) -> Option<()> {
    let mut client = StreamClient::connect(world, world.any_node()).await?;
    (client
        .request(DECLARE_PUBLISHER, &[&[0], REFERENCE, STREAM])
        .await?
        .0
        == OK)
        .then_some(())?;
    loop {
        let first = progress.confirmed.get();
        if first == progress.sent.get() && world.phase() > Phase::Load {
            return Some(());
        } else if first == progress.sent.get() {
            progress.sent.set(first + world.random_in(1..5));
        }
        let ids = first..progress.sent.get();
        let entries: Vec<u8> = ids
            .clone()
            .flat_map(|id| [&id.to_be_bytes()[..], &[0, 0, 0, 8], &id.to_be_bytes()].concat())
            .collect();
        client.send(
            [0, PUBLISH],
            &[&[0], &(ids.count() as u32).to_be_bytes(), &entries],
        )?;
        (world.random_in(0..40) > 0).then_some(())?;
        while progress.confirmed.get() < progress.sent.get() {
            let (_, mut fields) = client
                .receive()
                .await
                .filter(|(key, _)| *key == PUBLISH_CONFIRM)?;
            fields.advance(1);
            progress
                .confirmed
                .set(progress.confirmed.get() + u64::from(fields.get_u32()));
        }
        pause(world, 0..60).await;
    }
}

/// Runs one connection of a member of the group. When it becomes active, it continues after the stored offset.
async fn consume(world: &World, progress: &Progress) -> Option<()> {
    let mut client = StreamClient::connect(world, world.any_node()).await?;
    (client
        .request(SUBSCRIBE, &[&[0], STREAM, &[0, 1, 0, 2], GROUP])
        .await?
        .0
        == OK)
        .then_some(())?;
    let (_, update) = client
        .receive()
        .await
        .filter(|(key, _)| *key == CONSUMER_UPDATE)?;
    let (code, mut stored) = client.request(QUERY_OFFSET, &[REFERENCE, STREAM]).await?;
    let mut next = if code == OK { stored.get_u64() + 1 } else { 0 };
    if next > progress.read.get() {
        world.violation(format!(
            "the stream's stored offset {} has not been read",
            next - 1
        ));
    }
    client.send(
        [0x80, CONSUMER_UPDATE],
        &[&update[..4], &[0, 1, 0, 4], &next.to_be_bytes()],
    )?;
    while world.random_in(0..40) > 0 {
        let (_, chunk) = client.receive().await.filter(|(key, _)| *key == DELIVER)?;
        let first = (&chunk[25..]).get_u64();
        for (offset, entry) in (first..).zip(chunk[49..].chunks(12)) {
            let id = (&entry[4..]).get_u64();
            if (offset, id) != (next, next) {
                world.violation(format!(
                    "the stream has message {id} at offset {offset}, and {next} was expected"
                ));
            }
            next += 1;
        }
        progress.read.set(progress.read.get().max(next));
        client.send(
            [0, STORE_OFFSET],
            &[REFERENCE, STREAM, &(next - 1).to_be_bytes()],
        )?;
        client.send([0, CREDIT], &[&[0, 0, 1]])?;
    }
    None
}

async fn change(world: &World, at: usize, key: u8, fields: &[&[u8]]) -> Option<u16> {
    Some(
        StreamClient::connect(world, at)
            .await?
            .request(key, fields)
            .await?
            .0,
    )
}

pub async fn run(world: World) {
    world.with(|state| state.unfinished.insert("the stream's consumers"));
    // Code 5 means that the stream exists.
    while !matches!(
        change(&world, world.any_node(), CREATE, &[STREAM, EMPTY_MAP]).await,
        Some(OK | 5)
    ) {
        sleep(RETRY_EVERY).await;
    }
    let progress = Progress::default();
    let publisher = async {
        while publish(&world, &progress).await.is_none() {
            sleep(RETRY_EVERY).await;
        }
        while progress.read.get() < progress.sent.get() {
            sleep(RETRY_EVERY).await;
        }
    };
    let member = || async {
        loop {
            consume(&world, &progress).await;
            sleep(RETRY_EVERY).await;
        }
    };
    tokio::select! { biased; () = publisher => {} () = member() => {} () = member() => {} }
    world.with(|state| state.counts.stream = progress.read.get());
    world.with(|state| state.unfinished.remove("the stream's consumers"));
    // The run ends when every queue is empty, also on a restored node.
    loop {
        let at = if world.phase() < Phase::Restoring {
            world.any_node()
        } else {
            world.plan.restore_node()
        };
        change(&world, at, DELETE, &[STREAM]).await;
        sleep(TIMEOUT / 4).await;
    }
}
