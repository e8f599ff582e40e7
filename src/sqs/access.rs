//! Who asks, and what things are called to them: keys, accounts, addresses.
//!
//! An account is a vhost's number of twelve digits; a vhost without one is account 0.

use std::sync::LazyLock;

use ring::hmac::{HMAC_SHA256, Key};

use super::Queues;
use super::signers::KeyHolder;
use super::sigv4::{Signed, Unsigned};
use super::wire::QueueRequest;
use leveret_base::{Clock, WallClock};
use leveret_cluster::OpenKey;
use leveret_topology::{account_of, account_text};

static NO_KEY: LazyLock<Key> = LazyLock::new(|| Key::new(HMAC_SHA256, &[]));

impl Queues {
    /// The user and vhost behind a request that is signed by AWS Signature Version 4.
    ///
    /// # Errors
    /// [`Unsigned`].
    pub(super) fn signer(&self, asked: &QueueRequest) -> Result<KeyHolder, Unsigned> {
        let signed = Signed::read(asked);
        if let Err(Unsigned::Missing) = signed {
            // Nobody has tried to log in.
            return Err(Unsigned::Missing);
        }
        let signer = signed.and_then(|signed| self.checked(asked, &signed));
        self.count_login(asked, signer.is_ok());
        signer
    }

    fn checked(&self, asked: &QueueRequest, signed: &Signed<'_>) -> Result<KeyHolder, Unsigned> {
        let (version, now) = (self.node.cluster.topology.version(), WallClock.now());
        // A refusal takes the same work, whether its key was used lately, only exists, or does not.
        let known = self.signers.get(signed.credential, version);
        let quick = signed.check(
            asked,
            known.as_ref().map_or(&NO_KEY, |holder| &holder.key),
            now,
        );
        if let (Some(holder), Ok(())) = (known, quick) {
            return Ok(holder);
        }
        let open = self.key(signed.key);
        let key = signed.signing_key(open.as_ref().map_or("", |open| &open.secret));
        let checked = signed.check(asked, &key, now);
        let OpenKey { user, vhost, .. } = open.ok_or(Unsigned::UnknownKey)?;
        checked?;
        let holder = KeyHolder { user, vhost, key };
        self.signers
            .keep(signed.credential, version, holder.clone());
        Ok(holder)
    }

    /// A key that is known.
    pub(super) fn key(&self, id: &str) -> Option<OpenKey> {
        self.node.cluster.access_key(id)
    }

    /// Counts a request whose signature was checked, and says so if it was refused.
    pub(super) fn count_login(&self, asked: &QueueRequest, good: bool) {
        let stats = &self.node.stats;
        stats.http_auth_attempts.inc();
        if good {
            stats.http_auth_attempts_succeeded.inc();
        } else {
            stats.http_auth_attempts_failed.inc();
            tracing::warn!(peer = %asked.peer, "refused an SQS, SNS or CMQ request: unknown access key or invalid signature");
        }
    }

    /// A vhost's account.
    pub(super) fn account(&self, vhost: &str) -> String {
        let topology = &self.node.cluster.topology;
        let account = topology.read(|topology| topology.vhost_settings(vhost)?.account);
        account_text(account.unwrap_or_default())
    }

    /// The vhost of an account, if it is one.
    pub(super) fn vhost_of(&self, account: &str) -> Option<String> {
        let account = account_of(account)?;
        let topology = &self.node.cluster.topology;
        topology.read(|topology| topology.vhost_of_account(account).map(str::to_owned))
    }

    /// What URLs that are answered begin with: the address that the client used, or the configured one.
    pub(super) fn base(&self, asked: &QueueRequest) -> String {
        match &self.options.public_url {
            Some(url) => url.clone(),
            None => [asked.scheme, "://", &asked.host].concat(),
        }
    }
}

impl Unsigned {
    /// The error code of AWS's services.
    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::Missing => "MissingAuthenticationToken",
            Self::Malformed(_) => "IncompleteSignature",
            Self::UnknownKey => "InvalidClientTokenId",
            Self::Mismatch | Self::Expired => "SignatureDoesNotMatch",
        }
    }

    /// What it says beside it.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Missing => "The request is not signed: an access key is needed.".to_owned(),
            Self::Malformed(what) => format!("The signature cannot be read: {what}."),
            Self::UnknownKey => "The security token included in the request is invalid.".to_owned(),
            Self::Mismatch => {
                "The request signature we calculated does not match the signature you provided. Check your secret access key."
                    .to_owned()
            }
            Self::Expired => "Signature expired: the request was signed too long ago. Check the client's clock.".to_owned(),
        }
    }
}

impl QueueRequest {
    /// Whether it does not even try to say who asks.
    pub(super) fn is_unsigned(&self) -> bool {
        matches!(Signed::read(self), Err(Unsigned::Missing))
    }
}
