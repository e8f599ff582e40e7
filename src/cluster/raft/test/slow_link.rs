//! Tests of a leader whose entry takes longer than all its timeouts to reach the followers. The clock is paused during that time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use super::super::{BoxFuture, BoxStream, Lane, Peer, PeerFrame, Transport, TransportError};
use super::quiet::undisturbed;
use super::three::{TestNetwork, leader, start_three_with};
use super::wait_until;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const LARGE_BYTES: usize = 4096;

/// A network on which a frame of [`LARGE_BYTES`] never arrives.
#[derive(Clone, Default)]
struct SlowLink {
    network: TestNetwork,
    /// Whether the followers report progress.
    is_moving: Arc<AtomicBool>,
    large_frames: Arc<AtomicUsize>,
}

type Reply<T> = BoxFuture<Result<T, TransportError>>;

impl Transport for SlowLink {
    fn request(&self, to: &Peer, lane: Lane, frame: PeerFrame) -> Reply<Bytes> {
        self.network.request(to, lane, frame)
    }

    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> Reply<BoxStream<Result<Bytes, TransportError>>> {
        if lane != Lane::Appends {
            return self.network.appends(to, lane, frames);
        }
        let (large_frames, is_moving) =
            (Arc::clone(&self.large_frames), Arc::clone(&self.is_moving));
        let frames = frames.then(move |frame| {
            let is_large = frame.iter().any(|part| part.len() == LARGE_BYTES);
            large_frames.fetch_add(usize::from(is_large), Ordering::Relaxed);
            async move {
                match is_large {
                    true => std::future::pending().await,
                    false => frame,
                }
            }
        });
        let reports = stream::repeat(Ok(Bytes::new()))
            .then(|report| async {
                sleep(REPORT_INTERVAL).await;
                report
            })
            .take_while(move |_| std::future::ready(is_moving.load(Ordering::Relaxed)))
            .chain(stream::pending());
        let responses = self.network.appends(to, lane, Box::pin(frames));
        Box::pin(async move {
            // The stream ends with the responses.
            let responses = responses.await?.map(Some).chain(stream::iter([None]));
            let both = stream::select(responses, reports.map(Some));
            Ok(both.scan((), |(), item| std::future::ready(item)).boxed())
        })
    }

    fn snapshot(&self, to: &Peer, frames: BoxStream<PeerFrame>) -> Reply<Bytes> {
        self.network.snapshot(to, frames)
    }
}

#[tokio::test]
async fn leader_stays_while_its_entry_is_in_transit_and_resigns_when_it_stalls() {
    undisturbed(async || {
        let link = SlowLink::default();
        link.is_moving.store(true, Ordering::Relaxed);
        let nodes = start_three_with(&link.network, |options| {
            options.transport = Arc::new(link.clone());
            options.append_limit = options.stuck_limit;
            options.stall_limit = Duration::MAX / 2;
        })
        .await;
        let node = &nodes[leader(&nodes).await];
        let (group, limit) = (&node.group, node.options.stuck_limit);
        let term = group.metrics().term;
        let Ok(_receipt) = group.propose(vec![0; LARGE_BYTES].into()) else {
            return false;
        };
        let leads = || group.is_leader() && group.metrics().term == term;
        let large_frames = || link.large_frames.load(Ordering::Relaxed);
        wait_until(|| large_frames() >= 2 || !leads()).await;

        tokio::time::pause();
        sleep(node.options.election_timeout_max * 2).await;
        let (was_undisturbed, sent) = (leads(), large_frames());
        if was_undisturbed {
            sleep(limit * 4).await;
            assert!(leads());
            assert_eq!(large_frames(), sent, "the entry was sent again");
            link.is_moving.store(false, Ordering::Relaxed);
            sleep(limit + REPORT_INTERVAL).await;
            assert!(!leads());
        }
        tokio::time::resume();
        was_undisturbed
    })
    .await;
}
