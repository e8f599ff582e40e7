//! Tests for adding, removing and moving members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::super::{Group, RaftError};
use super::three::{Node, TestNetwork, leader, node_options, start_three};
use super::{TestMachineHandle, payload};
use leveret_base::NodeId;

/// Starts a node that is not a member yet.
async fn newcomer(wires: &TestNetwork, id: u64) -> Node {
    let dir: TempDir = tempfile::tempdir().unwrap();
    let mut options = node_options(wires, &dir, id);
    options.voters.retain(|(node, _)| node.0 != id);
    let machine = TestMachineHandle::default();
    let group = Group::start(options.clone(), Arc::clone(&machine))
        .await
        .unwrap();
    wires.connect(NodeId(id), &group);
    Node {
        group,
        machine,
        options,
        dir,
    }
}

fn ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u64> {
    nodes.into_iter().map(|node| node.0).collect()
}

async fn committed(node: &Node, number: u64) -> u64 {
    let receipt = node.group.propose(payload(number)).unwrap();
    receipt.await.unwrap().index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_catches_up_and_replaces_a_voter() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let leader_group = &nodes[at].group;
    for number in 0..20 {
        committed(&nodes[at], number).await;
    }
    let fourth = newcomer(&wires, 4).await;
    leader_group
        .add_learner(NodeId(4), "node 4".into())
        .await
        .unwrap();
    let members = leader_group.members();
    assert_eq!(ids(members.voters.keys()), [1, 2, 3]);
    assert_eq!(ids(members.learners.keys()), [4]);
    assert_eq!(members.learners[&NodeId(4)], "node 4");

    let last = committed(&nodes[at], 20).await;
    fourth.group.wait_applied(last).await.unwrap();
    assert_eq!(fourth.machine.lock().payloads, 21);
    assert_eq!(fourth.group.members(), members);

    let leaves = NodeId(if at == 0 { 2 } else { 1 });
    let stays: BTreeSet<_> = (1..=4).map(NodeId).filter(|node| *node != leaves).collect();
    leader_group.set_voters(stays.clone(), false).await.unwrap();
    assert!(leader_group.members().voters.keys().eq(stays.iter()));
    assert!(leader_group.members().learners.is_empty());
    let before = leader_group.metrics().last_log;
    leader_group.set_voters(stays.clone(), false).await.unwrap();
    assert_eq!(
        leader_group.metrics().last_log,
        before,
        "a repeated change appends nothing"
    );

    let last = committed(&nodes[at], 21).await;
    fourth.group.wait_applied(last).await.unwrap();
    while leader_group.replication()[&NodeId(4)] < Some(last) {
        tokio::task::yield_now().await;
    }
    assert!(leader_group.replication().keys().eq(stays.iter()));
    let contact = leader_group.last_contact();
    assert!(contact.majority.is_some());
    assert!(contact.members[&NodeId(4)].is_some());
    assert!(fourth.group.replication().is_empty());
    assert_eq!(fourth.group.last_contact().majority, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_may_stay_as_a_learner_and_leave_later() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let leader_group = &nodes[at].group;
    let own = nodes[at].options.node;
    let other = NodeId(own.0 % 3 + 1);
    let third = NodeId(other.0 % 3 + 1);
    let refused = leader_group.remove_learner(third).await;
    assert!(matches!(refused, Err(RaftError::StillVoter(node)) if node == third));
    leader_group
        .set_voters([own, other].into(), true)
        .await
        .unwrap();
    assert_eq!(ids(leader_group.members().learners.keys()), [third.0]);
    leader_group.remove_learner(third).await.unwrap();
    assert!(leader_group.members().learners.is_empty());
    leader_group.remove_learner(third).await.unwrap();
    committed(&nodes[at], 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_refused_on_a_follower_and_for_unknown_or_no_voters() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let follower = &nodes[(at + 1) % 3].group;
    let refused = follower.add_learner(NodeId(4), "node 4".into()).await;
    let own = nodes[at].options.node;
    assert!(matches!(refused, Err(RaftError::NotLeader { leader }) if leader == Some(own)));
    let leader_group = &nodes[at].group;
    let refused = leader_group
        .set_voters([own, NodeId(9)].into(), false)
        .await;
    assert!(matches!(refused, Err(RaftError::UnknownMember(NodeId(9)))));
    let refused = leader_group.set_voters(BTreeSet::new(), false).await;
    assert!(matches!(refused, Err(RaftError::NoVoters)));
    assert_eq!(ids(leader_group.members().voters.keys()), [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_member_is_contacted_at_its_new_address() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let moved = nodes[(at + 1) % 3].options.node;
    let leader_group = &nodes[at].group;
    leader_group
        .add_learner(moved, "elsewhere".into())
        .await
        .unwrap();
    assert_eq!(ids(leader_group.members().voters.keys()), [1, 2, 3]);
    assert_eq!(leader_group.members().voters[&moved], "elsewhere");
    wires.clear_contacted();
    // On a busy machine the member can win an election before the transfer reaches it. It then passes the leadership back.
    let contacted = async {
        while !wires.contacted(moved, "elsewhere") {
            let now = &nodes[leader(&nodes).await];
            let is_moved = now.options.node == moved;
            let to = if is_moved {
                nodes[at].options.node
            } else {
                moved
            };
            now.group.transfer_leadership(to).await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let contacted = tokio::time::timeout(Duration::from_secs(60), contacted).await;
    contacted.expect("a request to the new address");
}
