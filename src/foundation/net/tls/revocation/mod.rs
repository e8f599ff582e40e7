//! Checks a verified chain against revocation lists, which come from directories or from the certificates' distribution points.
//!
//! The node requests only the URLs in certificates that it has verified.

mod cache;
mod list;
mod replaced;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

use self::cache::{CachedLists, LOCATIONS_MAX};
use self::list::distribution_points;
use super::TlsError;
use super::chain::{ChainLink, extend_to_root};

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
    directories: Vec<Arc<CachedLists>>,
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
                RevocationSource::Directory(path) => {
                    directories.push(CachedLists::open_directory(path)?)
                }
                RevocationSource::Http(timeout) => download_timeout = Some(*timeout),
            }
        }
        Ok(Some(Arc::new(Self {
            check,
            authorities: authorities.to_vec(),
            directories,
            download_timeout,
        })))
    }

    pub async fn check(self: Arc<Self>, chain: Vec<ChainLink>, now: UnixTime) -> Result<(), Error> {
        self.check_chain(chain, &self.authorities, now).await
    }

    /// Checks a certificate of the trust store. `issuers` are the further certificates in its file.
    pub async fn check_listed(
        &self,
        der: &[u8],
        mut issuers: Vec<CertificateDer<'static>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let (_, certificate) =
            x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
        // The file may use algorithms that the node cannot verify, so a list needs a valid signature only to clear a certificate.
        let in_file = std::iter::once(der).chain(issuers.iter().map(|issuer| &issuer[..]));
        let unverified = Vec::from_iter(in_file.map(|one| ChainLink {
            certificate: one.to_vec(),
            issuer_key: None,
        }));

        let is_self_signed = ChainLink::among(der, &certificate, &[der.into()])
            .issuer_key
            .is_some();

        issuers.extend_from_slice(&self.authorities);
        let link = ChainLink::among(der, &certificate, &issuers);
        // This check comes first, because a verified list can clear what an unverified one has revoked.
        let verified = if is_self_signed {
            Ok(())
        } else if link.issuer_key.is_none() && self.check != RevocationCheck::BestEffort {
            Err(CertificateError::UnknownRevocationStatus.into())
        } else {
            self.check_chain(vec![link], &issuers, now).await
        };
        self.check_chain(unverified, &[], now).await.and(verified)
    }

    async fn check_chain(
        &self,
        mut chain: Vec<ChainLink>,
        authorities: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.check {
            RevocationCheck::Peer => chain.truncate(1),
            _ => extend_to_root(&mut chain, authorities),
        }
        let checks = chain
            .iter()
            .map(|link| self.check_certificate(&link.certificate, link.issuer_key.as_deref(), now));
        join_all(checks).await.into_iter().collect()
    }

    /// A trusted certificate without an `issuer_key` needs no list, but any list in its issuer's name can revoke it.
    async fn check_certificate(
        &self,
        der: &[u8],
        issuer_key: Option<&[u8]>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let (_, certificate) =
            x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
        let urls = distribution_points(&certificate)
            .into_iter()
            .filter(|url| url.starts_with("http://"))
            .take(URLS_MAX);
        let downloads =
            urls.filter_map(|url| Some(CachedLists::downloaded(url, self.download_timeout?)));
        let Some(mut locations) = join_all(downloads)
            .await
            .into_iter()
            .collect::<Option<Vec<_>>>()
        else {
            let advice = "put the lists into a directory, and remove the http source";
            return Err(Error::General(format!(
                "the node cannot keep the revocation lists of more than {LOCATIONS_MAX} URLs; {advice}"
            )));
        };
        for directory in &self.directories {
            locations.push(directory.stored().await);
        }
        let now = now.as_secs().cast_signed();
        match CachedLists::revokes(&locations, &certificate, issuer_key, now) {
            Some(true) => Err(CertificateError::Revoked.into()),
            None if issuer_key.is_some() && self.check != RevocationCheck::BestEffort => {
                Err(CertificateError::UnknownRevocationStatus.into())
            }
            _ => Ok(()),
        }
    }
}
