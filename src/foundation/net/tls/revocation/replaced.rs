//! The revocations of downloaded lists that were replaced without ever being verified.
//!
//! A download uses plain HTTP. Without a signature, the node cannot tell a later list from a forged one, so a download only adds
//! revocations.

use std::collections::BTreeSet;

use ring::digest::{Context, SHA256};
use x509_parser::prelude::X509Certificate;

use super::list::{RevocationList, delegates};

/// A download of the largest size has fewer entries. Beyond this number the earliest stay, so that forged ones cannot displace them.
const REVOCATIONS_MAX: usize = 2_000_000;

/// The digest of a list's issuer, a CA and a serial number.
type RevocationDigest = [u8; 16];

fn digest(list_issuer: &str, issuer: &str, serial: &[u8]) -> RevocationDigest {
    let mut context = Context::new(&SHA256);
    for part in [list_issuer.as_bytes(), issuer.as_bytes(), serial] {
        context.update(&part.len().to_le_bytes());
        context.update(part);
    }
    let digest = context.finish();
    std::array::from_fn(|at| digest.as_ref()[at])
}

#[derive(Debug, Default)]
pub(super) struct ReplacedRevocations(parking_lot::Mutex<BTreeSet<RevocationDigest>>);

impl ReplacedRevocations {
    pub fn add(&self, list: &RevocationList) {
        for (issuer, serial) in list.entries() {
            let digest = digest(list.issuer(), issuer, serial);
            let mut all = self.0.lock();
            if all.len() >= REVOCATIONS_MAX {
                return tracing::warn!(
                    "too many unverified revocations; a later download can undo the newest ones"
                );
            }
            all.insert(digest);
        }
    }

    /// Forgets a revocation in the name of the certificate's own CA, after a verified list of that CA has cleared it.
    pub fn clear(&self, certificate: &X509Certificate<'_>, issuer: &str) {
        self.0
            .lock()
            .remove(&digest(issuer, issuer, &certificate.serial.to_bytes_be()));
    }

    pub fn contains(&self, certificate: &X509Certificate<'_>, issuer: &str) -> bool {
        let serial = certificate.serial.to_bytes_be();
        delegates(certificate)
            .chain([issuer.to_owned()])
            .any(|list_issuer| {
                self.0
                    .lock()
                    .contains(&digest(&list_issuer, issuer, &serial))
            })
    }
}
