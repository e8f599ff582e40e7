//! Passes the batches that other nodes forward to a leader on to its [proposer](crate::proposer).
//!
//! A pipe also carries the epoch of the policies that its node knows, as a message of eight bytes. The batches
//! behind it wait until the set follows those policies. The leader may have missed them during a network partition.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tonic::Status;

use super::frame::Messages;
use leveret_base::Limit;

/// When this many batches are queued, the pipes are not read. Each peer also limits the bytes that it has in flight.
const QUEUED_BATCHES_MAX: Limit<usize> = Limit::new(256, 1);
/// A peer learns of a new leader before that has committed its first entry.
const TENURE_WAIT: Duration = Duration::from_millis(250);

/// Waits, for a limited time, until the set follows the policies of this epoch.
pub type PolicyWait = Box<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync>;

/// A message of a peer's pipe.
pub(super) enum PipeMessage {
    Batch(Vec<u8>),
    /// The epoch of the policies that the peer knows.
    PoliciesEpoch(u64),
}

impl PipeMessage {
    /// Reads the next message. The error is the reason why the pipe has ended.
    pub async fn read(messages: &mut Messages) -> Result<Self, Status> {
        let message = messages.next().await?;
        let message = message.ok_or_else(|| Status::cancelled("the peer closed the pipe"))?;
        Ok(match message[..].try_into() {
            Ok(epoch) => Self::PoliciesEpoch(u64::from_le_bytes(epoch)),
            Err(_) => Self::Batch(message),
        })
    }
}

/// The input of a set's proposer. It is open during one tenure.
#[derive(Default)]
pub struct ForwardedBatches {
    input: watch::Sender<Option<mpsc::Sender<Vec<u8>>>>,
    /// `None` for the topology.
    await_policies: Option<PolicyWait>,
}

impl ForwardedBatches {
    /// Creates the input of a broker set.
    #[must_use]
    pub fn new(await_policies: PolicyWait) -> Self {
        Self {
            await_policies: Some(await_policies),
            ..Self::default()
        }
    }

    /// Accepts pipes until the receiver is dropped.
    pub(crate) fn open(&self) -> mpsc::Receiver<Vec<u8>> {
        let (input, batches) = mpsc::channel(QUEUED_BATCHES_MAX.get());
        self.input.send_replace(Some(input));
        batches
    }

    async fn input(&self) -> Option<mpsc::Sender<Vec<u8>>> {
        let mut inputs = self.input.subscribe();
        let open = inputs.wait_for(|input| input.as_ref().is_some_and(|input| !input.is_closed()));
        tokio::time::timeout(TENURE_WAIT, open)
            .await
            .ok()?
            .ok()?
            .clone()
    }

    /// Passes on a peer's batches until one fails or the tenure ends, and returns the reason.
    pub(super) async fn serve(&self, mut messages: Messages) -> Status {
        let ended = || Status::unavailable("not the leader, or leadership was interrupted");
        let Some(input) = self.input().await else {
            return ended();
        };
        let forward = async {
            loop {
                match PipeMessage::read(&mut messages).await {
                    // If the tenure has ended, the other branch completes.
                    Ok(PipeMessage::Batch(batch)) => drop(input.send(batch).await),
                    Ok(PipeMessage::PoliciesEpoch(epoch)) => {
                        if let Some(wait) = &self.await_policies {
                            wait(epoch).await;
                        }
                    }
                    Err(error) => return error,
                }
            }
        };
        // Batches that were proposed in a tenure that has ended may be lost, so the pipe ends even if it is idle.
        tokio::select! {
            biased;
            () = input.closed() => ended(),
            ended = forward => ended,
        }
    }
}
