//! One certificate revocation list (RFC 5280). webpki's own type is not used, because it refuses the version 1 lists that OpenSSL creates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::{
    CRLDistributionPoint, CertificateRevocationList, DistributionPointName, FromDer, GeneralName,
    ParsedExtension, ReasonCode, RevokedCertificate, SubjectAlternativeName, X509Certificate,
};

use crate::tls::chain::is_signed_by;
use crate::tls::name::comparable_name;

/// The time and the number of a list, which order the lists of one issuer.
pub(super) type ListVersion = (i64, u64);

/// The lists of one file or download.
pub(super) type FileLists = Arc<[RevocationList]>;

/// The keys of the CAs in `cacertfile`, by their [`comparable_name`].
pub(super) type KeysByName = BTreeMap<String, Vec<Vec<u8>>>;

/// The CA of a certificate that is being checked.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ListIssuer {
    /// Its [`comparable_name`].
    pub name: String,
    /// Its `SubjectPublicKeyInfo`, if the node knows that.
    pub key: Option<Vec<u8>>,
    /// The keys of the trusted CAs of this name. After a key rollover, the new key can revoke the certificates of the old one.
    trusted_keys: Vec<Vec<u8>>,
}

impl ListIssuer {
    pub fn of(
        certificate: &X509Certificate<'_>,
        key: Option<Vec<u8>>,
        trusted: &KeysByName,
    ) -> Self {
        let name = comparable_name(certificate.issuer());
        Self {
            trusted_keys: trusted.get(&name).cloned().unwrap_or_default(),
            name,
            key,
        }
    }
}

#[derive(Debug)]
pub(super) struct RevocationList {
    pub der: Vec<u8>,
    issuer: String,
    /// The key that has verified the signature.
    signer: OnceLock<Vec<u8>>,
    version: ListVersion,
    next_update: i64,
    /// The revoked serial numbers by CA. Only an indirect list has those of other CAs.
    pub serials: BTreeMap<String, BTreeSet<Vec<u8>>>,
    /// Whether the list has all revocations of end entities, and of CAs. A delta list has neither.
    is_complete_for: [bool; 2],
    /// If set, the list covers only certificates that name one of these distribution points.
    urls: Option<Vec<String>>,
}

pub(super) fn has_list(files: &[FileLists], der: &[u8]) -> bool {
    files
        .iter()
        .flat_map(|lists| lists.iter())
        .any(|list| list.der == der)
}

/// Returns the CA that an entry of an indirect list names. It also applies to the entries after it.
fn entry_issuer(entry: &RevokedCertificate<'_>) -> Option<String> {
    let extension = entry
        .extensions()
        .iter()
        .find(|extension| extension.oid == OID_X509_EXT_ISSUER)?;
    // Both extensions are a list of general names.
    let (_, names) = SubjectAlternativeName::from_der(extension.value).ok()?;
    directory_name(&names.general_names)
}

fn directory_name(names: &[GeneralName<'_>]) -> Option<String> {
    names.iter().find_map(|name| match name {
        GeneralName::DirectoryName(name) => Some(comparable_name(name)),
        _ => None,
    })
}

fn revoked_serials(list: &CertificateRevocationList<'_>) -> BTreeMap<String, BTreeSet<Vec<u8>>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    let mut serials = all.entry(comparable_name(list.issuer())).or_default();
    for entry in list.iter_revoked_certificates() {
        if let Some(issuer) = entry_issuer(entry) {
            serials = all.entry(issuer).or_default();
        }
        if entry
            .reason_code()
            .is_none_or(|(_, code)| code != ReasonCode::RemoveFromCRL)
        {
            serials.insert(entry.serial().to_bytes_be());
        }
    }
    all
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

fn points_of<'a>(
    certificate: &'a X509Certificate<'a>,
) -> impl Iterator<Item = &'a CRLDistributionPoint<'a>> {
    certificate
        .extensions()
        .iter()
        .flat_map(|extension| match extension.parsed_extension() {
            ParsedExtension::CRLDistributionPoints(points) => &points.points[..],
            _ => &[],
        })
}

/// Returns the issuers of the indirect lists that apply to a certificate.
pub(super) fn delegates<'a>(
    certificate: &'a X509Certificate<'a>,
) -> impl Iterator<Item = String> + 'a {
    points_of(certificate).filter_map(|point| directory_name(point.crl_issuer.as_ref()?))
}

/// Returns the URLs at which a certificate's issuer publishes its lists.
pub(super) fn distribution_points(certificate: &X509Certificate<'_>) -> Vec<String> {
    points_of(certificate)
        .flat_map(|point| &point.distribution_point)
        .flat_map(urls_of)
        .collect()
}

impl RevocationList {
    /// Parses the list in DER at the start of `der`.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (rest, parsed) = x509_parser::parse_x509_crl(der).ok()?;
        let mut list = Self {
            der: der[..der.len() - rest.len()].to_vec(),
            issuer: comparable_name(parsed.issuer()),
            signer: OnceLock::new(),
            version: (
                parsed.last_update().timestamp(),
                parsed
                    .crl_number()
                    .map_or(0, |number| number.try_into().unwrap_or(u64::MAX)),
            ),
            next_update: parsed
                .next_update()
                .map_or(i64::MAX, |time| time.timestamp()),
            serials: revoked_serials(&parsed),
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

    /// Returns `None` if the list is indirect, the key is unknown, the algorithm is unsupported, or the CA has used another trusted key.
    pub fn is_signed_by(&self, issuer: &ListIssuer) -> Option<bool> {
        let issuer_key = issuer
            .key
            .as_deref()
            .filter(|_| self.issuer == issuer.name)?;
        let is_signer = |key: &Vec<u8>| self.verify(key) == Some(true);
        self.verify(issuer_key)
            .filter(|is_signed| *is_signed || !issuer.trusted_keys.iter().any(is_signer))
    }

    fn verify(&self, issuer_key: &[u8]) -> Option<bool> {
        let is_signed = match self.signer.get() {
            Some(signer) => Some(signer == issuer_key),
            None => is_signed_by(&self.der, issuer_key),
        };
        if is_signed == Some(true) {
            self.signer.get_or_init(|| issuer_key.to_vec());
        }
        is_signed
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete_for.contains(&true)
    }

    pub fn version(&self) -> ListVersion {
        self.version
    }

    /// Returns `None` if the list does not concern this CA.
    pub fn serials_of(&self, issuer: &ListIssuer) -> Option<&BTreeSet<Vec<u8>>> {
        self.serials.get(&issuer.name)
    }

    /// Returns whether the certificate is revoked, or `None` if this list does not tell. A list that is outdated, incomplete or indirect,
    /// or whose signature algorithm is unsupported, can revoke a certificate but cannot clear it.
    pub fn revokes(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &ListIssuer,
        now: i64,
    ) -> Option<bool> {
        let serials = self.serials_of(issuer)?;
        if self.issuer != issuer.name && !delegates(certificate).any(|name| name == self.issuer) {
            return None;
        }
        let is_signed = self.is_signed_by(issuer);
        if is_signed != Some(false) && serials.contains(&certificate.serial.to_bytes_be()) {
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
