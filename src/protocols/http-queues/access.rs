//! Authentication by access key, and the account IDs and URLs that clients see.
//!
//! An account ID is a virtual host's twelve-digit number. A virtual host without one has account ID 0.

use std::sync::LazyLock;

use ring::hmac::{HMAC_SHA256, Key};

use super::QueueApi;
use super::settings::{REGION, text_setting};
use super::signer_cache::KeyHolder;
use super::sigv4::{RequestSignature, SignatureError};
use super::wire::QueueRequest;
use leveret_base::{Clock, WallClock};
use leveret_core::{DecryptedAccessKey, Principal};
use leveret_topology::{format_account, parse_account};

static NO_KEY: LazyLock<Key> = LazyLock::new(|| Key::new(HMAC_SHA256, &[]));

/// Returns the sender of the requests that the node itself makes.
pub(super) fn holder_without_key(user: Principal, vhost: &str, region: &str) -> KeyHolder {
    KeyHolder {
        user,
        vhost: vhost.to_owned(),
        region: region.into(),
        key: NO_KEY.clone(),
    }
}

impl QueueApi {
    /// Verifies a request's AWS Signature Version 4, and returns its user and virtual host.
    ///
    /// # Errors
    /// [`SignatureError`] describes why the request was not authenticated.
    pub(super) fn signer(&self, request: &QueueRequest) -> Result<KeyHolder, SignatureError> {
        if let Some(holder) = &request.authenticated {
            return Ok((**holder).clone());
        }
        let signed = RequestSignature::from_request(request);
        if let Err(SignatureError::Missing) = signed {
            // An unsigned request does not count as an authentication attempt.
            return Err(SignatureError::Missing);
        }
        let signer = signed.and_then(|signed| self.verified(request, &signed));
        let signer = signer.and_then(|holder| {
            match self
                .node
                .refuses_remote_key(holder.user.name(), request.peer)
            {
                true => Err(SignatureError::LoopbackOnly),
                false => Ok(holder),
            }
        });
        self.node.record_signed_login(&request.peer, signer.is_ok());
        signer
    }

    fn verified(
        &self,
        request: &QueueRequest,
        signed: &RequestSignature<'_>,
    ) -> Result<KeyHolder, SignatureError> {
        let (version, now) = (self.node.topology().version(), WallClock.now());
        let public_url = self.options.public_url.as_deref();
        // A refusal takes the same work whether the key is cached, uncached or unknown.
        let cached = self.signers.get(signed.credential, version);
        let cached_result = signed.check(
            request,
            public_url,
            cached.as_ref().map_or(&NO_KEY, |holder| &holder.key),
            now,
        );
        if let (Some(holder), Ok(())) = (cached, cached_result) {
            return Ok(holder);
        }
        let open = self.node.access_key(signed.key);
        let key = signed.signing_key(open.as_ref().map_or("", |open| &open.secret));
        let verified = signed.check(request, public_url, &key, now);
        let DecryptedAccessKey { user, vhost, .. } = open.ok_or(SignatureError::UnknownKey)?;
        verified?;
        let user = self.node.access_key_user(&user);
        let region = signed.region().unwrap_or(&self.options.region).into();
        let holder = KeyHolder {
            user,
            vhost,
            region,
            key,
        };
        self.signers
            .insert(signed.credential, version, holder.clone());
        Ok(holder)
    }

    /// Returns a virtual host's account ID.
    pub(super) fn account(&self, vhost: &str) -> String {
        let topology = self.node.topology();
        let account = topology.read(|topology| topology.vhost_table().settings(vhost)?.account);
        format_account(account.unwrap_or_default())
    }

    /// Returns a queue's ARN, with the region in which it was created.
    pub(super) fn queue_arn(&self, vhost: &str, name: &str) -> String {
        let topology = self.node.topology();
        let region = topology.read(|topology| text_setting(topology.queue(vhost, name)?, REGION));
        let region = region.as_ref().unwrap_or(&self.options.region);
        format!("arn:aws:sqs:{region}:{}:{name}", self.account(vhost))
    }

    /// Returns the virtual host that has this account ID, or `default` if none has.
    pub(super) fn vhost_of_account(&self, account: &str, default: &str) -> String {
        let Some(account) = parse_account(account) else {
            return default.to_owned();
        };
        self.node.topology().read(|topology| {
            let vhost = topology.vhost_table().of_account(account);
            vhost.unwrap_or(default).to_owned()
        })
    }

    /// Returns the base of the URLs in responses: the configured public URL, or else the address that the client used.
    pub(super) fn base_url(&self, request: &QueueRequest) -> String {
        match &self.options.public_url {
            Some(url) => url.clone(),
            None => [request.scheme, "://", &request.host].concat(),
        }
    }
}

impl SignatureError {
    /// Returns the AWS error code.
    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::Missing => "MissingAuthenticationToken",
            Self::Malformed(_) => "IncompleteSignature",
            Self::UnknownKey => "InvalidClientTokenId",
            Self::Mismatch | Self::Expired => "SignatureDoesNotMatch",
            Self::LoopbackOnly => "AccessDenied",
        }
    }

    /// Returns the error message.
    pub(super) fn message(&self) -> String {
        match self {
            Self::Missing => "The request is not signed: an access key is needed.".to_owned(),
            Self::Malformed(detail) => format!("The signature cannot be read: {detail}."),
            Self::UnknownKey => "The security token included in the request is invalid.".to_owned(),
            Self::Mismatch => {
                "The request signature we calculated does not match the signature you provided. Check your secret access key."
                    .to_owned()
            }
            Self::LoopbackOnly => "The user of this access key can only log in via localhost.".to_owned(),
            Self::Expired => "Signature expired: the request was signed too long ago. Check the client's clock.".to_owned(),
        }
    }
}

impl QueueRequest {
    /// Whether the request has no signature at all.
    pub(super) fn is_unsigned(&self) -> bool {
        matches!(
            RequestSignature::from_request(self),
            Err(SignatureError::Missing)
        )
    }
}
