//! The revocations of the lists that later downloads have replaced.
//!
//! A download uses plain HTTP, so it may return an old, partial or forged list. A revocation therefore ends only when a verified list
//! clears the certificate, and is at least as new as the list that revoked it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustls::pki_types::UnixTime;
use x509_parser::prelude::X509Certificate;

use super::list::{ListVersion, RevocationList, delegates};

/// A download of the largest size has fewer entries.
const REVOCATIONS_MAX: usize = 2_000_000;

/// The digest of a list's issuer, a CA and a serial number.
type RevocationDigest = [u8; 16];

fn extended(mut digest: RevocationDigest, part: &[u8]) -> RevocationDigest {
    let mut context = Context::new(&SHA256);
    context.update(&digest);
    context.update(part);
    digest.copy_from_slice(&context.finish().as_ref()[..size_of::<RevocationDigest>()]);
    digest
}

#[derive(Debug, Default)]
struct RevocationTable {
    versions: BTreeMap<RevocationDigest, ListVersion>,
    /// The newest list whose revocations did not all fit. It may have revoked any certificate.
    overflow: Option<ListVersion>,
}

impl RevocationTable {
    /// Returns whether the revocation has fitted.
    fn insert(&mut self, digest: RevocationDigest, version: ListVersion, limit: usize) -> bool {
        let fits = self.versions.len() < limit || self.versions.contains_key(&digest);
        if fits {
            let known = self.versions.entry(digest).or_insert(version);
            *known = version.max(*known);
        } else {
            self.overflow = self.overflow.max(Some(version));
        }
        fits
    }

    /// Returns the newest list that may have this revocation.
    fn revoked_by(&self, digest: RevocationDigest) -> Option<ListVersion> {
        self.versions.get(&digest).copied().max(self.overflow)
    }
}

#[derive(Debug)]
pub(super) struct ReplacedRevocations {
    table: Mutex<RevocationTable>,
    limit: usize,
}

impl Default for ReplacedRevocations {
    fn default() -> Self {
        Self::with_limit(REVOCATIONS_MAX)
    }
}

impl ReplacedRevocations {
    pub fn with_limit(limit: usize) -> Self {
        Self {
            table: Mutex::default(),
            limit,
        }
    }

    pub fn is_empty(&self) -> bool {
        let table = self.table.lock();
        table.versions.is_empty() && table.overflow.is_none()
    }

    /// Returns whether all revocations of the list have fitted.
    pub fn add(&self, list: &RevocationList) -> bool {
        // A forged date must not outrank the lists that the CA has yet to issue.
        let version = list
            .version()
            .min((UnixTime::now().as_secs().cast_signed(), u64::MAX));
        let of_list = extended(RevocationDigest::default(), list.issuer().as_bytes());
        list.serials().iter().all(|(issuer, serials)| {
            let of_issuer = extended(of_list, issuer.as_bytes());
            let mut digests = serials.iter().map(|serial| extended(of_issuer, serial));
            digests.all(|digest| self.table.lock().insert(digest, version, self.limit))
        })
    }

    /// Returns whether a certificate may still be revoked. `cleared_by` is the newest list in which its own CA clears it.
    pub fn revokes(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &str,
        cleared_by: Option<ListVersion>,
    ) -> bool {
        let serial = certificate.serial.to_bytes_be();
        let digest = |list_issuer: &str| {
            [list_issuer.as_bytes(), issuer.as_bytes(), &serial]
                .into_iter()
                .fold(RevocationDigest::default(), extended)
        };
        let (own, mut table) = (digest(issuer), self.table.lock());
        if table.revoked_by(own) > cleared_by {
            return true;
        }
        table.versions.remove(&own);
        delegates(certificate).any(|name| table.revoked_by(digest(&name)).is_some())
    }
}
