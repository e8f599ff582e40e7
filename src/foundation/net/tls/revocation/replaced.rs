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

/// A download of the largest size has fewer entries. Beyond this number the earliest stay, so that forged ones cannot displace them.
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
pub(super) struct ReplacedRevocations(Mutex<BTreeMap<RevocationDigest, ListVersion>>);

impl ReplacedRevocations {
    pub fn add(&self, list: &RevocationList) {
        // A forged date must not outrank the lists that the CA has yet to issue.
        let version = list
            .version()
            .min((UnixTime::now().as_secs().cast_signed(), u64::MAX));
        let of_list = extended(RevocationDigest::default(), list.issuer().as_bytes());
        for (issuer, serials) in list.serials() {
            let of_issuer = extended(of_list, issuer.as_bytes());
            for digest in serials.iter().map(|serial| extended(of_issuer, serial)) {
                let mut all = self.0.lock();
                if let Some(known) = all.get_mut(&digest) {
                    *known = version.max(*known);
                } else if all.len() < REVOCATIONS_MAX {
                    all.insert(digest, version);
                }
            }
        }
    }

    /// Returns whether a certificate is still revoked. `cleared_by` is the newest list in which its own CA clears it.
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
        let (own, mut all) = (digest(issuer), self.0.lock());
        if all.get(&own).copied() <= cleared_by {
            all.remove(&own);
        }
        all.contains_key(&own)
            || delegates(certificate).any(|name| all.contains_key(&digest(&name)))
    }
}
