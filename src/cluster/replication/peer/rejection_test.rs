//! Tests of rejections. If Raft rejects a proposal within a term, the leader proposes its own batches again, and ends its peers' streams so
//! that they resend theirs. A request that is meant for another node is rejected.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::forwarded::ForwardedBatches;
use super::frame;
use super::{HostedSet, Messages, OwnIdentity, PeerHub, PeerLinks, serve};
use crate::outbox::Outbox;
use crate::proposer::Proposer;
use crate::ring::EventRing;
use leveret_base::{NodeId, PipeId, SetId, Timestamp};
use leveret_log::OsDisk;
use leveret_queue::batch::{restamped, resumption, stamp};
use leveret_queue::set::Command;
use leveret_raft::{Group, GroupOptions, Lane, Machine, MachineError, Peer, PeerFrame, Transport};
use leveret_runtime::Supervisor;

/// The timeout for every expected event.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A state machine that only records the payloads that it applies.
struct RecordingMachine(watch::Sender<Vec<Bytes>>);

impl Machine for RecordingMachine {
    fn apply(&mut self, _index: u64, _term: u64, payload: &Bytes) {
        self.0.send_modify(|all| all.push(payload.clone()));
    }

    fn snapshot(&mut self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _bytes: &[u8]) -> Result<(), MachineError> {
        Ok(())
    }
}

async fn single_node_group(dir: &tempfile::TempDir) -> (Group, watch::Receiver<Vec<Bytes>>) {
    let path = dir.path().to_path_buf();
    let options = GroupOptions::new(SetId(1), NodeId(1), path, Arc::new(OsDisk));
    let (recorder, applied) = watch::channel(Vec::new());
    let group = Group::start(options, Arc::new(Mutex::new(RecordingMachine(recorder)))).await;
    let group = group.unwrap();
    group.ready().await.unwrap();
    (group, applied)
}

#[tokio::test]
async fn leader_retries_its_proposal_and_ends_the_pipes_of_peers_after_a_rejection() {
    let dir = tempfile::tempdir().unwrap();
    let (group, mut applied) = single_node_group(&dir).await;
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    let outbox = Arc::new(Outbox::<()>::new(SetId(1), pipe));
    let links = PeerLinks::new(
        Arc::new(OwnIdentity::default()),
        crate::peer::tls_test::security("secret", ""),
    );
    let forwarded = Arc::new(ForwardedBatches::default());
    let proposer = Proposer {
        forwarded: Arc::clone(&forwarded),
        may_merge: true,
        first_commands: None,
        turns: Arc::default(),
        outbox: Arc::clone(&outbox),
        group: group.clone(),
        clock: Arc::default(),
        deadline: Arc::default(),
        tick: |_| {},
        links,
        node: NodeId(1),
    };
    let running = tokio::spawn(proposer.run(|| Timestamp(1), Supervisor::default()));
    outbox.push(&Command::Tick);
    outbox.kick();
    // The state machine does not report to the outbox, so the batch stays in flight as if it had been rejected.
    let batches = |all: &[Bytes]| -> Vec<Bytes> {
        let is_resumption = |entry: &Bytes| *entry == resumption(stamp(entry).unwrap());
        all.iter()
            .filter(|entry| !is_resumption(entry))
            .cloned()
            .collect()
    };
    let count = |count| move |all: &Vec<Bytes>| batches(all).len() == count;
    timeout(TIMEOUT, applied.wait_for(count(1)))
        .await
        .unwrap()
        .unwrap();
    let pipe = forwarded.serve(Messages::new(frame::body(stream::pending::<
        Result<PeerFrame, Status>,
    >())));
    let rejection = async { group.inject_rejection() };
    let (ended, ()) = timeout(TIMEOUT, async { tokio::join!(biased; pipe, rejection) })
        .await
        .unwrap();
    assert_eq!(ended.code(), Code::Unavailable);
    let all = timeout(TIMEOUT, applied.wait_for(count(2)))
        .await
        .unwrap()
        .map(|all| batches(&all))
        .unwrap();
    // The same batch is proposed again with a later timestamp.
    let times: Vec<Timestamp> = all.iter().filter_map(|payload| stamp(payload)).collect();
    assert!(Timestamp(1) < times[0] && times[0] <= times[1], "{times:?}");
    assert_eq!(restamped(&all[0], times[1]), all[1]);
    running.abort();
    group.shutdown().await.unwrap();
}

#[tokio::test]
async fn request_for_the_previous_node_at_an_address_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (group, _) = single_node_group(&dir).await;
    let (set, current, previous) = (SetId(1), NodeId(8), NodeId(6));
    let member = |node: NodeId| {
        let own = OwnIdentity::default();
        own.node.store(node.0, Ordering::Release);
        own.cluster.store(1, Ordering::Release);
        own.standing.is_reached.store(true, Ordering::Release);
        Arc::new(own)
    };
    let hub = Arc::new(PeerHub::default());
    let hosted = HostedSet {
        own_node: current,
        forwarded: Arc::default(),
        handle: None,
        group: Some(group.clone()),
        clock: Arc::default(),
        ring: Arc::new(EventRing::new(current)),
    };
    hub.host(set, hosted);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let security = crate::peer::tls_test::security("secret", "");
    let links = PeerLinks::new(member(NodeId(3)), security.clone());
    let serving = serve(
        listener,
        hub,
        member(current),
        security,
        Supervisor::default(),
    );
    let serving = tokio::spawn(serving);
    let request_to = |node| {
        let address = address.clone();
        let peer = Peer { set, node, address };
        let frame = vec![Bytes::from_static(b"no request")];
        timeout(TIMEOUT, links.request(&peer, Lane::Urgent, frame))
    };
    assert!(request_to(current).await.unwrap().is_ok());
    let refused = request_to(previous).await.unwrap().unwrap_err().to_string();
    assert!(refused.contains("no longer node 6"), "{refused}");
    serving.abort();
    group.shutdown().await.unwrap();
}
