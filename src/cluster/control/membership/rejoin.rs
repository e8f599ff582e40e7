//! Leaving a cluster on an operator's command, permanently or to join another one.
//!
//! `rabbitmqctl join_cluster` and `reset` on a stopped node, and `leveret cluster join` on a running one, look the same to the other nodes.
//! A join request is the file `join` in the data directory, with a member's address and the directory's current token. The next start finds
//! it, removes the old cluster's data, takes a new token and retries the join until it succeeds. The file is deleted once the node is a
//! member.
//!
//! Invariants:
//! - Data is removed only from the directory whose token is in the file. After a crash at any point, the steps are repeated.
//! - A node that has messages or other members does not leave for another cluster, because its clients would lose that data.
//! - The other nodes remove a node from the cluster before its data is deleted, unless the operator forces the reset.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use crate::membership::MemberRegistry;
use crate::sets::lifecycle::{LeaveReason, PendingJoin};
use crate::sets::records::MembershipStatus;
use crate::sets::report::topology_replica;
use crate::sets::services::OwnMembership;
use leveret_log::directory;
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{ControlError, PeerRequest, PeerResponse};
use leveret_topology::Formation;

/// The longest wait for a member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A pending request to join another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// A member of the cluster to join.
    pub member: String,
    /// The token of the data directory whose contents are to be discarded.
    pub old_token: u64,
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("join")
}

impl JoinRequest {
    /// Reads the join request in a data directory, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn find(data_dir: &Path) -> io::Result<Option<Self>> {
        let text = match std::fs::read_to_string(path(data_dir)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut lines = text.lines();
        let member = lines.next().map(str::to_owned);
        let old_token = lines
            .next()
            .and_then(|hex| u64::from_str_radix(hex, 16).ok());
        match (member, old_token) {
            (Some(member), Some(old_token)) => Ok(Some(Self { member, old_token })),
            _ => Err(io::Error::other(
                "the file `join` in the data directory is corrupt; delete it and repeat the join command",
            )),
        }
    }

    /// Saves the request of a node that has stopped serving, unless it may not leave its cluster.
    pub(crate) fn save(
        status: &MembershipStatus,
        data_dir: &Path,
        member: String,
    ) -> Result<Self, MembershipError> {
        check_may_leave(status)?;
        let request = Self {
            member,
            old_token: status.token,
        };
        request.write(data_dir).map_err(MembershipError::Save)?;
        Ok(request)
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let (path, temporary) = (path(data_dir), data_dir.join("join.new"));
        std::fs::write(
            &temporary,
            format!("{}\n{:016x}\n", self.member, self.old_token),
        )?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        std::fs::File::open(data_dir)?.sync_all()
    }

    /// Removes the old cluster's data from the directory. Idempotent.
    ///
    /// # Errors
    /// Returns file system errors.
    pub fn remove_old_data(&self, data_dir: &Path) -> io::Result<()> {
        directory::remove(&data_dir.join("sets"))
    }

    /// Deletes the join request once the node is a member.
    ///
    /// # Errors
    /// Returns file system errors.
    pub fn complete(data_dir: &Path) -> io::Result<()> {
        directory::ignore_missing(std::fs::remove_file(path(data_dir)))?;
        directory::sync_parent(&path(data_dir))
    }
}

/// The reason why a node cannot join another cluster, or has not left its own.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The node has other members.
    #[error(
        "the node is already in a cluster with other nodes; remove it from that cluster first with \
         `leveret ctl stop_app` and `leveret ctl reset`"
    )]
    AlreadyClustered,
    /// The node has this many messages.
    #[error(
        "the node has {0} messages, which would be lost: consume or move them first, or delete their queues"
    )]
    HasMessages(u64),
    /// The member to join did not describe its cluster, for this reason.
    #[error("{0}")]
    NoCluster(String),
    /// The member at this address belongs to the node's own cluster.
    #[error("{0} is this node's own cluster")]
    OwnCluster(String),
    /// The join request cannot be written.
    #[error("cannot save the join request in the data directory: {0}")]
    Save(io::Error),
    /// The topology needs the node for its quorum.
    #[error(
        "the other nodes have no quorum without this one, so they cannot remove it. Run `leveret ctl start_app`, and then start the nodes \
         that are down, or remove this one with `leveret cluster forget NAME`"
    )]
    NeededForQuorum,
    /// No other member responds.
    #[error(
        "none of the other nodes responds, so they cannot remove this one. Start them, or run `leveret ctl force_reset`"
    )]
    NoPeer,
    /// The other members still list the node, for this reason.
    #[error("the other nodes have not removed this node from the cluster yet: {0}")]
    NotRemoved(String),
}

/// Fetches the ID and members of the cluster that the node at `address` belongs to.
///
/// # Errors
/// Returns the reason if the node does not respond, or is no member of a cluster.
pub async fn fetch_formation(links: &PeerLinks, address: &str) -> Result<Formation, String> {
    match links
        .ask(address, PeerRequest::Hello, RESPONSE_TIMEOUT)
        .await
    {
        Ok(PeerResponse::Hello { formed, .. }) => {
            formed.ok_or_else(|| format!("{address} is not a member of a cluster yet"))
        }
        Ok(_) => Err(format!("{address} sent an unexpected response")),
        Err(error) => Err(format!("{address}: {error}")),
    }
}

fn has_member(formation: &Formation, token: u64) -> bool {
    formation.nodes.iter().any(|node| node.token == token)
}

fn check_may_leave(status: &MembershipStatus) -> Result<(), MembershipError> {
    match status.messages {
        _ if !status.others.is_empty() => Err(MembershipError::AlreadyClustered),
        0 => Ok(()),
        messages => Err(MembershipError::HasMessages(messages)),
    }
}

/// Checks that a node may join the cluster of `member`. `links` must have no cluster identity.
///
/// # Errors
/// Returns the reason that the node may not leave, or cannot join.
async fn check_join(
    links: &PeerLinks,
    status: &MembershipStatus,
    member: &str,
) -> Result<(), MembershipError> {
    let theirs = fetch_formation(links, member).await;
    if status.token != 0
        && theirs
            .as_ref()
            .is_ok_and(|theirs| has_member(theirs, status.token))
    {
        return Err(MembershipError::OwnCluster(member.to_owned()));
    }
    check_may_leave(status)?;
    theirs.map(drop).map_err(MembershipError::NoCluster)
}

/// Saves a stopped node's request to join the cluster of `member` at its next start.
///
/// # Errors
/// Returns the reason that the node may not leave, or cannot join.
pub async fn request_join(
    links: &PeerLinks,
    status: &MembershipStatus,
    data_dir: &Path,
    member: String,
) -> Result<JoinRequest, MembershipError> {
    check_join(links, status, &member).await?;
    JoinRequest::save(status, data_dir, member)
}

/// Returns whether those of these members that respond lack a quorum of the topology's voters.
async fn lack_quorum(links: &PeerLinks, addresses: &[String]) -> bool {
    let reports = addresses
        .iter()
        .map(|address| links.ask(address, PeerRequest::Report, RESPONSE_TIMEOUT));
    let reports = futures_util::future::join_all(reports).await.into_iter();
    let replicas =
        Vec::from_iter(reports.filter_map(|report| topology_replica(report.ok()?.into_status()?)));
    let newest = replicas.iter().max_by_key(|replica| replica.applied);
    newest.is_some_and(|newest| {
        let responding = replicas
            .iter()
            .filter(|replica| newest.voters.contains(&replica.node));
        2 * responding.count() <= newest.voters.len()
    })
}

/// Asks the other members to remove a node that is not running, and waits until a majority of them no longer lists it. `links` must have no
/// cluster identity.
///
/// # Errors
/// Returns the reason if that cannot happen, or does not within `limit`.
pub async fn leave(
    links: &PeerLinks,
    status: &MembershipStatus,
    limit: Duration,
) -> Result<(), MembershipError> {
    if super::lone::find_member(links, &status.others)
        .await
        .is_none()
    {
        return Err(MembershipError::NoPeer);
    }
    if lack_quorum(links, &status.others).await {
        return Err(MembershipError::NeededForQuorum);
    }
    let end = Instant::now() + limit;
    let mut accepted = false;
    loop {
        let request = status
            .others
            .iter()
            .map(|other| fetch_formation(links, other));
        let responses = futures_util::future::join_all(request).await;
        let (mut without, mut with) = (0, None);
        let mut reason = "the removal is still in progress".to_owned();
        for (address, response) in status.others.iter().zip(responses) {
            match response {
                Ok(theirs) if theirs.cluster != status.cluster => {}
                Ok(theirs) if has_member(&theirs, status.token) => with = Some(address),
                Ok(_) => without += 1,
                Err(error) => reason = error,
            }
        }
        // Require only a majority, because one member may be far behind.
        if without * 2 > status.others.len() {
            return Ok(());
        }
        if let Some(address) = with.filter(|_| !accepted) {
            let node = status.name.clone();
            match links
                .ask(address, PeerRequest::Forget { node }, RESPONSE_TIMEOUT)
                .await
            {
                Ok(PeerResponse::Refused(refused)) => reason = refused,
                Ok(_) | Err(ControlError::UnknownResponse) => accepted = true,
                Err(error) => reason = format!("{address}: {error}"),
            }
        }
        if Instant::now() >= end {
            return Err(MembershipError::NotRemoved(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl OwnMembership<'_> {
    /// Makes the running node restart and join the cluster of `member`.
    ///
    /// # Errors
    /// Returns the reason that the node may not leave, or cannot join.
    pub async fn restart_to_join(self, member: String) -> Result<(), MembershipError> {
        let links = self.cluster.options().links.without_identity();
        check_join(&links, &self.membership_status(), &member).await?;
        tracing::info!(member, "this node is restarting to join another cluster");
        *self.cluster.lifecycle().pending_join.lock() = Some(PendingJoin {
            member,
            is_requested: true,
        });
        self.cluster.lifecycle().leave(LeaveReason::JoiningOther);
        Ok(())
    }
}

impl MemberRegistry {
    /// Handles [`PeerRequest::JoinOther`].
    pub(crate) async fn join_other(&self, member: String) -> PeerResponse {
        let name = &self.cluster.options().name;
        match self
            .cluster
            .membership()
            .restart_to_join(member.clone())
            .await
        {
            Ok(()) => PeerResponse::Text(format!(
                "{name} is restarting to join the cluster of {member}"
            )),
            Err(error) => PeerResponse::Refused(error.to_string()),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn join_request_persists_until_the_join_completes() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(JoinRequest::find(dir.path()).unwrap(), None);
        let join_request = JoinRequest {
            member: "a:25672".to_owned(),
            old_token: 0xabc,
        };
        join_request.write(dir.path()).unwrap();
        assert_eq!(
            JoinRequest::find(dir.path()).unwrap(),
            Some(join_request.clone())
        );
        std::fs::create_dir_all(dir.path().join("sets/1")).unwrap();
        join_request.remove_old_data(dir.path()).unwrap();
        join_request.remove_old_data(dir.path()).unwrap();
        assert!(!dir.path().join("sets").exists());
        JoinRequest::complete(dir.path()).unwrap();
        JoinRequest::complete(dir.path()).unwrap();
        assert_eq!(JoinRequest::find(dir.path()).unwrap(), None);
        std::fs::write(dir.path().join("join"), "a:1\n").unwrap();
        JoinRequest::find(dir.path()).unwrap_err();
    }
}
