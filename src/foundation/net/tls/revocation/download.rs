//! The downloaded revocation lists, which all listeners and links share.
//!
//! A download is for one CA, so its signatures are checked once and a forged list replaces nothing. The other lists in it
//! are [deferred](super::deferred).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use leveret_runtime::Supervisor;

use super::deferred::DEFERRED;
use super::file::read_lists;
use super::list::{FileLists, ListIssuer, RevocationList, has_list};
use super::received::ReceivedRevocations;
use super::reloaded::Reloaded;
use crate::http_client::{HttpClient, connect_tcp};

const DOWNLOAD_INTERVAL: Duration = Duration::from_secs(60);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A handshake waits this long for any download but the first. This leaves it time to go on with the previous list.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(3);
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
/// The most lists of one download that concern its CA.
const LISTS_MAX: usize = 64;
const CACHED_MAX: usize = 256;

/// The most recently used entry is first.
static CACHE: Mutex<VecDeque<Arc<DownloadedLists>>> = Mutex::new(VecDeque::new());

/// One CA's lists at one URL.
pub(super) struct DownloadedLists {
    pub revocations: ReceivedRevocations,
    url: String,
    issuer: ListIssuer,
    /// The last download, followed by an earlier one if that has a newer list that is complete and verified.
    downloads: Mutex<Vec<FileLists>>,
    /// The digest of the last download that could be parsed.
    last_digest: Mutex<Option<Vec<u8>>>,
    /// The sequence number up to which this CA has verified the deferred lists.
    deferred_seen: AtomicU64,
    verification: Reloaded<()>,
    reload: Reloaded<()>,
    /// Whether a download has ended, with or without a list.
    has_tried: AtomicBool,
}

impl DownloadedLists {
    fn new(url: String, issuer: &ListIssuer) -> Self {
        Self {
            revocations: ReceivedRevocations::of(&url),
            url,
            issuer: issuer.clone(),
            downloads: Mutex::default(),
            last_digest: Mutex::default(),
            deferred_seen: 0.into(),
            verification: Reloaded::default(),
            reload: Reloaded::default(),
            has_tried: false.into(),
        }
    }

    fn cached(url: String, issuer: &ListIssuer) -> Arc<Self> {
        let mut cache = CACHE.lock();
        let place = cache
            .iter()
            .position(|one| one.url == url && one.issuer == *issuer);
        let entry = place
            .and_then(|place| cache.remove(place))
            .unwrap_or_else(|| Arc::new(Self::new(url, issuer)));
        cache.truncate(CACHED_MAX - 1);
        cache.push_front(Arc::clone(&entry));
        entry
    }

    /// Returns the lists at a URL, after a download if that is due.
    pub async fn current(url: String, issuer: &ListIssuer, timeout: Duration) -> Arc<Self> {
        let entry = Self::cached(url, issuer);
        let age_max = if entry.downloads.lock().is_empty() {
            FIRST_RETRY_DELAY
        } else {
            DOWNLOAD_INTERVAL
        };
        let target = Arc::clone(&entry);
        let download = move || {
            if let Err(error) = target.download(timeout) {
                tracing::warn!(source = %target.url, error, "failed to load a certificate revocation list");
            }
            target.has_tried.store(true, Ordering::Release);
        };
        let load = entry.reload.get(age_max, download);
        if entry.has_tried.load(Ordering::Acquire) {
            drop(tokio::time::timeout(DOWNLOAD_WAIT, load).await);
        } else {
            load.await;
        }

        // Only the handshake's own time limit ends this wait, because a deferred list may revoke the certificate.
        // A verification that is already running may not include the last list.
        let last = DEFERRED.last_sequence();
        while entry.deferred_seen.load(Ordering::Acquire) < last {
            let target = Arc::clone(&entry);
            entry
                .verification
                .get(Duration::ZERO, move || target.verify_deferred())
                .await;
        }
        entry
    }

    pub fn lists(&self) -> Vec<FileLists> {
        self.downloads.lock().clone()
    }

    /// Blocks.
    fn verify_deferred(&self) {
        let seen = self.deferred_seen.load(Ordering::Acquire);
        let seen = DEFERRED.verify(&self.url, &self.issuer, &self.lists(), seen);
        self.deferred_seen.store(seen, Ordering::Release);
    }

    /// Blocks.
    fn download(&self, timeout: Duration) -> Result<(), String> {
        let client = HttpClient::new(&Supervisor::default(), timeout, |url| async move {
            connect_tcp(&url).await
        });
        let download = client.download(&self.url, DOWNLOAD_BYTES_MAX);
        match tokio::runtime::Handle::current().block_on(download) {
            Ok((200, body)) => self.store(&body),
            Ok((status, _)) => Err(format!("HTTP status {status}")),
            Err(error) => Err(error.to_string()),
        }
    }

    fn store(&self, bytes: &[u8]) -> Result<(), String> {
        let digest = Some(digest(&SHA256, bytes).as_ref().to_vec());
        if *self.last_digest.lock() == digest {
            return Ok(());
        }
        let lists = match read_lists(bytes) {
            // Some servers pad a list in DER.
            (lists, Some(problem))
                if !lists
                    .first()
                    .is_some_and(|first| bytes.starts_with(&first.der)) =>
            {
                return Err(problem.to_owned());
            }
            (lists, _) => lists,
        };
        *self.last_digest.lock() = digest;

        let concerns_ca = |list: &RevocationList| list.serials_of(&self.issuer).is_some();
        let is_within_limit = lists.iter().filter(|list| concerns_ca(list)).count() <= LISTS_MAX;
        let (own, others): (Vec<_>, Vec<_>) = lists.into_iter().partition(|list| {
            is_within_limit && concerns_ca(list) && list.is_signed_by(&self.issuer) != Some(false)
        });
        let result = if is_within_limit {
            self.replace_lists(own)
        } else {
            Err(format!("it has more than {LISTS_MAX} lists for one CA"))
        };
        for list in others {
            DEFERRED.add(&self.url, list);
        }
        result
    }

    fn replace_lists(&self, lists: Vec<RevocationList>) -> Result<(), String> {
        let issuer = &self.issuer;
        if lists.is_empty() {
            return Err(
                "it has no list that the key of the certificate's CA has signed".to_owned(),
            );
        }

        let (previous, lists) = (self.lists(), FileLists::from(lists));
        let newest_verified = |lists: &FileLists| {
            let verified = lists
                .iter()
                .filter(|list| list.is_complete() && list.is_signed_by(issuer) == Some(true));
            verified.map(RevocationList::version).max()
        };
        let newer = previous
            .last()
            .filter(|earlier| newest_verified(earlier) > newest_verified(&lists));
        // The lists apply at once, because recording their revocations can take seconds.
        *self.downloads.lock() = Vec::from_iter([&lists].into_iter().chain(newer).cloned());

        for list in lists.iter().filter(|list| !has_list(&previous, &list.der)) {
            ReceivedRevocations::record(&self.url, list);
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
        CrlIssuingDistributionPoint, KeyIdMethod, KeyPair, PublicKeyData, RevokedCertParams,
        date_time_ymd,
    };

    use super::super::deferred::DeferredLists;
    use super::super::is_revoked;
    use super::*;
    use crate::tls::name::comparable_name;
    use crate::tls::test::{Authority, authority};

    const SERIAL: u64 = 7;

    fn list(signer: &Authority, day: u8, revokes: bool, url: Option<&str>) -> Vec<u8> {
        numbered_list(signer, day, day, revokes, url)
    }

    fn numbered_list(
        signer: &Authority,
        day: u8,
        number: u8,
        revokes: bool,
        url: Option<&str>,
    ) -> Vec<u8> {
        // The lists are dated ahead of the node's clock, which must not change their order.
        let this_update = date_time_ymd(2220, 1, day);
        let entry = RevokedCertParams {
            serial_number: SERIAL.into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(2221, 1, 1),
            crl_number: u64::from(number).into(),
            issuing_distribution_point: url.map(|url| CrlIssuingDistributionPoint {
                distribution_point: CrlDistributionPoint {
                    uris: vec![url.into()],
                },
                scope: None,
            }),
            revoked_certs: Vec::from_iter(revokes.then_some(entry)),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(signer).unwrap().der().to_vec()
    }

    fn certificate_of(ca: &Authority) -> rcgen::Certificate {
        let mut params = CertificateParams::default();
        params.serial_number = Some(SERIAL.into());
        params.signed_by(&KeyPair::generate().unwrap(), ca).unwrap()
    }

    fn entry(url: &str, ca: &Authority, knows_key: bool) -> Arc<DownloadedLists> {
        entry_trusting(url, ca, knows_key, Vec::new())
    }

    fn entry_trusting(
        url: &str,
        ca: &Authority,
        knows_key: bool,
        keys: Vec<Vec<u8>>,
    ) -> Arc<DownloadedLists> {
        let issued = certificate_of(ca);
        let (_, certificate) = x509_parser::parse_x509_certificate(issued.der()).unwrap();
        let key = knows_key.then(|| ca.key().subject_public_key_info());
        Arc::new(DownloadedLists::new(
            url.into(),
            &ListIssuer::of(
                &certificate,
                key,
                &[(comparable_name(certificate.issuer()), keys)].into(),
            ),
        ))
    }

    /// Stores a download, and checks a certificate of `ca`.
    fn after(entry: &Arc<DownloadedLists>, download: &[u8], ca: &Authority) -> Option<bool> {
        let issued = certificate_of(ca);
        let (_, certificate) = x509_parser::parse_x509_certificate(issued.der()).unwrap();
        entry.verify_deferred();
        drop(entry.store(download));
        is_revoked(
            &certificate,
            &entry.issuer,
            std::slice::from_ref(entry),
            Vec::new(),
            0,
        )
    }

    #[test]
    fn only_a_verified_later_list_undoes_a_revocation() {
        let (ca, forger) = (authority("ca"), authority("ca"));
        for knows_key in [true, false] {
            let entry = entry("http://later", &ca, knows_key);
            for download in [
                list(&ca, 2, true, None),
                list(&ca, 1, false, None),
                list(&forger, 3, false, None),
                list(&ca, 3, false, Some("http://other")),
                b"not a list".to_vec(),
                list(&ca, 1, false, None),
            ] {
                assert_eq!(after(&entry, &download, &ca), Some(true));
                assert!(entry.lists().len() <= 2);
            }
            assert_eq!(
                after(&entry, &list(&ca, 4, false, None), &ca),
                Some(!knows_key)
            );
        }
    }

    #[test]
    fn a_revocation_outlasts_the_cache_and_a_ca_of_the_same_name() {
        let (ca, namesake, url) = (authority("ca"), authority("ca"), "http://shared");
        let revoking = list(&ca, 2, true, None);
        assert_eq!(
            after(&entry(url, &namesake, true), &revoking, &namesake),
            None
        );
        for download in [
            revoking,
            list(&namesake, 3, false, None),
            list(&ca, 1, false, None),
        ] {
            assert_eq!(after(&entry(url, &ca, true), &download, &ca), Some(true));
        }
    }

    #[test]
    fn a_ca_does_not_clear_the_revocation_of_another_ca_of_the_same_name() {
        let (ca, namesake, url) = (authority("ca"), authority("ca"), "http://namesakes");
        for (signer, day, revokes, expected) in [
            (&ca, 2, true, true),
            (&namesake, 3, false, false),
            (&ca, 1, false, true),
        ] {
            let download = list(signer, day, revokes, None);
            assert_eq!(
                after(&entry(url, signer, true), &download, signer),
                Some(expected)
            );
        }
    }

    #[test]
    fn a_download_for_one_ca_keeps_the_revocations_of_another() {
        let (ca, namesake, other) = (authority("ca"), authority("ca"), authority("other"));
        for (url, first, signer, expected) in [
            ("http://other-name", &other, &ca, true),
            ("http://other-key", &namesake, &ca, true),
            ("http://other-forged", &other, &namesake, false),
        ] {
            assert_eq!(
                after(
                    &entry(url, first, true),
                    &list(signer, 2, true, None),
                    first
                ),
                None
            );
            let entry = entry(url, &ca, true);
            assert_eq!(
                after(&entry, &list(&ca, 1, false, None), &ca),
                Some(expected),
                "{url}"
            );
            assert_eq!(after(&entry, &list(&ca, 3, false, None), &ca), Some(false));
        }
    }

    #[test]
    fn a_deferred_list_that_makes_room_is_not_forgotten() {
        let (ca, url, deferred) = (
            authority("ca"),
            "http://evicted",
            DeferredLists::new(1, 1 << 20),
        );
        for (signer, expected) in [(&ca, false), (&authority("other"), true)] {
            deferred.add(
                url,
                RevocationList::parse(&list(signer, 2, true, None)).unwrap(),
            );
            let misdated = numbered_list(&ca, 9, 1, false, None);
            assert_eq!(
                after(&entry(url, &ca, true), &misdated, &ca),
                Some(expected)
            );
        }
    }

    #[test]
    fn a_list_with_a_later_date_and_a_lower_number_undoes_no_revocation() {
        let ca = authority("ca");
        let entry = entry("http://misdated", &ca, true);
        for download in [
            list(&ca, 2, true, None),
            numbered_list(&ca, 9, 1, false, None),
        ] {
            assert_eq!(after(&entry, &download, &ca), Some(true));
        }
        assert_eq!(after(&entry, &list(&ca, 3, false, None), &ca), Some(false));
    }

    #[test]
    fn a_revocation_stays_when_the_node_learns_or_loses_the_key_of_its_ca() {
        let ca = authority("ca");
        for (url, knows_key) in [("http://learns", false), ("http://loses", true)] {
            entry(url, &ca, knows_key)
                .store(&list(&ca, 1, true, None))
                .unwrap();
            assert_eq!(after(&entry(url, &ca, !knows_key), b"", &ca), Some(true));
            assert_eq!(
                after(&entry(url, &ca, true), &list(&ca, 2, false, None), &ca),
                Some(false)
            );
        }
    }

    #[test]
    fn a_new_trusted_key_revokes_but_does_not_clear_a_certificate_of_the_old_key() {
        let (old, new) = (authority("ca"), authority("ca"));
        let entry = entry_trusting(
            "http://rollover",
            &old,
            true,
            vec![new.key().subject_public_key_info()],
        );
        assert_eq!(after(&entry, &list(&new, 1, false, None), &old), None);
        assert_eq!(after(&entry, &list(&new, 2, true, None), &old), Some(true));
    }

    #[test]
    fn a_forged_list_does_not_override_a_verified_one() {
        let (ca, forger) = (authority("ca"), authority("ca"));
        let entry = entry("http://forged", &ca, true);
        assert!(entry.store(&list(&forger, 1, true, None)).is_err());
        for download in [
            list(&ca, 1, false, None),
            list(&forger, 2, true, None),
            list(&forger, 3, false, None),
        ] {
            assert_eq!(after(&entry, &download, &ca), Some(false));
        }
    }
}
