//! Faults of the cluster's membership, and the checks that the cluster has recovered.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::Value;

use super::queues::{Feature, Queue};
use super::{REPLACE_AFTER, Result, Run, ensure, retry};
use crate::common::faults::{clear_dir, ids, is_fully_replicated, rows, status};

/// An outage lasts this much longer than `replace_after`, in milliseconds.
const OUTAGE_EXCESS_MS: std::ops::Range<u64> = 3000..6000;
const TOPOLOGY: u32 = 0;

impl Run {
    /// The cluster's status, as the topology's leader reports it.
    fn status(&self) -> Result<Value> {
        let leader = self.cluster.leader(TOPOLOGY);
        let leader = leader.ok_or("the topology has no leader")?;
        Ok(status(&self.cluster, leader).ok_or("`leveret cluster status` fails")?)
    }

    /// Fails if a node has exited that the test did not end.
    pub(super) fn check_processes(&mut self) -> Result<()> {
        let exited =
            |node: &usize| self.cluster.is_running(*node) && self.cluster.has_exited(*node);
        let exited: Vec<usize> = (0..self.clients.hosts.len()).filter(exited).collect();
        ensure(exited.is_empty(), || format!("nodes {exited:?} exited"))
    }

    /// Polls `condition`. Fails at once if a node exits or a member has no name, because neither heals.
    async fn await_status(
        &mut self,
        condition: impl Fn(&Self, &Value) -> Result<()>,
    ) -> Result<()> {
        retry(async || {
            if let Err(error) = self.check_processes() {
                return Ok(Err(error));
            }
            let status = self.status()?;
            let nameless = |row: &&Value| row["name"].as_str().is_none_or(str::is_empty);
            if let Some(member) = rows(&status, "nodes").iter().find(nameless) {
                return Ok(Err(format!("a member has no name: {member}").into()));
            }
            condition(self, &status).map(Ok)
        })
        .await?
    }

    /// Waits until every node is ready and a member, and every broker set has a leader.
    pub(super) async fn await_healthy(&mut self) -> Result<()> {
        self.await_status(|run, status| {
            let leaders = rows(status, "replicas").iter();
            let leaders = leaders.filter(|replica| replica["role"] == "leader");
            let led: Vec<&Value> = leaders.map(|replica| &replica["set"]).collect();
            let sets = rows(status, "sets").iter().map(|set| &set["id"]);
            let leaderless: Vec<&Value> = sets.filter(|set| !led.contains(set)).collect();
            ensure(leaderless.is_empty(), || {
                format!("sets {leaderless:?} have no leader")
            })?;
            for node in 0..run.cluster.len() {
                let serves = run.cluster.is_ready(node) && run.id_of(status, node).is_some();
                ensure(serves, || format!("node {node} is not a ready member"))?;
            }
            Ok(())
        })
        .await
    }

    /// Waits until every broker set has three replicas on current members, so that it survives the loss of any node.
    pub(super) async fn await_replicated(&mut self) -> Result<()> {
        self.await_status(|run, status| {
            let nodes = run.cluster.len();
            let complete =
                rows(status, "sets").len() >= nodes && is_fully_replicated(status, nodes);
            ensure(complete, || "a set lacks replicas".to_owned())
        })
        .await
    }

    /// Waits until every running node has applied what the topology's leader has applied now.
    pub(super) async fn await_topology(&self) -> Result<()> {
        let applied = |node| Some(self.cluster.sets(node)?.get(&TOPOLOGY)?.applied);
        let running = || (0..self.cluster.len()).filter(|node| self.cluster.is_running(*node));
        let goal = retry(async || {
            let all: Option<Vec<u64>> = running().map(applied).collect();
            Ok(all.ok_or("a node has no metrics")?.into_iter().max())
        });
        let goal = goal.await?;
        retry(async || {
            let behind: Vec<usize> = running().filter(|node| applied(*node) < goal).collect();
            ensure(behind.is_empty(), || {
                format!("nodes {behind:?} are behind in the topology")
            })
        })
        .await
    }

    fn id_of(&self, status: &Value, node: usize) -> Option<u64> {
        let mut members = rows(status, "nodes").iter();
        members.rfind(|row| row["name"] == self.cluster.name(node))?["id"].as_u64()
    }

    /// Kills several nodes for longer than `replace_after`. Usually they are two members of one broker set, which then has no quorum.
    pub(super) async fn outage(&mut self) -> Result<String> {
        self.await_replicated().await?;
        let status = retry(async || self.status()).await?;
        let count = self.cluster.len();
        let sets = rows(&status, "sets");
        let set = sets.choose(&mut self.rng).ok_or("there are no sets")?;
        let mut nodes: Vec<usize> = (0..count).collect();
        nodes.shuffle(&mut self.rng);
        let size = match self.rng.random_ratio(2, 3) {
            true => 2,
            false => self.rng.random_range(2..count),
        };
        let length = self.rng.random_range(OUTAGE_EXCESS_MS);
        let length = REPLACE_AFTER + Duration::from_millis(length);
        let is_member = |set: &Value, node: usize| {
            let id = self.id_of(&status, node);
            id.is_some_and(|id| ids(set, "members").contains(&id))
        };
        nodes.sort_by_key(|node| !is_member(set, *node));
        let (down, up) = nodes.split_at(size);
        let has_quorum = |set| down.iter().filter(|node| is_member(set, **node)).count() < 2;
        // The topology has up to five voters.
        let serves = size == 2 && count >= 5 && sets.iter().any(has_quorum);

        let existing = [(); 4].map(|()| self.temporary_queue("existing", &[]));
        self.declare(&existing).await?;

        for node in down {
            self.cluster.kill(*node);
        }
        tokio::time::sleep(length).await;
        let served = match serves {
            true => self.use_new_queues(up[0]).await,
            false => self.use_existing_queues(up[0], &existing).await,
        };
        for node in down {
            self.cluster.spawn(*node);
        }
        served?;
        self.await_healthy().await?;
        for queue in &existing {
            self.delete_temporary(up[0], queue).await?;
        }
        let down: BTreeSet<&usize> = down.iter().collect();
        Ok(format!("nodes {down:?} were down for {length:?}"))
    }

    /// Checks that a queue delivers during an outage if it confirms. The topology may have no quorum.
    async fn use_existing_queues(&self, node: usize, queues: &[Queue]) -> Result<()> {
        let checks =
            queues
                .iter()
                .map(async |queue| match self.try_publish(node, queue, 1).await {
                    Ok(_) => self.consume_all(node, queue).await,
                    Err(_) => Ok(()),
                });
        try_join_all(checks).await.map(drop)
    }

    /// Checks that new queues work during an outage. They must be placed in broker sets that have a quorum.
    async fn use_new_queues(&mut self, node: usize) -> Result<()> {
        let host = self.cluster.host(node);
        let queues = [(); 3].map(|()| self.temporary_queue("outage", &[]));
        for queue in &queues {
            let declared = self.declare_at(&host, queue).await;
            declared.map_err(|error| format!("a new queue cannot be declared: {error}"))?;
            self.consume_all(node, queue).await?;
        }
        for queue in &queues {
            self.delete_temporary(node, queue).await?;
        }
        Ok(())
    }

    /// Forgets a running node, usually the topology's leader. The node then joins again with an empty data directory.
    pub(super) async fn forget(&mut self) -> Result<String> {
        self.await_replicated().await?;
        let (drawn, prefer_leader) = (self.any_node(), self.rng.random_ratio(2, 3));
        let leader = self.cluster.leader(TOPOLOGY).filter(|_| prefer_leader);
        let node = leader.unwrap_or(drawn);
        let other = (node + 1) % self.cluster.len();
        // A move that has not finished keeps the topology's leader writing to the topology. The broker may refuse it.
        for queue in self.queues.iter().filter(|q| q.has(Feature::Rewind)) {
            let set = self.rng.random_range(1..=self.cluster.len()).to_string();
            drop(
                self.cluster
                    .run_cluster_command(other, &["move", &queue.name, &set]),
            );
        }
        let name = self.cluster.name(node).to_owned();
        retry(async || {
            let status = status(&self.cluster, other).ok_or("`leveret cluster status` fails")?;
            let Some(id) = self.id_of(&status, node) else {
                return Ok(());
            };
            let leaving = |row: &Value| row["id"] == id && row["state"] == "leaving";
            if !rows(&status, "nodes").iter().any(leaving) {
                self.cluster
                    .run_cluster_command(other, &["forget", &name])?;
            }
            Err(format!("{name} is still a member").into())
        })
        .await?;
        // Its disk may be wiped only when it belongs to no Raft group. Until then, the test leaves it running.
        let remaining = self.cluster.len() - 1;
        let released = retry(async || {
            let status = status(&self.cluster, other).ok_or("`leveret cluster status` fails")?;
            let members = rows(&status, "nodes").len();
            let released = members > remaining || is_fully_replicated(&status, remaining);
            ensure(released, || format!("a set still counts on {name}"))?;
            Ok(members == remaining)
        });
        ensure(released.await?, || {
            format!("{name} came back as a member after it was forgotten")
        })?;
        self.cluster.reap(node);
        clear_dir(self.cluster.data_dir(node));
        self.cluster.spawn(node);
        Ok(format!("node {node}"))
    }
}
