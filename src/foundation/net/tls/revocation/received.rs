//! Every revocation that the node has downloaded. It stays here when its list is replaced or leaves the cache.
//!
//! A download uses plain HTTP, so it may return an old, partial or forged list. A revocation therefore applies unless a current,
//! verified list clears the certificate, and is at least as new as the list that revoked it, by both its time and its number.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use x509_parser::prelude::X509Certificate;

use super::list::{ListIssuer, ListVersion, RevocationList, delegates};

/// The size of a table. A download of the largest size has fewer entries.
const REVOCATIONS_MAX: usize = 2_000_000;

/// Each URL uses one of these, so that its overflow affects few others.
static TABLES: [Mutex<RevocationTable>; 16] =
    [const { Mutex::new(RevocationTable::new(REVOCATIONS_MAX)) }; _];

type RevocationDigest = [u8; 16];

fn extended(mut digest: RevocationDigest, part: &[u8]) -> RevocationDigest {
    let mut context = Context::new(&SHA256);
    context.update(&digest);
    context.update(part);
    digest.copy_from_slice(&context.finish().as_ref()[..size_of::<RevocationDigest>()]);
    digest
}

/// Returns the later time with the higher number.
fn newest(one: ListVersion, other: Option<ListVersion>) -> ListVersion {
    other.map_or(one, |other| (one.0.max(other.0), one.1.max(other.1)))
}

struct RevocationTable {
    versions: BTreeMap<RevocationDigest, ListVersion>,
    limit: usize,
    /// The newest list whose revocations did not all fit. It may have revoked any certificate of its scope.
    /// The index is the first byte of the scope, so that few other CAs are affected.
    overflows: [Option<ListVersion>; 256],
}

impl RevocationTable {
    const fn new(limit: usize) -> Self {
        Self {
            versions: BTreeMap::new(),
            limit,
            overflows: [None; _],
        }
    }

    fn overflow(&self, scope: RevocationDigest) -> Option<ListVersion> {
        self.overflows[usize::from(scope[0])]
    }

    /// Returns whether the revocation has fitted.
    fn insert(
        &mut self,
        scope: RevocationDigest,
        digest: RevocationDigest,
        version: ListVersion,
    ) -> bool {
        let fits = self.versions.len() < self.limit || self.versions.contains_key(&digest);
        if fits {
            let known = self.versions.entry(digest).or_insert(version);
            *known = newest(version, Some(*known));
        } else {
            self.overflows[usize::from(scope[0])] = Some(newest(version, self.overflow(scope)));
        }
        fits
    }

    /// Returns the newest list that may have this revocation.
    fn revoked_by(&self, scope: RevocationDigest, digest: RevocationDigest) -> Option<ListVersion> {
        let overflow = self.overflow(scope);
        self.versions
            .get(&digest)
            .map(|known| newest(*known, overflow))
            .or(overflow)
    }
}

/// Identifies the revocations that came from one URL. They apply whether or not the node knows the key of their CA.
#[derive(Clone, Copy)]
pub(super) struct ReceivedRevocations(RevocationDigest);

impl ReceivedRevocations {
    pub fn of(url: &str) -> Self {
        Self(extended(RevocationDigest::default(), url.as_bytes()))
    }

    /// Returns a function from the name of a CA to its scope. That name differs from `list_issuer` only in an indirect list.
    /// Such a list can name very many CAs, so its issuer is hashed once.
    fn scopes(self, list_issuer: &str) -> impl Fn(&str) -> RevocationDigest {
        let of_list = extended(self.0, list_issuer.as_bytes());
        move |name| extended(of_list, name.as_bytes())
    }

    fn table(self) -> &'static Mutex<RevocationTable> {
        &TABLES[usize::from(self.0[0]) % TABLES.len()]
    }

    /// Records all revocations of a list. The date and number of an unverified list count too, because it may be genuine.
    pub fn record(url: &str, list: &RevocationList) {
        let revocations = Self::of(url);
        let scope_of = revocations.scopes(list.issuer());
        for (name, serials) in &list.serials {
            let scope = scope_of(name);
            for digest in serials.iter().map(|serial| extended(scope, serial)) {
                let mut table = revocations.table().lock();
                let has_warned = table.overflow(scope).is_some();
                if table.insert(scope, digest, list.version()) {
                    continue;
                }
                if !has_warned {
                    tracing::warn!(
                        source = url,
                        "too many revocations to remember; until a restart, the node may refuse certificates that no newer list clears"
                    );
                }
                break;
            }
        }
    }

    /// Returns whether a certificate may still be revoked. `cleared_by` are the lists in which its own CA clears it.
    pub fn revokes(
        self,
        certificate: &X509Certificate<'_>,
        issuer: &ListIssuer,
        cleared_by: &[ListVersion],
    ) -> bool {
        let serial = certificate.serial.to_bytes_be();
        let revoked_by = |list_issuer: &str| {
            let scope = self.scopes(list_issuer)(&issuer.name);
            self.table()
                .lock()
                .revoked_by(scope, extended(scope, &serial))
        };
        let is_cleared = |(time, number): ListVersion| {
            cleared_by
                .iter()
                .any(|list| list.0 >= time && list.1 >= number)
        };
        // A cleared revocation stays in the table, because it may belong to another CA of the same name.
        revoked_by(&issuer.name).is_some_and(|version| !is_cleared(version))
            || delegates(certificate).any(|name| revoked_by(&name).is_some())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_revocation_that_does_not_fit_is_not_forgotten() {
        let (mut table, [first, second]) = (RevocationTable::new(1), [[1; 16], [2; 16]]);
        let [scope, other_scope] = [[3; 16], [4; 16]];
        assert!(table.insert(scope, first, (1, 0)) && table.insert(scope, first, (4, 0)));
        assert_eq!(table.revoked_by(scope, second), None);
        assert!(!table.insert(scope, second, (3, 0)) && !table.insert(scope, second, (2, 0)));
        assert_eq!(
            [first, second].map(|digest| table.revoked_by(scope, digest)),
            [Some((4, 0)), Some((3, 0))]
        );
        assert_eq!(table.revoked_by(other_scope, second), None);
    }
}
