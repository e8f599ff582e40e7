//! `leveret rescue`: recovers a stopped node after permanent loss of quorum, or after disk corruption without peers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leveret::base::{NodeId, SetId};
use leveret::cluster::{PageRescue, fetch_formation};
use leveret::config::Config;
use leveret::log::{Disk, ReservedDisk};
use leveret::node::identity::{DataDirectory, StoredIdentity};
use leveret::raft::{self, GroupOptions, RaftError};

const WARNING: &str = "\
Nothing was changed. Make a copy of the data directory, then run the command again with one of these options:

--force-new-cluster     All other nodes are lost. This node becomes a cluster of its own, with the data that it holds. Messages that
                        the other nodes confirmed but had not yet replicated to it are lost. If some other nodes still run, use
                        `leveret cluster recover` instead.
--discard-corrupt-data  Files of this node are corrupt, and it has no peers (a node with peers repairs itself when it starts). Each
                        corrupt log is truncated at the damage: later publishes are lost, and later acknowledgements are undone. The
                        messages in a corrupt index page are lost too.";

/// Recovers the node, which must be stopped, and returns a report.
///
/// # Errors
/// The reason why the recovery did not start or did not complete.
pub fn rescue(
    config: &Config,
    force_new_cluster: bool,
    discard_corrupt_data: bool,
) -> Result<String, String> {
    let dir = &config.data_dir;
    if !dir.join("node.meta").exists() {
        return Err(format!(
            "{} is not the data directory of a node; check --data-dir",
            dir.display()
        ));
    }
    let data_dir = DataDirectory::take(dir, Duration::ZERO).map_err(|error| error.to_string())?;
    if !force_new_cluster && !discard_corrupt_data {
        return Err(WARNING.to_owned());
    }
    let mut identity = StoredIdentity::open(&data_dir).map_err(|error| error.to_string())?;
    let membership = identity.membership.clone();
    let mut membership = membership.ok_or("the node has never been a member of a cluster")?;
    let disk: Arc<dyn Disk> = Arc::new(ReservedDisk(Arc::clone(data_dir.reserve())));
    if discard_corrupt_data {
        return discard_damage(dir, membership.node, &disk);
    }
    let topology = GroupOptions::new(
        SetId::TOPOLOGY,
        membership.node,
        dir.join("sets/0"),
        Arc::clone(&disk),
    );
    check_others_are_down(config, &topology, membership.formation.cluster)?;
    // Nodes refuse all calls from another cluster, so a lost node that returns cannot mix its history with this one.
    membership.formation.cluster ^= u64::from(rand::random::<u32>().max(1)) << 32;
    identity
        .join(membership.clone())
        .map_err(|error| error.to_string())?;
    let nodes = &membership.formation.nodes;
    let own = nodes.iter().find(|node| node.id == membership.node);
    let address = own.map(|node| node.address.clone());
    let address = address.or_else(|| config.cluster.address.clone());
    let mut out = String::new();
    for set in sets(&dir.join("sets"))? {
        let set_dir = dir.join("sets").join(set.0.to_string());
        let options = GroupOptions::new(set, membership.node, set_dir, Arc::clone(&disk));
        let rescued = raft::rescue(&options, address.as_deref().unwrap_or_default());
        let last = rescued.map_err(|error| format!("{out}set {set}: {error}"))?;
        let contents = if set == SetId::TOPOLOGY {
            "the topology"
        } else {
            "its queues"
        };
        out.push_str(&format!("set {set}: {contents} up to entry {last}\n"));
        if raft::accept_deleted_messages(&options, last)
            .map_err(|error| format!("{out}set {set}: {error}"))?
        {
            out.push_str(&format!(
                "set {set}: its oldest messages are lost, because this node had deleted them to make room for a newer copy. \
                 Restore a backup, or purge its queues\n"
            ));
        }
    }
    out.push_str(
        "Start the node. `leveret cluster status` lists the lost nodes; remove each with `leveret cluster forget NAME`.\n\
         Give up each broker set that has no replica here with `leveret cluster recover SET`.\n",
    );
    Ok(out)
}

/// Fails if another member of the cluster responds.
fn check_others_are_down(
    config: &Config,
    topology: &GroupOptions,
    cluster: u64,
) -> Result<(), String> {
    let mut others =
        raft::recorded_members(topology).map_err(|error| format!("the topology: {error}"))?;
    others.remove(&topology.node);
    let running = super::operator::with_links(config, async |links| {
        let mut requests = tokio::task::JoinSet::new();
        for address in others.into_values() {
            let links = links.clone();
            requests.spawn(async move { (fetch_formation(&links, &address).await, address) });
        }
        let mut responses = requests.join_all().await.into_iter();
        responses.find_map(|(formation, address)| {
            (formation.ok()?.cluster == cluster).then_some(address)
        })
    })?;
    running.map_or(Ok(()), |address| {
        Err(format!(
            "Nothing was changed, because the member at {address} is running. Start this node, and run `leveret doctor`, \
             which names the sets that need `leveret cluster recover`."
        ))
    })
}

fn discard_damage(dir: &Path, node: NodeId, disk: &Arc<dyn Disk>) -> Result<String, String> {
    let (mut out, mut pages) = (String::new(), PageRescue::default());
    for set in sets(&dir.join("sets"))? {
        let set_dir = dir.join("sets").join(set.0.to_string());
        let options = GroupOptions::new(set, node, set_dir, Arc::clone(disk));
        let mut report = |discarded: Result<Vec<String>, RaftError>| -> Result<(), String> {
            for contents in discarded.map_err(|error| format!("{out}set {set}: {error}"))? {
                out.push_str(&format!("set {set}: given up: {contents}\n"));
            }
            Ok(())
        };
        report(raft::accept_damage(&options))?;
        report(pages.run(&options))?;
    }
    match out.is_empty() {
        true => Ok("Nothing is damaged.\n".to_owned()),
        false => Ok(out),
    }
}

/// Returns the broker sets that have a replica in `dir`, starting with the topology.
fn sets(dir: &Path) -> Result<Vec<SetId>, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
    let mut sets = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        sets.extend(name.to_str().and_then(|name| name.parse().ok()).map(SetId));
    }
    sets.sort_unstable();
    Ok(sets)
}
