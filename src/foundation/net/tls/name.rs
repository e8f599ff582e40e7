//! Derives a user name from a client certificate, as RabbitMQ does.
//!
//! Distinguished names are written as in RFC 4514, with the last component first: `O=acme,CN=client`. Only verified certificates are used
//! for user names.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use leveret_base::{TimeFormat, UtcTime};
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The certificate field that provides the user name (`ssl_cert_login_from`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameFrom {
    /// The subject, in full.
    #[default]
    DistinguishedName,
    /// The subject's common names, joined by commas.
    CommonName,
    /// A subject alternative name: its type, and its zero-based index among the names of that type.
    AlternativeName(AlternativeName, usize),
}

/// A kind of alternative name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AlternativeName {
    /// A host name.
    #[default]
    Dns,
    /// An IP address.
    Ip,
    /// An e-mail address.
    Email,
    /// A URI.
    Uri,
    /// An `otherName` entry, as text.
    Other,
}

/// The displayed details of a client certificate, and the user that it identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// Its subject.
    pub subject: String,
    /// Its issuer.
    pub issuer: String,
    /// Its serial number, decimal.
    pub serial: String,
    /// Its validity period, as in `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub validity: String,
    /// The user name. `None` if the certificate lacks the configured field.
    pub user: Option<String>,
}

impl PeerCertificate {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    #[must_use]
    pub fn new(certificate: &CertificateDer<'_>, from: NameFrom) -> Option<Self> {
        let (_, certificate) = parse_x509_certificate(certificate).ok()?;
        let validity = certificate.validity();
        Some(Self {
            subject: format_name(certificate.subject()),
            issuer: format_name(certificate.issuer()),
            serial: certificate.serial.to_string(),
            validity: format!(
                "{} - {}",
                format_timestamp(validity.not_before.timestamp()),
                format_timestamp(validity.not_after.timestamp())
            ),
            user: user(&certificate, from).filter(|name| !name.is_empty()),
        })
    }
}

/// The displayed details of a listener's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Its subject.
    pub subject: String,
    /// Its issuer.
    pub issuer: String,
    /// Its serial number, decimal.
    pub serial: String,
    /// Its validity period, as in [`PeerCertificate`].
    pub validity: String,
    /// Its expiry time, in seconds since the Unix epoch.
    pub expires_s: i64,
}

impl CertificateInfo {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_der(certificate: &CertificateDer<'_>) -> Option<Self> {
        let peer = PeerCertificate::new(certificate, NameFrom::default())?;
        let (_, certificate) = parse_x509_certificate(certificate).ok()?;
        Some(Self {
            subject: peer.subject,
            issuer: peer.issuer,
            serial: peer.serial,
            validity: peer.validity,
            expires_s: certificate.validity().not_after.timestamp(),
        })
    }
}

pub(super) fn format_timestamp(seconds: i64) -> String {
    let seconds = u64::try_from(seconds).unwrap_or_default();
    UtcTime(Duration::from_secs(seconds), TimeFormat::Rfc3339).to_string()
}

fn user(certificate: &X509Certificate<'_>, from: NameFrom) -> Option<String> {
    match from {
        NameFrom::DistinguishedName => Some(format_name(certificate.subject())),
        NameFrom::CommonName => {
            let names = certificate.subject().iter_common_name();
            let names: Vec<String> = names.filter_map(text).collect();
            Some(names.join(","))
        }
        NameFrom::AlternativeName(kind, index) => {
            let extension = certificate.subject_alternative_name().ok()??;
            let names = extension.value.general_names.iter();
            names
                .filter_map(|name| alternative_name(name, kind))
                .nth(index)
        }
    }
}

fn alternative_name(name: &GeneralName<'_>, kind: AlternativeName) -> Option<String> {
    match (kind, name) {
        (AlternativeName::Dns, GeneralName::DNSName(text))
        | (AlternativeName::Email, GeneralName::RFC822Name(text))
        | (AlternativeName::Uri, GeneralName::URI(text)) => Some((*text).to_owned()),
        (AlternativeName::Ip, GeneralName::IPAddress(bytes)) => {
            if let Ok(v4) = <[u8; 4]>::try_from(*bytes) {
                return Some(Ipv4Addr::from(v4).to_string());
            }
            let v6 = <[u8; 16]>::try_from(*bytes).ok()?;
            Some(Ipv6Addr::from(v6).to_string())
        }
        (AlternativeName::Other, GeneralName::OtherName(_, value)) => {
            // [0] EXPLICIT around a string: tag and length (both short) twice, then the text.
            let text = value.get(4..).unwrap_or_default();
            std::str::from_utf8(text).ok().map(str::to_owned)
        }
        _ => None,
    }
}

fn text(part: &AttributeTypeAndValue<'_>) -> Option<String> {
    if let Ok(text) = part.as_str() {
        return Some(text.to_owned());
    }
    std::str::from_utf8(part.as_slice()).ok().map(str::to_owned)
}

/// Returns a name without the differences that RFC 5280 ignores: string types, case and spaces.
pub(super) fn comparable_name(name: &X509Name<'_>) -> String {
    name.to_string().to_lowercase().split_whitespace().collect()
}

/// Formats a name as in RFC 4514, with RabbitMQ's attribute names.
fn format_name(name: &X509Name<'_>) -> String {
    let parts: Vec<String> = name
        .iter_rdn()
        .map(|part| {
            let pairs = part.iter().map(|pair| {
                let kind = pair.attr_type().to_id_string();
                format!(
                    "{}={}",
                    attribute_name(&kind),
                    escape(&text(pair).unwrap_or_default())
                )
            });
            pairs.collect::<Vec<_>>().join("+")
        })
        .collect();
    parts.into_iter().rev().collect::<Vec<_>>().join(",")
}

fn attribute_name(kind: &str) -> &str {
    match kind {
        "2.5.4.3" => "CN",
        "2.5.4.4" => "SN",
        "2.5.4.5" => "SERIALNUMBER",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "2.5.4.12" => "TITLE",
        "2.5.4.42" => "GIVENNAME",
        "2.5.4.43" => "INITIALS",
        "2.5.4.44" => "GENERATIONQUALIFIER",
        "2.5.4.65" => "PSEUDONYM",
        "0.9.2342.19200300.100.1.1" => "UID",
        "0.9.2342.19200300.100.1.25" => "DC",
        "1.2.840.113549.1.9.1" => "EMAILADDRESS",
        other => other,
    }
}

fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let last = text.chars().count().saturating_sub(1);
    for (at, c) in text.chars().enumerate() {
        match c {
            ',' | '+' | '"' | '\\' | '<' | '>' | ';' => {
                out.push('\\');
                out.push(c);
            }
            ' ' if at == 0 || at == last => out.push_str("\\ "),
            '#' if at == 0 => out.push_str("\\#"),
            c if u32::from(c) < 32 || u32::from(c) == 127 => {
                out.push_str(&format!("\\{:02X}", u32::from(c)));
            }
            c => out.push(c),
        }
    }
    out
}
