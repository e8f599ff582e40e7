//! What a leader's core refused, in a term that goes on, is proposed again: by the leader itself, and by peers, whose
//! streams end. What is meant for another node is refused.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::frame;
use super::service::propose_batches;
use super::{Hosted, Hub, Links, Messages, Own, PeerSecurity, serve};
use crate::flow::clock::Stamp;
use crate::flow::outbox::Outbox;
use crate::flow::proposer::Proposer;
use crate::flow::ring::Ring;
use leveret_base::{Millis, NodeId, PipeId, SetId};
use leveret_log::OsDisk;
use leveret_queue::batch::{restamped, stamp};
use leveret_queue::set::Command;
use leveret_raft::{Group, GroupOptions, Lane, Machine, MachineError, Peer, PeerFrame, Transport};
use leveret_runtime::Supervisor;

/// Longest wait for what must happen.
const LIMIT: Duration = Duration::from_secs(30);

/// Tells what it was given, and does nothing with it.
struct Told(watch::Sender<Vec<Bytes>>);

impl Machine for Told {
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

async fn alone(dir: &tempfile::TempDir) -> (Group, watch::Receiver<Vec<Bytes>>) {
    let path = dir.path().to_path_buf();
    let options = GroupOptions::new(SetId(1), NodeId(1), path, Arc::new(OsDisk));
    let (told, applied) = watch::channel(Vec::new());
    let group = Group::start(options, Arc::new(Mutex::new(Told(told)))).await;
    let group = group.unwrap();
    group.ready().await.unwrap();
    (group, applied)
}

#[tokio::test]
async fn the_stream_of_a_peer_that_waits_for_what_was_refused_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (group, _) = alone(&dir).await;
    let stamp = Stamp::default();
    stamp.lead(Some(Millis(1)));
    let waiting = frame::body(stream::pending::<Result<PeerFrame, Status>>());
    let messages = Messages::new(waiting);
    let pipe = propose_batches(&group, &stamp, messages);
    let refusal = async { group.refuse() };
    let both = async { tokio::join!(biased; pipe, refusal) };
    let (ended, ()) = timeout(LIMIT, both).await.unwrap();
    assert_eq!(ended.code(), Code::Unavailable);
    group.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_leader_proposes_again_what_its_own_core_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (group, mut applied) = alone(&dir).await;
    let pipe = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };
    let outbox = Arc::new(Outbox::<()>::new(SetId(1), pipe));
    let links = Links::new(Arc::new(Own::default()), PeerSecurity::new("secret", None));
    let proposer = Proposer {
        outbox: Arc::clone(&outbox),
        group: group.clone(),
        stamp: Arc::default(),
        deadline: Arc::default(),
        tick: |_| {},
        links,
        node: NodeId(1),
    };
    let running = tokio::spawn(proposer.run(|| Millis(1), Supervisor::default()));
    outbox.push(&Command::Tick);
    outbox.kick();
    // The machine tells no outbox, so the batch stays in flight, as if it had been refused.
    let count = |count| move |all: &Vec<Bytes>| all.len() == count;
    timeout(LIMIT, applied.wait_for(count(1)))
        .await
        .unwrap()
        .unwrap();
    group.refuse();
    let all = timeout(LIMIT, applied.wait_for(count(2)))
        .await
        .unwrap()
        .unwrap()
        .clone();
    // The same at a later time.
    let times: Vec<Millis> = all.iter().filter_map(|payload| stamp(payload)).collect();
    assert!(Millis(1) < times[0] && times[0] <= times[1], "{times:?}");
    assert_eq!(restamped(&all[0], times[1]), all[1]);
    running.abort();
    group.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_node_does_not_answer_for_the_one_that_was_at_its_address_before() {
    let dir = tempfile::tempdir().unwrap();
    let (group, _) = alone(&dir).await;
    let (set, now, before) = (SetId(1), NodeId(8), NodeId(6));
    let member = |node: NodeId| {
        let own = Own::default();
        own.node.store(node.0, Ordering::Release);
        own.cluster.store(1, Ordering::Release);
        Arc::new(own)
    };
    let hub = Arc::new(Hub::default());
    let hosted = Hosted {
        own: now,
        handle: None,
        group: Some(group.clone()),
        stamp: Arc::default(),
        ring: Arc::new(Ring::new(now)),
    };
    hub.host(set, hosted);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let security = PeerSecurity::new("secret", None);
    let links = Links::new(member(NodeId(3)), security.clone());
    let serving = serve(listener, hub, member(now), security, Supervisor::default());
    let serving = tokio::spawn(serving);
    let ask = |node| {
        let address = address.clone();
        let peer = Peer { set, node, address };
        let frame = vec![Bytes::from_static(b"no request")];
        timeout(LIMIT, links.request(&peer, Lane::Urgent, frame))
    };
    assert!(ask(now).await.unwrap().is_ok());
    let refused = ask(before).await.unwrap().unwrap_err().to_string();
    assert!(refused.contains("no longer node 6"), "{refused}");
    serving.abort();
    group.shutdown().await.unwrap();
}
