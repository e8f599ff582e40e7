//! X.509 version 1 certificates, which `openssl x509 -req` creates by default before OpenSSL 3.2.
//!
//! webpki parses only version 3. It is therefore given a copy of the certificate with the version field added, and signature algorithms
//! that check the CA's signature against the original bytes. webpki then applies all of its usual rules to the chain.
//!
//! Only a peer's own certificate is copied, and the copy never has basic constraints. So a version 1 certificate in a peer's chain cannot
//! act as an intermediate CA. The copy is never sent to a peer.

use std::net::IpAddr;

use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode, Encode, Reader, SliceReader, Tag, Tagged};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::prelude::{FromDer, X509Name};

// DER tags, from RFC 5280.
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
pub(super) const SEQUENCE: u8 = 0x30;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const EXTENSIONS: u8 = 0xa3;
/// The encoded version field of a version 3 certificate.
const VERSION_3: &[u8] = &[0xa0, 0x03, 0x02, 0x01, 0x02];
/// The encoded object identifier of `subjectAltName`.
const SUBJECT_ALT_NAME: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x11];

/// A version 1 certificate, with its version 3 copy.
#[derive(Debug)]
pub(super) struct Version1Certificate<'a> {
    /// The bytes that the CA signed.
    signed: &'a [u8],
    /// The corresponding bytes of the copy.
    signed_in_copy: Vec<u8>,
    pub copy: CertificateDer<'static>,
}

impl<'a> Version1Certificate<'a> {
    /// Returns `None` unless `der` is a well-formed version 1 certificate.
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        Self::with_extensions(der, |_| Some(Vec::new()))
    }

    /// Like [`Self::parse`], for a server. Version 1 has no alternative names, so the copy lists the subject's common names as such. The
    /// host name check and the name constraints of the CAs then apply to them.
    pub fn parse_for_server(der: &'a [u8]) -> Option<Self> {
        Self::with_extensions(der, common_names_as_extension)
    }

    fn with_extensions(
        der: &'a [u8],
        extensions_for: fn(subject: &[u8]) -> Option<Vec<u8>>,
    ) -> Option<Self> {
        let [signed, algorithm, signature] = sequence_elements(der)?;
        // Version 1 has exactly these fields. Later versions start with a version field.
        let fields: [_; 6] = sequence_elements(signed)?;
        let [serial, _algorithm, _issuer, _validity, subject, _key] = fields;
        if serial.first() != Some(&INTEGER) {
            return None;
        }
        let parts = [VERSION_3, &fields.concat(), &extensions_for(subject)?];
        let signed_in_copy = encode(SEQUENCE, &parts)?;
        let copy = encode(SEQUENCE, &[&signed_in_copy, algorithm, signature])?;
        Some(Self {
            signed,
            signed_in_copy,
            copy: copy.into(),
        })
    }

    /// Returns a variant of `algorithm` with which the copy can be verified.
    pub fn adapt(
        &self,
        algorithm: &'static dyn SignatureVerificationAlgorithm,
    ) -> OverOriginalBytes<'_> {
        OverOriginalBytes {
            algorithm,
            certificate: self,
        }
    }
}

/// Returns a certificate that rustls can read the public key from: the copy for version 1, and otherwise `der` itself.
pub(super) fn with_readable_key(der: &[u8]) -> CertificateDer<'_> {
    Version1Certificate::parse(der).map_or(der.into(), |certificate| certificate.copy)
}

/// A signature algorithm that verifies the original certificate whenever it is asked to verify the copy.
#[derive(Debug)]
pub(super) struct OverOriginalBytes<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    certificate: &'a Version1Certificate<'a>,
}

impl SignatureVerificationAlgorithm for OverOriginalBytes<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = match message == self.certificate.signed_in_copy {
            true => self.certificate.signed,
            false => message,
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Splits a DER sequence of exactly `N` elements. Each element keeps its tag and length.
pub(super) fn sequence_elements<const N: usize>(der: &[u8]) -> Option<[&[u8]; N]> {
    let sequence = AnyRef::from_der(der).ok()?;
    let mut reader = SliceReader::new(sequence.value()).ok()?;
    let mut elements = [&[][..]; N];
    for element in &mut elements {
        *element = reader.tlv_bytes().ok()?;
    }
    (sequence.tag() == Tag::Sequence && reader.is_finished()).then_some(elements)
}

/// Encodes a DER element whose content is the concatenation of `parts`.
pub(super) fn encode(tag: u8, parts: &[&[u8]]) -> Option<Vec<u8>> {
    let content = parts.concat();
    let element = AnyRef::new(Tag::from_der(&[tag]).ok()?, &content).ok()?;
    element.to_der().ok()
}

/// Encodes an extensions field that has a subject's common names as alternative names. It is empty if there is no common name.
fn common_names_as_extension(subject: &[u8]) -> Option<Vec<u8>> {
    let (_, subject) = X509Name::from_der(subject).ok()?;
    let mut names = Vec::new();
    for name in subject.iter_common_name() {
        let Ok(name) = name.as_str() else { continue };
        names.extend(match name.parse() {
            Ok(IpAddr::V4(address)) => encode(IP_ADDRESS, &[&address.octets()]),
            Ok(IpAddr::V6(address)) => encode(IP_ADDRESS, &[&address.octets()]),
            Err(_) => encode(DNS_NAME, &[name.as_bytes()]),
        }?);
    }
    if names.is_empty() {
        return Some(names);
    }
    let value = encode(OCTET_STRING, &[&encode(SEQUENCE, &[&names])?])?;
    let extension = encode(SEQUENCE, &[SUBJECT_ALT_NAME, &value])?;
    encode(EXTENSIONS, &[&encode(SEQUENCE, &[&extension])?])
}
