//! Checks a verified chain against revocation lists, which come from directories or from the certificates' distribution points.
//!
//! The node requests only the URLs in certificates that it has verified.

mod deferred;
mod directory;
mod download;
mod file;
mod list;
mod received;
mod reloaded;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::prelude::X509Certificate;

use self::directory::ListDirectory;
use self::download::DownloadedLists;
use self::list::{FileLists, KeysByName, ListIssuer, distribution_points};
use super::TlsError;
use super::chain::{ChainLink, extend_to_root, is_signed_by, parse_all};
use super::name::comparable_name;

/// The most distribution points of one certificate that are used.
const URLS_MAX: usize = 8;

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

#[derive(Debug)]
pub(super) struct RevocationChecker {
    check: RevocationCheck,
    authorities: Vec<CertificateDer<'static>>,
    trusted_keys: KeysByName,
    directories: Vec<ListDirectory>,
    download_timeout: Option<Duration>,
}

impl RevocationChecker {
    /// Reads the directories. `authorities` are the certificates in `cacertfile`.
    pub fn open(
        options: &RevocationOptions,
        authorities: &[CertificateDer<'static>],
    ) -> Result<Option<Arc<Self>>, TlsError> {
        let check = match (options.check, options.sources.is_empty()) {
            (None, _) => return Ok(None),
            (Some(RevocationCheck::BestEffort), true) => {
                tracing::warn!("`crl_check = best_effort` has no effect without `crl_sources`");
                return Ok(None);
            }
            (Some(_), true) => return Err(TlsError::Missing("crl_sources")),
            (Some(check), false) => check,
        };
        let (mut directories, mut download_timeout) = (Vec::new(), None);
        for source in options.sources.values() {
            match source {
                RevocationSource::Directory(path) if path.as_os_str().is_empty() => {
                    return Err(TlsError::Missing("crl_sources.$n.path"));
                }
                RevocationSource::Directory(path) => directories.push(ListDirectory::open(path)?),
                RevocationSource::Http(timeout) => download_timeout = Some(*timeout),
            }
        }
        let mut trusted_keys = KeysByName::new();
        for (_, authority) in parse_all(authorities) {
            trusted_keys
                .entry(comparable_name(authority.subject()))
                .or_default()
                .push(authority.public_key().raw.to_vec());
        }
        Ok(Some(Arc::new(Self {
            check,
            trusted_keys,
            authorities: authorities.to_vec(),
            directories,
            download_timeout,
        })))
    }

    pub async fn check(self: Arc<Self>, chain: Vec<ChainLink>, now: UnixTime) -> Result<(), Error> {
        self.check_chain(chain, &self.authorities, self.needs_lists(), now)
            .await
    }

    fn needs_lists(&self) -> bool {
        self.check != RevocationCheck::BestEffort
    }

    /// Checks a certificate of the trust store. `issuers` are the further certificates in its file.
    pub async fn check_listed(
        &self,
        der: &[u8],
        issuers: Vec<CertificateDer<'static>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let known = [&issuers[..], &self.authorities].concat();
        let certificate = parse(der)?;
        let link = ChainLink::among(der, &certificate, &known);

        // Every certificate in the file can be revoked. A key that cannot verify its certificate cannot prove a list forged either.
        let mut in_file = vec![link.clone()];
        for issuer in &issuers {
            in_file.push(ChainLink::among(issuer, &parse(issuer)?, &known));
        }
        for one in &mut in_file {
            one.issuer_key
                .take_if(|key| is_signed_by(&one.certificate, key) != Some(true));
        }

        let is_self_signed = ChainLink::among(der, &certificate, &[der.into()])
            .issuer_key
            .is_some();
        let verified = if is_self_signed {
            Ok(())
        } else if link.issuer_key.is_none() && self.needs_lists() {
            Err(CertificateError::UnknownRevocationStatus.into())
        } else {
            self.check_chain(vec![link], &known, self.needs_lists(), now)
                .await
        };
        self.check_chain(in_file, &[], false, now)
            .await
            .and(verified)
    }

    async fn check_chain(
        &self,
        mut chain: Vec<ChainLink>,
        authorities: &[CertificateDer<'static>],
        needs_lists: bool,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.check {
            RevocationCheck::Peer => chain.truncate(1),
            _ => extend_to_root(&mut chain, authorities),
        }
        let checks = chain
            .into_iter()
            .map(|link| self.check_certificate(link, needs_lists, now));
        join_all(checks).await.into_iter().collect()
    }

    /// A trusted certificate without an `issuer_key` needs no list, but any list in its issuer's name can revoke it.
    async fn check_certificate(
        &self,
        link: ChainLink,
        needs_list: bool,
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = parse(&link.certificate)?;
        let issuer = ListIssuer::of(&certificate, link.issuer_key, &self.trusted_keys);
        let urls = distribution_points(&certificate)
            .into_iter()
            .filter(|url| url.starts_with("http://"))
            .take(URLS_MAX);
        let downloads = join_all(urls.filter_map(|url| {
            Some(DownloadedLists::current(
                url,
                &issuer,
                self.download_timeout?,
            ))
        }))
        .await;
        let files = self
            .directories
            .iter()
            .flat_map(ListDirectory::lists)
            .collect();
        match is_revoked(
            &certificate,
            &issuer,
            &downloads,
            files,
            now.as_secs().cast_signed(),
        ) {
            Some(true) => Err(CertificateError::Revoked.into()),
            None if needs_list && issuer.key.is_some() => {
                Err(CertificateError::UnknownRevocationStatus.into())
            }
            _ => Ok(()),
        }
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate)
}

/// Like [`list::RevocationList::revokes`], for all these downloads and files.
fn is_revoked(
    certificate: &X509Certificate<'_>,
    issuer: &ListIssuer,
    downloads: &[Arc<DownloadedLists>],
    mut files: Vec<FileLists>,
    now: i64,
) -> Option<bool> {
    files.extend(downloads.iter().flat_map(|one| one.lists()));
    let mut cleared_by = Vec::new();
    for list in files.iter().flat_map(|lists| lists.iter()) {
        match list.revokes(certificate, issuer, now) {
            Some(true) => return Some(true),
            Some(false) => cleared_by.push(list.version()),
            None => {}
        }
    }
    let was_listed = downloads
        .iter()
        .any(|one| one.revocations.revokes(certificate, issuer, &cleared_by));
    (was_listed || !cleared_by.is_empty()).then_some(was_listed)
}
