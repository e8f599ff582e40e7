//! The revocation lists of each directory and URL. All listeners and links share them, so they outlast a connection and a reload.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use x509_parser::prelude::X509Certificate;

use leveret_runtime::Supervisor;

use super::list::RevocationList;
use super::replaced::ReplacedRevocations;
use crate::http_client::{HttpClient, connect_tcp};
use crate::tls::name::comparable_name;
use crate::tls::reloaded::{Reloaded, files_in};
use crate::tls::{TlsError, files};

/// The age at which a directory is read again, and a failed first download is repeated.
const READ_INTERVAL: Duration = Duration::from_secs(2);
const DOWNLOAD_INTERVAL: Duration = Duration::from_secs(60);
/// A handshake waits this long for any download but the first. This leaves it time to go on with the previous list.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(3);
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
pub(super) const LOCATIONS_MAX: usize = 256;

static LOCATIONS: Mutex<ListLocations> = Mutex::new(ListLocations(BTreeMap::new()));

#[derive(Default)]
struct ListLocations(BTreeMap<PathBuf, Arc<CachedLists>>);

impl ListLocations {
    fn at(&mut self, location: &Path) -> Arc<CachedLists> {
        let new = || {
            Arc::new(CachedLists {
                location: location.to_owned(),
                ..CachedLists::default()
            })
        };
        Arc::clone(self.0.entry(location.to_owned()).or_insert_with(new))
    }

    /// Returns `None` if there is no room. Only a location that is not in use and has no revocations makes room for another.
    fn at_url(&mut self, url: &str) -> Option<Arc<CachedLists>> {
        let location = Path::new(url);
        if self.0.len() >= LOCATIONS_MAX && !self.0.contains_key(location) {
            let is_spare =
                |one: &&Arc<CachedLists>| Arc::strong_count(one) == 1 && !one.has_revocations();
            let spare = self.0.values().find(is_spare)?.location.clone();
            self.0.remove(&spare);
        }
        Some(self.at(location))
    }
}

/// The lists of one file.
type FileLists = Arc<[RevocationList]>;

/// The lists of one location. Those of a file stay in use while it cannot be read.
#[derive(Debug, Default)]
pub(super) struct CachedLists {
    location: PathBuf,
    files: Mutex<BTreeMap<PathBuf, FileLists>>,
    replaced: ReplacedRevocations,
    reload: Reloaded<()>,
    /// Whether a download has ended, with or without a list.
    has_tried: AtomicBool,
}

impl CachedLists {
    pub fn open_directory(directory: &Path) -> Result<Arc<Self>, TlsError> {
        let cached = LOCATIONS.lock().at(directory);
        cached.read_directory().map(|()| cached)
    }

    fn lists(&self) -> Vec<FileLists> {
        self.files.lock().values().cloned().collect()
    }

    fn has_revocations(&self) -> bool {
        let has_entries =
            |list: &RevocationList| list.serials().values().any(|serials| !serials.is_empty());
        !self.replaced.is_empty()
            || self
                .lists()
                .iter()
                .any(|lists| lists.iter().any(has_entries))
    }

    fn read_directory(&self) -> Result<(), TlsError> {
        let paths = files_in(&self.location)?;
        for path in &paths {
            self.store(
                path,
                files::read(path).as_deref().map_err(ToString::to_string),
            );
        }
        self.files.lock().retain(|path, _| paths.contains(path));
        Ok(())
    }

    fn store(&self, path: &Path, content: Result<&[u8], String>) {
        let parse = |bytes| {
            RevocationList::parse_all(bytes)
                .ok_or_else(|| "it is not a list in PEM or DER".to_owned())
        };
        match content.and_then(parse) {
            // A directory may also hold certificates.
            Ok(lists) if lists.is_empty() => {}
            Ok(mut lists) => {
                // A download uses plain HTTP, so it may return an old or forged list.
                let previous = self
                    .files
                    .lock()
                    .get(path)
                    .filter(|_| path == self.location)
                    .cloned()
                    .unwrap_or_default();
                lists.append(
                    &mut previous
                        .iter()
                        .filter(|list| list.outlasts(&lists))
                        .cloned()
                        .collect(),
                );
                for list in previous.iter().filter(|list| list.is_missing_from(&lists)) {
                    if !self.replaced.add(list) {
                        tracing::warn!(
                            source = %path.display(),
                            "too many revocations to remember; certificates with this URL are refused unless a current list clears them"
                        );
                    }
                }
                self.files.lock().insert(path.to_owned(), lists.into());
            }
            Err(error) => {
                tracing::warn!(source = %path.display(), error, "failed to load a certificate revocation list")
            }
        }
    }

    /// Like [`RevocationList::revokes`], for all lists of these locations.
    pub fn revokes(
        locations: &[Arc<Self>],
        certificate: &X509Certificate<'_>,
        issuer_key: Option<&[u8]>,
        now: i64,
    ) -> Option<bool> {
        let files = Vec::from_iter(locations.iter().flat_map(|one| one.lists()));
        let issuer = comparable_name(certificate.issuer());
        let status = |list: &RevocationList| {
            Some((
                list.revokes(certificate, &issuer, issuer_key, now)?,
                list.version(),
            ))
        };
        let (is_revoked, version) = files
            .iter()
            .flat_map(|lists| lists.iter())
            .filter_map(status)
            .max()
            .unzip();
        let was_revoked = |one: &Arc<Self>| one.replaced.revokes(certificate, &issuer, version);
        (is_revoked == Some(true) || locations.iter().any(was_revoked))
            .then_some(true)
            .or(is_revoked)
    }

    /// Returns the current lists of a directory.
    pub async fn stored(self: &Arc<Self>) -> Arc<Self> {
        let cached = Arc::clone(self);
        let read = move || {
            if let Err(error) = cached.read_directory() {
                tracing::warn!(%error, "failed to read the certificate revocation lists");
            }
        };
        self.reload.get(READ_INTERVAL, read).await;
        Arc::clone(self)
    }

    /// Returns the current lists at a URL, or `None` if there is no room for them.
    pub async fn downloaded(url: String, timeout: Duration) -> Option<Arc<Self>> {
        let cached = LOCATIONS.lock().at_url(&url)?;
        let age_max = if cached.lists().is_empty() {
            READ_INTERVAL
        } else {
            DOWNLOAD_INTERVAL
        };
        let target = Arc::clone(&cached);
        let download = move || {
            let client = HttpClient::new(&Supervisor::default(), timeout, |url| async move {
                connect_tcp(&url).await
            });
            let response = tokio::runtime::Handle::current()
                .block_on(client.download(&url, DOWNLOAD_BYTES_MAX));
            let content = match &response {
                Ok((200, body)) => Ok(&body[..]),
                Ok((status, _)) => Err(format!("HTTP status {status}")),
                Err(error) => Err(error.to_string()),
            };
            target.store(&target.location, content);
            target.has_tried.store(true, Ordering::Release);
        };
        let wait = if cached.has_tried.load(Ordering::Acquire) {
            DOWNLOAD_WAIT
        } else {
            timeout
        };
        drop(tokio::time::timeout(wait, cached.reload.get(age_max, download)).await);
        Some(cached)
    }
}

#[cfg(test)]
mod test {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
        CrlIssuingDistributionPoint, KeyIdMethod, KeyPair, PublicKeyData, RevokedCertParams,
        date_time_ymd,
    };

    use super::*;
    use crate::tls::test::{Authority, authority};

    const SERIAL: u64 = 7;

    fn list(signer: &Authority, day: u8, revokes: bool, url: Option<&str>) -> Vec<u8> {
        let this_update = date_time_ymd(2020, 1, day);
        let entry = RevokedCertParams {
            serial_number: SERIAL.into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: u64::from(day).into(),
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

    /// Stores a download, and checks a certificate of `ca`.
    fn after(
        cached: &Arc<CachedLists>,
        download: &[u8],
        ca: &Authority,
        knows_key: bool,
    ) -> Option<bool> {
        let mut params = CertificateParams::default();
        params.serial_number = Some(SERIAL.into());
        let issued = params.signed_by(&KeyPair::generate().unwrap(), ca).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(issued.der()).unwrap();
        let key = knows_key.then(|| ca.key().subject_public_key_info());
        cached.store(&cached.location, Ok(download));
        CachedLists::revokes(
            std::slice::from_ref(cached),
            &certificate,
            key.as_deref(),
            0,
        )
    }

    #[test]
    fn only_a_verified_later_list_undoes_a_revocation() {
        let (ca, forger) = (authority("ca"), authority("ca"));
        for knows_key in [true, false] {
            let cached = Arc::default();
            for download in [
                list(&ca, 2, true, None),
                list(&ca, 1, false, None),
                list(&forger, 3, false, None),
                list(&ca, 3, false, Some("http://other")),
                b"not a list".to_vec(),
            ] {
                assert_eq!(after(&cached, &download, &ca, knows_key), Some(true));
            }
            assert_eq!(
                after(&cached, &list(&ca, 1, false, None), &ca, true),
                Some(true)
            );
            assert_eq!(
                after(&cached, &list(&ca, 4, false, None), &ca, true),
                Some(false)
            );
        }
    }

    #[test]
    fn a_revocation_that_does_not_fit_is_not_undone() {
        let (ca, forger) = (authority("ca"), authority("ca"));
        let cached = Arc::new(CachedLists {
            replaced: ReplacedRevocations::with_limit(0),
            ..CachedLists::default()
        });
        cached.store(&cached.location, Ok(&list(&ca, 2, true, None)));
        for download in [list(&forger, 3, false, None), list(&ca, 1, false, None)] {
            assert_eq!(after(&cached, &download, &ca, true), Some(true));
        }
        assert_eq!(
            after(&cached, &list(&ca, 3, false, None), &ca, true),
            Some(false)
        );
    }

    #[test]
    fn a_new_url_displaces_no_revocation_and_no_download() {
        let (mut locations, download) = (
            ListLocations::default(),
            list(&authority("ca"), 1, true, None),
        );
        for number in 1..LOCATIONS_MAX {
            let cached = locations.at_url(&format!("http://{number}")).unwrap();
            cached.store(&cached.location, Ok(&download));
        }
        let in_use = locations.at_url("http://empty").unwrap();
        assert!(locations.at_url("http://new").is_none());
        drop(in_use);
        assert!(locations.at_url("http://new").is_some());
        assert_eq!(locations.0.len(), LOCATIONS_MAX);
        assert!((1..LOCATIONS_MAX).all(|number| {
            locations
                .at_url(&format!("http://{number}"))
                .unwrap()
                .has_revocations()
        }));
    }

    #[test]
    fn a_forged_list_does_not_override_a_verified_one() {
        let (ca, forger, cached) = (authority("ca"), authority("ca"), Arc::default());
        for download in [
            list(&ca, 1, false, None),
            list(&forger, 2, true, None),
            list(&forger, 3, false, None),
        ] {
            assert_eq!(after(&cached, &download, &ca, true), Some(false));
        }
    }
}
