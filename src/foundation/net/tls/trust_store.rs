//! The trust store: a directory of client certificates that are accepted without a trusted CA.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

use super::watched::{Watched, files_in};
use super::{TlsError, files};

/// The settings of the trust store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustStoreOptions {
    /// The directory of PEM files. Without it, there is no trust store.
    pub directory: Option<PathBuf>,
    /// The time within which a change to the directory applies.
    pub refresh_interval: Duration,
}

impl Default for TrustStoreOptions {
    fn default() -> Self {
        Self {
            directory: None,
            refresh_interval: Duration::from_secs(30),
        }
    }
}

/// The accepted certificates, each with the further ones in its file.
type ListedCertificates = BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>;

#[derive(Debug)]
pub(super) struct TrustStore(Watched<ListedCertificates>);

/// Reads the first certificate of each file. Further ones are its chain.
fn read(directory: &Path, skipped: &mut Vec<TlsError>) -> Result<ListedCertificates, TlsError> {
    let mut all = BTreeMap::new();
    for path in files_in(directory)? {
        match files::certificates(&path) {
            Ok(found) => {
                if let Some((first, chain)) = found.split_first() {
                    all.entry(first.to_vec())
                        .or_insert_with(Vec::new)
                        .extend_from_slice(chain);
                }
            }
            Err(error) => skipped.push(error),
        }
    }
    Ok(all)
}

impl TrustStore {
    pub fn open(options: &TrustStoreOptions) -> Result<Option<Self>, TlsError> {
        let Some(directory) = options.directory.clone() else {
            return Ok(None);
        };
        let paths = vec![directory.clone()];
        let load =
            move |previous: Option<&ListedCertificates>, skipped: &mut Vec<TlsError>| match read(
                &directory, skipped,
            ) {
                // A directory that has become unreadable admits nobody.
                Err(error) if previous.is_some() => {
                    skipped.push(error);
                    Ok(ListedCertificates::new())
                }
                read => read,
            };
        Ok(Some(Self(Watched::open(
            paths,
            options.refresh_interval,
            Box::new(load),
        )?)))
    }

    /// Returns the CAs in the file of a certificate that is in the store and valid at `now`. One that is not in the store gets `refusal`.
    pub fn check(
        &self,
        certificate: &[u8],
        now: UnixTime,
        refusal: Error,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let all = self.0.current();
        let chain = all.get(certificate).ok_or(refusal)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        let period =
            parsed.validity().not_before.timestamp()..=parsed.validity().not_after.timestamp();
        match period.contains(&now.as_secs().cast_signed()) {
            true => Ok(chain.clone()),
            false => Err(CertificateError::Expired.into()),
        }
    }
}
