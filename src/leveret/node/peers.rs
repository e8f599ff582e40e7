//! The node's inter-node listener and credentials.

use tokio::net::TcpListener;

use super::NodeError;
use super::identity::StoredIdentity;
use crate::config::Config;
use leveret_control::peer::PeerSecurity;
use leveret_net::socket::{self, SocketOptions};
use leveret_net::tls::{InterNodeTls, TlsError};

/// Returns the credentials with which the node and its commands reach other nodes.
///
/// # Errors
/// [`NodeError::PeerTls`], [`NodeError::Tls`].
pub fn peer_security(config: &Config) -> Result<PeerSecurity, NodeError> {
    let cluster = config.cluster_with_default_listener();
    let from_secret = || InterNodeTls::from_secret(&cluster.secret, &cluster.accepted_secret);
    let tls = match cluster.tls.clone() {
        [Some(authorities), Some(certificate), Some(key)] => {
            match cluster.has_optional_certificates {
                true => from_secret(),
                false => Ok(InterNodeTls::default()),
            }
            .and_then(|tls| tls.with_certificates([authorities, certificate, key]))
        }
        _ => from_secret(),
    };
    let tls = tls.map_err(|error| match error {
        TlsError::Read { path, error } => NodeError::PeerTls { path, error },
        error => NodeError::Tls {
            what: "leveret.cluster.tls",
            error,
        },
    })?;
    Ok(PeerSecurity::new(&cluster.secret, tls)
        .with_accepted_secret(&cluster.accepted_secret)
        .with_previous_secret(&cluster.former_secret))
}

/// Binds the inter-node listener, if the node has one, and completes `config` with it.
///
/// A node that is alone and has no configured listener must start wherever it would without a cookie. It therefore does without a port that
/// is in use, and its access keys do not depend on the cookie file. If it takes only local clients, it opens no port for other hosts.
pub(super) fn open(
    config: &mut Config,
    identity: &StoredIdentity,
) -> Result<(Option<TcpListener>, PeerSecurity), NodeError> {
    let membership = identity.membership.as_ref();
    let is_alone = config.cluster.listener.is_none()
        && config.cluster.join.is_none()
        && !membership.is_some_and(|membership| {
            leveret_control::has_noted_peers(&config.data_dir, &membership.formation)
        });
    let mut security = peer_security(config)?;
    security.note_level(identity.level);
    if membership.is_some() {
        security.allow_plaintext();
    }
    if is_alone {
        security = security.encrypting_with(&config.cluster.secret);
        if config
            .listeners
            .iter()
            .chain(&config.tls_listeners)
            .all(|address| address.ip().is_loopback())
        {
            return Ok((None, security));
        }
    }
    let cluster = config.cluster_with_default_listener();
    let bind = |address| {
        let bound = socket::bind(address, &SocketOptions::default());
        bound.map_err(|error| NodeError::Listen { address, error })
    };
    match cluster.listener.map(bind).transpose() {
        Err(error) if is_alone => {
            tracing::info!(%error, "no other node can join this one; set leveret.cluster.listener to a free port to allow that");
            Ok((None, security))
        }
        socket => {
            config.cluster = cluster;
            Ok((socket?, security))
        }
    }
}
