//! The trust store: a directory of client certificates that are accepted without a trusted CA.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};

use super::reloaded::{Reloaded, files_in};
use super::{TlsError, files};

/// The settings of the trust store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustStoreOptions {
    /// The directory of PEM files. Without it, there is no trust store.
    pub directory: Option<PathBuf>,
    /// The age at which the directory is read again.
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

#[derive(Debug)]
pub(super) struct TrustStore {
    directory: PathBuf,
    refresh_interval: Duration,
    certificates: Reloaded<BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>>,
}

/// Reads the first certificate of each file. Further ones are its chain.
fn read(directory: &Path) -> Result<BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>, TlsError> {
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
            Err(error) => tracing::warn!(%error, "skipped a file of the trust store"),
        }
    }
    Ok(all)
}

impl TrustStore {
    pub fn open(options: &TrustStoreOptions) -> Result<Option<Self>, TlsError> {
        let Some(directory) = options.directory.clone() else {
            return Ok(None);
        };
        Ok(Some(Self {
            certificates: Reloaded::new(read(&directory)?),
            refresh_interval: options.refresh_interval,
            directory,
        }))
    }

    /// Returns the CAs in the file of a certificate that is in the store and valid at `now`. One that is not in the store gets `refusal`.
    pub async fn check(
        &self,
        certificate: &[u8],
        now: UnixTime,
        refusal: Error,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let directory = self.directory.clone();
        let load = move || {
            let read = read(&directory).inspect_err(|error| tracing::warn!(%error, "the trust store is unreadable, and counts as empty"));
            read.unwrap_or_default()
        };
        let all = self.certificates.get(self.refresh_interval, load).await;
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
