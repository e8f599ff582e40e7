//! Explains why a certificate was refused. rustls describes most causes only by the name of an enum variant.

use std::io;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::name::{CertificateInfo, format_timestamp};
use super::secret::UNKNOWN_KEY;
use super::{TlsMismatch, files, verify};

/// The maximum number of characters of a subject or issuer in a message. An unauthenticated peer chooses these names.
const NAME_CHARS_MAX: usize = 200;
const UNSUPPORTED_ALGORITHM: &str =
    "it or a CA in its chain uses an unsupported type of key or signature, such as SHA-1";

/// This node refused a peer's certificate, or the peer did not send a required one.
#[derive(Debug, thiserror::Error)]
#[error("{certificate} is refused: {cause}")]
pub struct CertificateRefused {
    /// A phrase that identifies the certificate.
    certificate: String,
    /// The cause, as a sentence about "it".
    pub cause: String,
    /// Whether trusting another CA could resolve the problem.
    pub unknown_issuer: bool,
}

impl CertificateRefused {
    /// Returns the refusal that caused the error of a handshake, if any.
    #[must_use]
    pub fn find(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    fn new(error: &CertificateError, der: Option<&CertificateDer<'_>>) -> Self {
        let shorten = |name: &str| name.chars().take(NAME_CHARS_MAX).collect::<String>();
        let certificate = match der.and_then(CertificateInfo::from_der) {
            Some(info) => format!(
                "the certificate '{}' issued by '{}'",
                shorten(&info.subject),
                shorten(&info.issuer)
            ),
            None => "the peer's certificate".to_owned(),
        };
        let unsupported = der.and_then(files::rejection_reason);
        Self {
            certificate,
            cause: unsupported.map_or_else(|| cause(error), str::to_owned),
            unknown_issuer: unsupported.is_none() && *error == CertificateError::UnknownIssuer,
        }
    }
}

/// Replaces an error that is about a certificate with a readable one. `presented` is the peer's certificate.
pub(super) fn explain(error: io::Error, presented: Option<&CertificateDer<'_>>) -> io::Error {
    readable_error(&error, presented).unwrap_or(error)
}

/// Formats an error, in plain words if it or one of its sources is about a certificate. In TLS 1.3, a client learns only after the
/// handshake that the server refused its certificate, so errors from reading a connection need this too.
#[must_use]
pub fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let readable = causes.find_map(|cause| readable_error(cause.downcast_ref()?, None));
    readable.map_or_else(|| error.to_string(), |readable| readable.to_string())
}

/// Returns whether an error says that this node or its peer has refused the other's certificate.
#[must_use]
pub fn is_about_certificate(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref().is_some_and(|error| {
        CertificateRefused::find(error).is_some() || alert_text(error).is_some()
    })
}

fn readable_error(error: &io::Error, presented: Option<&CertificateDer<'_>>) -> Option<io::Error> {
    if let Some(text) = alert_text(error) {
        return Some(io::Error::new(error.kind(), text));
    }
    let refused = match error.get_ref()?.downcast_ref()? {
        // Only the verifier of raw keys records no certificate.
        Error::InvalidCertificate(cause) if *cause == UNKNOWN_KEY && presented.is_none() => {
            return Some(io::Error::new(error.kind(), TlsMismatch::WrongSecret));
        }
        Error::InvalidCertificate(cause) => CertificateRefused::new(cause, presented),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            return Some(io::Error::new(error.kind(), TlsMismatch::WithoutTls));
        }
        Error::NoCertificatesPresented => CertificateRefused {
            certificate: "the peer".to_owned(),
            cause: "it sent no certificate".to_owned(),
            unknown_issuer: false,
        },
        _ => return None,
    };
    Some(io::Error::new(error.kind(), refused))
}

/// Describes the alerts with which a peer refuses this node's certificate.
fn alert_text(error: &io::Error) -> Option<String> {
    use AlertDescription::*;
    let alerts = [
        (UnknownCA, "it does not trust the CA"),
        (
            CertificateExpired,
            "the certificate has expired or is not valid yet",
        ),
        (CertificateRevoked, "the certificate is revoked"),
        (CertificateRequired, "this node sent none"),
        (DecryptError, "a signature is invalid"),
        (
            UnsupportedCertificate,
            "the certificate's type or key usage is unsuitable",
        ),
        (BadCertificate, "its log may give the cause"),
        (CertificateUnknown, "its log may give the cause"),
    ];
    // The texts are compared, because the HTTP/2 library keeps only the text of an I/O error.
    let text = error.to_string();
    let is_received = |alert| Error::AlertReceived(alert).to_string() == text;
    let (_, cause) = alerts.into_iter().find(|(alert, _)| is_received(*alert))?;
    Some(format!("the peer refused this node's certificate: {cause}"))
}

fn cause(error: &CertificateError) -> String {
    use CertificateError::*;
    let date = |time: &UnixTime| format_timestamp(time.as_secs().try_into().unwrap_or_default());
    let text = match error {
        ExpiredContext { not_after, .. } => {
            return format!("it or a CA in its chain expired at {}", date(not_after));
        }
        NotValidYetContext { not_before, .. } => {
            let start = date(not_before);
            return format!("it or a CA in its chain is not valid before {start}");
        }
        NotValidForNameContext { expected, .. } => {
            return format!(
                "it is not valid for the host name {}; version 3 must have that name in subjectAltName, and version 1 as its common name",
                expected.to_str()
            );
        }
        Revoked => "it or a CA in its chain is revoked",
        UnknownRevocationStatus => {
            "there is no current revocation list for it or for a CA in its chain, or its file in the trust store lacks its CA"
        }
        NotValidForName => "it is not valid for the host name",
        Expired | NotValidYet => "it or a CA in its chain is outside its validity period",
        UnknownIssuer => "it is from a CA that is not trusted, or an intermediate CA is missing",
        BadEncoding => "it or a CA in its chain is malformed",
        BadSignature => {
            "a signature is invalid: the named CA did not sign it, or the peer does not have its private key"
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "its extended key usage, or that of a CA in its chain, does not allow this use (clientAuth or serverAuth)"
        }
        UnsupportedSignatureAlgorithmContext { .. }
        | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => UNSUPPORTED_ALGORITHM,
        Other(other) => webpki_cause(other.0.downcast_ref()),
        _ if *error == verify::CHAIN_TOO_LONG => {
            "its chain has more intermediate CAs than the `depth` setting allows"
        }
        _ => webpki_cause(None),
    };
    text.to_owned()
}

/// Describes the errors of webpki for which rustls has no variant of its own.
fn webpki_cause(error: Option<&webpki::Error>) -> &'static str {
    use webpki::Error::*;
    match error {
        Some(UnsupportedCertVersion) => {
            "no trusted CA was found for it, and a certificate in its chain is not X.509 version 3, which an intermediate CA must be"
        }
        Some(EndEntityUsedAsCa) => "an issuer in its chain is not a CA",
        Some(CaUsedAsEndEntity) => {
            "it is a CA's certificate; create one with `basicConstraints=CA:FALSE`"
        }
        Some(PathLenConstraintViolated) => "its chain is longer than one of its CAs allows",
        Some(NameConstraintViolation) => {
            "a CA in its chain may not issue certificates for its name"
        }
        Some(UnsupportedCriticalExtension) => {
            "it or a CA in its chain has an unsupported critical extension"
        }
        Some(
            UnsupportedSignatureAlgorithmContext(_)
            | UnsupportedSignatureAlgorithmForPublicKeyContext(_),
        ) => UNSUPPORTED_ALGORITHM,
        Some(
            MaximumPathDepthExceeded
            | MaximumPathBuildCallsExceeded
            | MaximumSignatureChecksExceeded,
        ) => "its chain has too many certificates",
        _ => "it or a CA in its chain is invalid; `openssl verify` may show why",
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn alerts_about_certificates_are_described_and_other_errors_are_unchanged() {
        let alert = Error::AlertReceived(AlertDescription::UnknownCA);
        for error in [io::Error::other(alert.to_string()), io::Error::other(alert)] {
            let expected = "the peer refused this node's certificate: it does not trust the CA";
            assert_eq!(describe_error(&error), expected);
        }
        assert_eq!(describe_error(&io::Error::other("reset")), "reset");
    }
}
