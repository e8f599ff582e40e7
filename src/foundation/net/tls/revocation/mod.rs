//! Checks a verified chain against revocation lists, which come from directories or from the certificates' distribution points.
//!
//! Only a trusted CA can make the node request a URL, because the chain is verified first.

mod list;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

use leveret_runtime::Supervisor;

use self::list::{RevocationList, distribution_points};
use super::chain::{ChainLink, extend_to_root};
use super::reloaded::{Reloaded, files_in};
use super::{TlsError, files};
use crate::http_client::{HttpClient, connect_tcp};

/// The age at which the directories are read again, and a failed first download is repeated.
const READ_INTERVAL: Duration = Duration::from_secs(2);
const DOWNLOAD_INTERVAL: Duration = Duration::from_secs(60);
/// A handshake waits this long for a download. This leaves it time to go on with the previous list.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(3);
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
const URLS_MAX: usize = 64;

/// The certificates of a chain that are checked (`crl_check`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevocationCheck {
    /// All of them.
    Chain,
    /// Only the peer's own.
    Peer,
    /// All for which there is a list.
    BestEffort,
}

/// A source of revocation lists (`crl_sources`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RevocationSource {
    /// The files in a directory.
    Directory(PathBuf),
    /// The distribution points that the certificates name, with the time limit of a download.
    Http(Duration),
}

/// The settings for revocation lists.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevocationOptions {
    /// `None` turns the check off.
    pub check: Option<RevocationCheck>,
    /// The sources by name.
    pub sources: BTreeMap<String, RevocationSource>,
}

/// The lists of one location. They stay in use while the location cannot be read.
#[derive(Debug, Default)]
struct CachedLists {
    lists: ArcSwap<Vec<RevocationList>>,
    reload: Reloaded<()>,
}

impl CachedLists {
    async fn refresh(
        self: &Arc<Self>,
        age_max: Duration,
        load: impl FnOnce() -> Result<Vec<RevocationList>, String> + Send + 'static,
    ) {
        let cached = Arc::clone(self);
        let reload = move || match load() {
            Ok(lists) => cached.lists.store(Arc::new(lists)),
            Err(error) => tracing::warn!(error, "failed to load certificate revocation lists"),
        };
        self.reload.get(age_max, reload).await;
    }
}

fn read(directories: &[PathBuf]) -> Result<Vec<RevocationList>, TlsError> {
    let mut all = Vec::new();
    for directory in directories {
        for path in files_in(directory)? {
            match RevocationList::parse_all(&files::read(&path)?) {
                Some(lists) => all.extend(lists),
                None => {
                    tracing::warn!(path = %path.display(), "skipped a file that is not a certificate revocation list in PEM or DER")
                }
            }
        }
    }
    Ok(all)
}

fn download(url: &str, timeout: Duration) -> Result<Vec<RevocationList>, String> {
    let client = HttpClient::new(&Supervisor::default(), timeout, |url| async move {
        connect_tcp(&url).await
    });
    let lists = match tokio::runtime::Handle::current()
        .block_on(client.download(url, DOWNLOAD_BYTES_MAX))
    {
        Ok((200, body)) => RevocationList::parse_all(&body).filter(|lists| !lists.is_empty()),
        Ok((status, _)) => return Err(format!("{url}: HTTP status {status}")),
        Err(error) => return Err(format!("{url}: {error}")),
    };
    lists.ok_or_else(|| format!("{url}: the response is not a revocation list"))
}

#[derive(Debug)]
pub(super) struct RevocationChecker {
    check: RevocationCheck,
    authorities: Vec<CertificateDer<'static>>,
    directories: Arc<[PathBuf]>,
    stored: Arc<CachedLists>,
    download_timeout: Option<Duration>,
    downloads: Mutex<BTreeMap<String, Arc<CachedLists>>>,
}

impl RevocationChecker {
    /// Reads the directories. `authorities` are the certificates in `cacertfile`.
    pub fn open(
        options: &RevocationOptions,
        authorities: &[CertificateDer<'static>],
    ) -> Result<Option<Arc<Self>>, TlsError> {
        let Some(check) = options.check else {
            return Ok(None);
        };
        if options.sources.is_empty() {
            return Err(TlsError::Missing("crl_sources"));
        }
        let (mut directories, mut download_timeout) = (Vec::new(), None);
        for source in options.sources.values() {
            match source {
                RevocationSource::Directory(path) if path.as_os_str().is_empty() => {
                    return Err(TlsError::Missing("crl_sources.$n.path"));
                }
                RevocationSource::Directory(path) => directories.push(path.clone()),
                RevocationSource::Http(timeout) => download_timeout = Some(*timeout),
            }
        }
        let stored = CachedLists {
            lists: ArcSwap::from_pointee(read(&directories)?),
            reload: Reloaded::new(()),
        };
        Ok(Some(Arc::new(Self {
            check,
            authorities: authorities.to_vec(),
            directories: directories.into(),
            stored: Arc::new(stored),
            download_timeout,
            downloads: Mutex::default(),
        })))
    }

    pub async fn check(
        self: Arc<Self>,
        mut chain: Vec<ChainLink>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.check {
            RevocationCheck::Peer => chain.truncate(1),
            _ => extend_to_root(&mut chain, &self.authorities),
        }
        let directories = Arc::clone(&self.directories);
        self.stored
            .refresh(READ_INTERVAL, move || {
                read(&directories).map_err(|error| error.to_string())
            })
            .await;
        join_all(chain.iter().map(|link| self.check_link(link, now)))
            .await
            .into_iter()
            .collect()
    }

    async fn check_link(&self, link: &ChainLink, now: UnixTime) -> Result<(), Error> {
        let (_, certificate) = x509_parser::parse_x509_certificate(&link.certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        let urls = distribution_points(&certificate).into_iter().take(URLS_MAX);
        let mut sources = join_all(urls.map(|url| self.downloaded(url))).await;
        sources.push(self.stored.lists.load_full());
        let lists = sources.iter().flat_map(|lists| lists.iter());
        match lists
            .filter_map(|list| {
                list.revokes(&certificate, &link.issuer_key, now.as_secs().cast_signed())
            })
            .max()
        {
            Some(true) => Err(CertificateError::Revoked.into()),
            None if self.check != RevocationCheck::BestEffort => {
                Err(CertificateError::UnknownRevocationStatus.into())
            }
            _ => Ok(()),
        }
    }

    async fn downloaded(&self, url: String) -> Arc<Vec<RevocationList>> {
        let Some(timeout) = self.download_timeout.filter(|_| url.starts_with("http://")) else {
            return Arc::default();
        };
        let cached = {
            let mut downloads = self.downloads.lock();
            if downloads.len() >= URLS_MAX && !downloads.contains_key(&url) {
                downloads.pop_first();
            }
            Arc::clone(downloads.entry(url.clone()).or_default())
        };
        let age_max = if cached.lists.load().is_empty() {
            READ_INTERVAL
        } else {
            DOWNLOAD_INTERVAL
        };
        drop(
            tokio::time::timeout(
                DOWNLOAD_WAIT,
                cached.refresh(age_max, move || download(&url, timeout)),
            )
            .await,
        );
        cached.lists.load_full()
    }
}
