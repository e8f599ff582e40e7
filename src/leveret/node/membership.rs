//! Moves a data directory from one cluster to another: before a start, and on an operator's command.

use std::sync::Arc;
use std::time::Duration;

use super::identity::{DataDirectory, StoredIdentity};
use super::{NodeError, Running, io_error, peer_security};
use crate::config::Config;
use leveret_control::peer::PeerLinks;
use leveret_control::{self as cluster, JoinRequest, MembershipError, MembershipStatus};

/// Opens the node's identity, and returns whether the directory holds no client's data. It first discards the node's cluster if a request
/// to join another is pending, or if the directory is unused and the configuration names other nodes.
pub(super) fn open_identity(
    config: &mut Config,
    data_dir: &Arc<DataDirectory>,
) -> Result<(StoredIdentity, bool), NodeError> {
    let (mut identity, dir) = (StoredIdentity::open(data_dir)?, data_dir.path());
    if let Some(join_request) = JoinRequest::find(dir).map_err(|error| io_error(dir, error))? {
        if identity.token == join_request.old_token || identity.membership.is_none() {
            join_request
                .remove_old_data(dir)
                .map_err(|error| io_error(dir, error))?;
            identity.forget()?;
        }
        tracing::info!(member = join_request.member, "joining another cluster");
        config.cluster.join = Some(join_request.member);
    }
    if config.cluster.refuses_lost_data && identity.membership.is_some() && !data_dir.has_sets() {
        let text = "the node has lost its data, and prevent_startup_if_node_was_reset is set. Restore it, or empty this directory";
        return Err(io_error(dir, std::io::Error::other(text)));
    }
    let was_unused = cluster::was_unused(dir, identity.token, identity.incarnation - 1);
    if was_unused && config.cluster.names_other_nodes() {
        tracing::info!(
            "this node has run alone and holds no client's data, so it starts as a new node of its configured cluster"
        );
        data_dir.forget()?;
        identity = StoredIdentity::open(data_dir)?;
    }
    let is_unused = was_unused || identity.membership.is_none();
    Ok((identity, is_unused))
}

/// As in RabbitMQ, a playbook may repeat the command on a member.
fn join_result(
    result: Result<(), MembershipError>,
    standing: &MembershipStatus,
) -> Result<bool, String> {
    match result {
        Err(MembershipError::OwnCluster(_)) if !standing.others.is_empty() => Ok(false),
        result => result.map(|()| true).map_err(|error| error.to_string()),
    }
}

impl Running {
    /// Makes the node leave, to join the cluster of `node` (`rabbit@host` or `host:port`). Returns false if it is a member already.
    ///
    /// # Errors
    /// The node may not leave its own cluster, or the other cluster does not respond.
    pub async fn join(&self, config: &Config, node: &str) -> Result<bool, String> {
        let member = config.cluster_with_default_listener().peer_address(node)?;
        join_result(
            self.cluster.membership().restart_to_join(member).await,
            &self.standing(),
        )
    }
}

/// Makes a stopped node join the cluster of `node` at its next start, unless it is a member already.
///
/// # Errors
/// As for [`Running::join`].
pub async fn join(config: &Config, standing: &MembershipStatus, node: &str) -> Result<(), String> {
    let member = config.cluster_with_default_listener().peer_address(node)?;
    let links = unaffiliated_links(config)?;
    let requested = cluster::request_join(&links, standing, &config.data_dir, member.clone()).await;
    if join_result(requested.map(drop), standing)? {
        tracing::info!(
            member,
            "the node will join another cluster at its next start"
        );
    }
    Ok(())
}

/// Asks the other members to remove this stopped node from the cluster.
///
/// # Errors
/// The node was not removed within `limit`.
pub async fn leave(
    config: &Config,
    standing: &MembershipStatus,
    limit: Duration,
) -> Result<(), String> {
    let left = cluster::leave(&unaffiliated_links(config)?, standing, limit).await;
    left.map_err(|error| error.to_string())
}

fn unaffiliated_links(config: &Config) -> Result<PeerLinks, String> {
    let security = peer_security(config).map_err(|error| error.to_string())?;
    Ok(PeerLinks::new(Arc::default(), security))
}
