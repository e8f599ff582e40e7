//! Tests that the controller cleans up after a removed broker set.

use std::time::Duration;

use crate::node::test_node::{TestNode, until};
use leveret_base::{NodeId, SetId};
use leveret_topology::{
    MembersCommand, RetireSet, RetirementStep, SchedulingCommand, SetRecord, Topology,
    TopologyCommand, TopologyReply,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_set_does_not_stay_marked_as_unavailable() {
    let node = TestNode::start(&[]).await;
    let (cluster, set, absent) = (&node.node().cluster, SetId(900), NodeId(900));
    let retire =
        |step| TopologyCommand::Members(MembersCommand::RetireSet(RetireSet { set, step }));
    let commands = [
        TopologyCommand::OpenNode {
            node: absent,
            incarnation: 1,
            first: None,
        },
        TopologyCommand::Members(MembersCommand::PutSet(SetRecord {
            id: set,
            members: vec![absent],
            leader: absent,
            generation: 0,
            ..SetRecord::default()
        })),
        TopologyCommand::Scheduling(SchedulingCommand::MarkUnavailable {
            set,
            unavailable: true,
        }),
        retire(RetirementStep::Begin),
        retire(RetirementStep::Remove),
    ];
    for command in commands {
        let reply = cluster.submit_topology_command(&command).await.unwrap();
        assert!(!matches!(reply, TopologyReply::Failed(_)), "{reply:?}");
    }
    let is_marked = |topology: &Topology| topology.scheduling().is_unavailable(set);
    let unmarked = until(|| !cluster.topology().read(is_marked));
    let result = tokio::time::timeout(Duration::from_secs(60), unmarked).await;
    result.expect("the controller unmarks the set");
    node.stop().await;
}
