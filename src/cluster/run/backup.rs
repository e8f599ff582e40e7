//! The whole cluster in one stream: what `leveret backup` keeps.
//!
//! | part | kind (1) | set (4) | length (4) | then |
//! | --- | --- | --- | --- | --- |
//! | head | | | | none of these, but `LVRTSAVE`, version (4): 1, the cluster's level (1) |
//! | a set begins | 1 | its id | 0 | |
//! | frame of it | 2 | its id | n | n bytes, as a new member gets them (`src/raft/transfer.rs`) |
//! | end | 3 | 0 | 0 | |
//!
//! A set that broke off begins again; what had come of it counts no more. Without its end a backup is none.
//! Invariants: the topology comes first, so each message is of a queue that it knows, or that was declared later. What was
//! confirmed when the backup was asked for, and not consumed since, is in it.
//! Limits: a few frames of 1 MiB are in memory, whoever reads slowly.
//! Not here: queues of single connections, which end with them; making a cluster of it ([`super::restore`]).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::mpsc;

use super::start::Cluster;
use crate::base::{NodeId, SetId};
use crate::raft::{BoxStream, PeerFrame};

pub(super) const MAGIC: &[u8; 8] = b"LVRTSAVE";
pub(super) const VERSION: u32 = 1;
pub(super) const BEGIN: u8 = 1;
pub(super) const FRAME: u8 = 2;
pub(super) const END: u8 = 3;
/// Bytes before a part's own.
pub(super) const HEAD_BYTES: usize = 9;

/// How a whole backup ends.
pub const BACKUP_END: [u8; HEAD_BYTES] = [END, 0, 0, 0, 0, 0, 0, 0, 0];

const PARTS_AHEAD: usize = 4;
/// A set gets this many tries: it may be without a leader for a while.
const TRIES_MAX: usize = 40;
const TRY_EVERY: Duration = Duration::from_millis(500);

type Out = mpsc::Sender<io::Result<Bytes>>;

/// Why a set is not there whole.
enum Broken {
    /// Whoever wanted the backup has left.
    NobodyListens,
    /// It may be had from another member, or later.
    Set(String),
}

impl From<mpsc::error::SendError<io::Result<Bytes>>> for Broken {
    fn from(_: mpsc::error::SendError<io::Result<Bytes>>) -> Self {
        Self::NobodyListens
    }
}

fn head(kind: u8, set: SetId, length: usize) -> io::Result<Bytes> {
    let mut out = BytesMut::with_capacity(HEAD_BYTES);
    out.put_u8(kind);
    out.put_u32_le(set.0);
    out.put_u32_le(u32::try_from(length).map_err(io::Error::other)?);
    Ok(out.freeze())
}

impl Cluster {
    /// See the module's head. Ends with an error if a set cannot be had.
    pub fn backup(self: &Arc<Self>) -> BoxStream<io::Result<Bytes>> {
        let (out, parts) = mpsc::channel(PARTS_AHEAD);
        let cluster = Arc::clone(self);
        self.supervisor.spawn("backup", async move {
            if let Err(Broken::Set(why)) = cluster.save(&out).await {
                tracing::error!(why, "a backup broke off");
                drop(out.send(Err(io::Error::other(why))).await);
            }
        });
        Box::pin(stream::unfold(parts, |mut parts| async {
            Some((parts.recv().await?, parts))
        }))
    }

    async fn save(&self, out: &Out) -> Result<(), Broken> {
        let mut start = BytesMut::from(&MAGIC[..]);
        start.put_u32_le(VERSION);
        start.put_u8(self.topology.read(|topology| topology.level()).0);
        out.send(Ok(start.freeze())).await?;
        self.save_set(SetId::TOPOLOGY, out).await?;
        // At least those that the topology that was just sent knows.
        let sets: Vec<SetId> = self
            .topology
            .read(|topology| topology.sets().map(|set| set.id).collect());
        for set in sets {
            self.save_set(set, out).await?;
        }
        out.send(Ok(Bytes::from_static(&BACKUP_END))).await?;
        tracing::info!("a backup was taken");
        Ok(())
    }

    async fn save_set(&self, set: SetId, out: &Out) -> Result<(), Broken> {
        let mut tries = 0;
        loop {
            tries += 1;
            match self.save_led(set, out).await {
                Err(Broken::Set(why)) if tries >= TRIES_MAX => {
                    return Err(Broken::Set(format!("set {set}: {why}")));
                }
                Err(Broken::Set(_)) => tokio::time::sleep(TRY_EVERY).await,
                done => return done,
            }
        }
    }

    /// Sends what the leader of a set has of it.
    async fn save_led(&self, set: SetId, out: &Out) -> Result<(), Broken> {
        let hosted = self.options.hub.hosted(set);
        let group = hosted.and_then(|hosted| hosted.group);
        if let Some(group) = group.as_ref().filter(|group| group.is_leader()) {
            let frames = group.backup().await;
            let frames = frames.map_err(|error| Broken::Set(error.to_string()))?;
            return pass(set, frames, out).await;
        }
        let members: Vec<NodeId> = match group.and_then(|group| group.leader()) {
            Some(leader) => vec![leader],
            // Whoever has no replica knows the members, not who of them leads.
            None => self.topology.read(|topology| {
                let record = topology.set(set);
                record.map(|set| set.members.clone()).unwrap_or_default()
            }),
        };
        let mut why = "it has no leader".to_owned();
        for node in members {
            match self.options.links.backup(node, set).await {
                Ok(messages) => {
                    let frames = messages.into_stream().map(|frame| match frame {
                        Ok(bytes) => Ok(vec![bytes]),
                        Err(status) => Err(status.to_string()),
                    });
                    return pass(set, frames, out).await;
                }
                Err(error) => why = format!("node {node}: {error}"),
            }
        }
        Err(Broken::Set(why))
    }
}

async fn pass(
    set: SetId,
    frames: impl Stream<Item = Result<PeerFrame, String>> + Send,
    out: &Out,
) -> Result<(), Broken> {
    let mut frames = std::pin::pin!(frames);
    out.send(head(BEGIN, set, 0)).await?;
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(Broken::Set)?;
        let length = frame.iter().map(Bytes::len).sum();
        out.send(head(FRAME, set, length)).await?;
        for part in frame {
            out.send(Ok(part)).await?;
        }
    }
    Ok(())
}
