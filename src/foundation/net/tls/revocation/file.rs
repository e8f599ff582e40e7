//! Finds every revocation list in a file, which may be several files in PEM or DER that were joined in any way.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_parser::parse_x509_certificate;

use super::list::RevocationList;

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";
/// The ends of the PEM labels of content that is certainly no list.
const OTHER_LABELS: [&[u8]; 4] = [b" KEY", b" PARAMETERS", b" REQUEST", b"TRUSTED CERTIFICATE"];

fn split_at<'a>(bytes: &'a [u8], marker: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = bytes
        .windows(marker.len())
        .position(|part| part == marker)?;
    Some((&bytes[..at], &bytes[at + marker.len()..]))
}

/// Reads the list or the certificate at the start of `bytes`, and returns the rest.
fn read_der<'a>(bytes: &'a [u8], lists: &mut Vec<RevocationList>) -> Option<&'a [u8]> {
    let Some(list) = RevocationList::parse(bytes) else {
        return parse_x509_certificate(bytes).ok().map(|(rest, _)| rest);
    };
    let rest = &bytes[list.der.len()..];
    lists.push(list);
    Some(rest)
}

/// Reads the PEM block whose label is at the start of `bytes`, whatever that label is. Returns the rest.
fn read_block<'a>(bytes: &'a [u8], lists: &mut Vec<RevocationList>) -> Option<&'a [u8]> {
    let (label, rest) = split_at(bytes, DASHES)?;
    let (body, rest) = split_at(rest, END).filter(|(body, _)| split_at(body, BEGIN).is_none())?;
    if !OTHER_LABELS.iter().any(|other| label.ends_with(other)) {
        let digits: Vec<u8> = body
            .iter()
            .copied()
            .filter(|byte| !byte.is_ascii_whitespace())
            .collect();
        let der = STANDARD.decode(digits).ok()?;
        let mut der = &der[..];
        while !der.is_empty() {
            der = read_der(der, lists)?;
        }
    }
    Some(split_at(rest, DASHES).map_or(&[], |(_, rest)| rest))
}

/// Returns the lists, and the problem if a part of the file is unreadable. Certificates, keys and text between PEM blocks are ignored.
pub(super) fn read_lists(mut bytes: &[u8]) -> (Vec<RevocationList>, Option<&'static str>) {
    let (mut lists, mut has_content, mut is_damaged) = (Vec::new(), false, false);
    while let Some((first, after_first)) = bytes.split_first() {
        let read = match bytes.strip_prefix(BEGIN) {
            Some(block) => read_block(block, &mut lists).ok_or(true),
            // After an unreadable part, the parser would try each byte of it.
            None if *first == b'0' && !is_damaged => read_der(bytes, &mut lists).ok_or(false),
            None => Err(bytes.starts_with(END)
                || (first.is_ascii_control() && !first.is_ascii_whitespace())),
        };
        has_content |= read.is_ok();
        is_damaged |= read == Err(true);
        bytes = read.unwrap_or(after_first);
    }
    let problem = match (has_content, is_damaged) {
        (false, _) => Some("it is not a certificate revocation list in PEM or DER"),
        (true, true) => Some("a part of it is not a certificate revocation list in PEM or DER"),
        (true, false) => None,
    };
    (lists, problem)
}

#[cfg(test)]
mod test {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair,
        date_time_ymd,
    };

    use super::*;

    #[test]
    fn every_list_of_a_file_is_read_or_the_file_has_a_problem() {
        let (key, params) = (KeyPair::generate().unwrap(), CertificateParams::default());
        let (certificate, key_pem) = (params.self_signed(&key).unwrap(), key.serialize_pem());
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&Issuer::new(params, key)).unwrap();
        let (text, certificate_pem) = (list.pem().unwrap(), certificate.pem());
        let (pem, der, mark) = (text.as_bytes(), &list.der()[..], "\u{feff}".as_bytes());
        let (mislabelled, windows) = (
            text.replace("X509 CRL", "CERTIFICATE"),
            text.replace('\n', "\r\n"),
        );
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let cases: [(&[&[u8]], usize, bool); 14] = [
            (&[pem.trim_ascii_end(), pem.trim_ascii_end()], 2, false),
            (&[mark, pem, mark, windows.as_bytes()], 2, false),
            (&[der, der, b"\n", der], 3, false),
            (&[pem, der, pem], 3, false),
            (
                &[b"Last Update: 2020\n", pem, b"Serial Number: 0A\n", pem],
                2,
                false,
            ),
            (&[mislabelled.as_bytes()], 1, false),
            (
                &[
                    certificate_pem.as_bytes(),
                    key_pem.as_bytes(),
                    certificate.der(),
                ],
                0,
                false,
            ),
            (&[pem, &pem[..100]], 1, true),
            (&[&pem[..100], pem], 1, true),
            (&[&pem[100..], pem], 1, true),
            (&[der, &der[..100]], 1, true),
            (
                &[b"-----BEGIN PKCS7-----\nMAA=\n-----END PKCS7-----\n", pem],
                1,
                true,
            ),
            (&[&utf16], 0, true),
            (&[], 0, true),
        ];
        for (number, (parts, count, has_problem)) in cases.into_iter().enumerate() {
            let (lists, problem) = read_lists(&parts.concat());
            assert_eq!(
                (lists.len(), problem.is_some()),
                (count, has_problem),
                "case {number}"
            );
        }
    }
}
