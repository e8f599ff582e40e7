//! One certificate revocation list (RFC 5280). webpki's own type is not used, because it refuses the version 1 lists that OpenSSL creates.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{
    DistributionPointName, GeneralName, ParsedExtension, ReasonCode, X509Certificate,
};

use crate::tls::chain::is_signed_by;

#[derive(Clone, Debug)]
pub(super) struct RevocationList {
    der: Vec<u8>,
    issuer: Vec<u8>,
    /// The key that has verified the signature.
    signer: OnceLock<Vec<u8>>,
    this_update: i64,
    next_update: i64,
    serials: BTreeSet<Vec<u8>>,
    /// Whether the list has all revocations of end entities, and of CAs. A delta list has neither.
    is_complete_for: [bool; 2],
    /// If set, the list covers only certificates that name one of these distribution points.
    urls: Option<Vec<String>>,
}

fn urls_of(name: &DistributionPointName<'_>) -> Vec<String> {
    let DistributionPointName::FullName(names) = name else {
        return Vec::new();
    };
    let url = |name: &GeneralName<'_>| match name {
        GeneralName::URI(url) => Some((*url).to_owned()),
        _ => None,
    };
    names.iter().filter_map(url).collect()
}

/// Returns the URLs at which a certificate's issuer publishes its lists.
pub(super) fn distribution_points(certificate: &X509Certificate<'_>) -> Vec<String> {
    let points =
        certificate
            .extensions()
            .iter()
            .flat_map(|extension| match extension.parsed_extension() {
                ParsedExtension::CRLDistributionPoints(points) => &points.points[..],
                _ => &[],
            });
    points
        .flat_map(|point| &point.distribution_point)
        .flat_map(urls_of)
        .collect()
}

impl RevocationList {
    /// Parses one list in DER, or any number in PEM. Returns `None` if one is malformed, or the bytes are in neither format.
    pub fn parse_all(bytes: &[u8]) -> Option<Vec<Self>> {
        if let Some(list) = Self::parse(bytes) {
            return Some(vec![list]);
        }
        let text = String::from_utf8_lossy(bytes);
        let blocks = CertificateRevocationListDer::pem_slice_iter(
            text.get(text.find("-----BEGIN ")?..)?.as_bytes(),
        );
        blocks.map(|der| Self::parse(&der.ok()?)).collect()
    }

    fn parse(der: &[u8]) -> Option<Self> {
        let (rest, parsed) = x509_parser::parse_x509_crl(der).ok()?;
        let revoked = parsed.iter_revoked_certificates();
        let revoked = revoked.filter(|entry| {
            entry
                .reason_code()
                .is_none_or(|(_, code)| code != ReasonCode::RemoveFromCRL)
        });
        let mut list = Self {
            der: der[..der.len() - rest.len()].to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            signer: OnceLock::new(),
            this_update: parsed.last_update().timestamp(),
            next_update: parsed
                .next_update()
                .map_or(i64::MAX, |time| time.timestamp()),
            serials: revoked.map(|entry| entry.serial().to_bytes_be()).collect(),
            is_complete_for: [true; 2],
            urls: None,
        };
        for extension in parsed.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::IssuingDistributionPoint(scope) => {
                    let is_plain = scope.only_some_reasons.is_none()
                        && !scope.indirect_crl
                        && !scope.only_contains_attribute_certs;
                    list.is_complete_for[0] &= is_plain && !scope.only_contains_ca_certs;
                    list.is_complete_for[1] &= is_plain && !scope.only_contains_user_certs;
                    list.urls = scope.distribution_point.as_ref().map(urls_of);
                }
                _ if extension.critical => list.is_complete_for = [false; 2],
                _ => {}
            }
        }
        Some(list)
    }

    fn is_signed_by(&self, issuer_key: &[u8]) -> Option<bool> {
        let is_signed = match self.signer.get() {
            Some(signer) => Some(signer == issuer_key),
            None => is_signed_by(&self.der, issuer_key),
        };
        if is_signed == Some(true) {
            self.signer.get_or_init(|| issuer_key.to_vec());
        }
        is_signed
    }

    /// Returns whether this list has been verified, and its issuer has signed none of `others` at the same time or later.
    pub fn outlasts(&self, others: &[Self]) -> bool {
        self.signer.get().is_some_and(|key| {
            !others.iter().any(|other| {
                other.this_update >= self.this_update && other.is_signed_by(key) == Some(true)
            })
        })
    }

    /// Returns whether the certificate is revoked, or `None` if this list does not tell. A list that is outdated or incomplete, or whose
    /// signature algorithm is unsupported, can revoke a certificate but cannot clear it.
    pub fn revokes(
        &self,
        certificate: &X509Certificate<'_>,
        issuer_key: Option<&[u8]>,
        now: i64,
    ) -> Option<bool> {
        if self.issuer != certificate.issuer().as_raw() {
            return None;
        }
        let is_signed = issuer_key.and_then(|key| self.is_signed_by(key));
        if is_signed != Some(false) && self.serials.contains(&certificate.serial.to_bytes_be()) {
            return Some(true);
        }
        let names_list = |urls: &Vec<String>| {
            distribution_points(certificate)
                .iter()
                .any(|url| urls.contains(url))
        };
        let is_covered = self.is_complete_for[usize::from(certificate.is_ca())]
            && self.urls.as_ref().is_none_or(names_list);
        (is_signed? && is_covered && now <= self.next_update).then_some(false)
    }
}
