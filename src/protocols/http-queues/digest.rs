//! The MD5 digests with which clients check that a message arrived intact. They provide no security.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use md5::{Digest, Md5};

use super::attributes::Attribute;
use super::md5_lanes::{LANES, digests, is_worthwhile};

/// Formats a digest in hexadecimal, as clients expect it.
pub fn hex(digest: [u8; 16], buffer: &mut [u8; 32]) -> &str {
    HEXLOWER.encode_mut_str(&digest, buffer)
}

/// Returns the digest of a body.
pub fn of_body(body: &str) -> [u8; 16] {
    Md5::digest(body).into()
}

/// Returns the digests of a batch's bodies, in the same order.
pub fn of_bodies<'a>(bodies: impl Iterator<Item = &'a str>) -> Vec<[u8; 16]> {
    let bodies: Vec<_> = bodies.map(str::as_bytes).collect();
    match bodies.len() <= LANES && is_worthwhile(&bodies) {
        true => digests(&bodies).collect(),
        false => bodies.iter().map(|body| Md5::digest(body).into()).collect(),
    }
}

/// Returns the digest of message attributes, or `None` if there are none. For each attribute in name order, it covers the name, the type,
/// one byte for string or binary, and the value. Name, type and value are prefixed with their lengths.
pub fn of_attributes(attributes: &BTreeMap<String, Attribute>) -> Option<String> {
    if attributes.is_empty() {
        return None;
    }
    let mut digest = Md5::new();
    let part = |digest: &mut Md5, bytes: &[u8]| {
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        digest.update(length.to_be_bytes());
        digest.update(bytes);
    };
    for (name, attribute) in attributes {
        part(&mut digest, name.as_bytes());
        part(&mut digest, attribute.kind.as_bytes());
        digest.update([if attribute.binary { 2 } else { 1 }]);
        part(&mut digest, &attribute.value);
    }
    Some(HEXLOWER.encode(&digest.finalize()))
}

#[cfg(test)]
mod test {
    use super::*;

    fn attribute(kind: &str, value: &[u8]) -> Attribute {
        Attribute {
            kind: kind.to_owned(),
            binary: kind.starts_with("Binary"),
            value: value.to_vec(),
        }
    }

    #[test]
    fn digests_match_those_of_the_clients() {
        assert_eq!(
            hex(of_body("hello world"), &mut [0; 32]),
            "5eb63bbbe01eeed093cb22bb8f5acdc3"
        );
        let mut attributes = BTreeMap::new();
        assert_eq!(of_attributes(&attributes), None);
        attributes.insert("n".to_owned(), attribute("Number.int", b"42"));
        let digest = of_attributes(&attributes).unwrap();
        assert_eq!(digest, "3b99c059e6bafef8133881a6b05a084f");
        attributes.insert("b".to_owned(), attribute("Binary", &[0, 1]));
        attributes.insert("a.s".to_owned(), attribute("String", "héllo".as_bytes()));
        let digest = of_attributes(&attributes).unwrap();
        assert_eq!(digest, "1ab40e26a7d52459630be4f7beee634b");
        let trace = attribute("String", b"Root=1-5759e988-bd862e3fe1be46a994272793");
        let system = BTreeMap::from([("AWSTraceHeader".to_owned(), trace)]);
        let digest = of_attributes(&system).unwrap();
        assert_eq!(digest, "62a56dd927315f2b2e12832b84617ea5");
    }
}
