//! Keeps a copy of a data directory from starting while its original runs.
//!
//! Two processes with one identity could vote twice in a term, and so give a Raft group two leaders. The check runs once, before any
//! replica starts. It cannot find a process that is unreachable or is still starting.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::run::membership::formation::Membership;
use crate::run::sets::StartError;
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the members that this node knew when it joined, and then the address that they now have for it.
/// This node must not handle control requests yet, because it would find itself.
///
/// # Errors
/// Another process runs with this data directory's token.
pub async fn check_not_running(
    links: &PeerLinks,
    membership: &Membership,
    own_token: u64,
) -> Result<(), StartError> {
    let (mut nodes, mut asked) = (membership.formation.nodes.clone(), BTreeSet::new());
    while !nodes.is_empty() {
        nodes.retain(|node| !node.address.is_empty() && asked.insert(node.address.clone()));
        let responses = join_all(
            nodes
                .iter()
                .map(|node| links.ask(&node.address, PeerRequest::Hello, RESPONSE_TIMEOUT)),
        )
        .await;
        for (node, response) in std::mem::take(&mut nodes).into_iter().zip(responses) {
            let Ok(PeerResponse::Hello {
                token,
                formed: Some(formation),
                ..
            }) = response
            else {
                continue;
            };
            if token == own_token {
                return Err(StartError::AlreadyRunning(node.address));
            }
            nodes.extend(
                formation
                    .nodes
                    .into_iter()
                    .filter(|node| node.id == membership.node),
            );
        }
    }
    Ok(())
}
