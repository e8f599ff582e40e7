//! Requests to services without their envelope. The recipient recognises the service by a first byte, or by the JSON field `what`.

use bytes::Bytes;
use serde_json::{Map, Value};

use crate::peer::control::PeerService::{self, *};

const STREAM_TAG: u8 = 1;
const SHARD_TAG: u8 = 2;
/// Any other name belongs to the management API.
const NAMES: [(PeerService, &str); 4] = [
    (ConsumerActivity, "consumer activity"),
    (StreamAddress, "stream address"),
    (ReceiveAttempt, "attempt"),
    (CloseClient, "close client"),
];

/// Returns the former form of a request.
#[must_use]
pub fn to_request(service: PeerService, body: &[u8]) -> Bytes {
    let start = match (service, NAMES.iter().find(|(named, _)| *named == service)) {
        (StreamRead, _) => vec![STREAM_TAG],
        (ShardRead, _) => vec![SHARD_TAG],
        (_, Some((_, name))) => {
            return [format!(r#"{{"what":"{name}","#).as_bytes(), &body[1..]]
                .concat()
                .into();
        }
        _ => Vec::new(),
    };
    [&start, body].concat().into()
}

/// Returns the service and the body of such a request.
#[must_use]
pub fn from_request(request: Bytes) -> (PeerService, Bytes) {
    match request.first() {
        Some(&STREAM_TAG) => (StreamRead, request.slice(1..)),
        Some(&SHARD_TAG) => (ShardRead, request.slice(1..)),
        _ => {
            let fields: Map<String, Value> = serde_json::from_slice(&request).unwrap_or_default();
            let named = NAMES
                .iter()
                .find(|(_, name)| fields.get("what").is_some_and(|what| what == name));
            (named.map_or(Management, |(service, _)| *service), request)
        }
    }
}

/// Returns the bytes that precede a service's response.
#[must_use]
pub fn response_prefix(service: PeerService) -> &'static [u8] {
    match service {
        ShardRead => &[SHARD_TAG],
        _ => &[],
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn requests_have_the_released_form() {
        let cases: [(_, &[u8], &[u8]); 4] = [
            (StreamRead, b"\x07", b"\x01\x07"),
            (ShardRead, b"\x07", b"\x02\x07"),
            (
                CloseClient,
                br#"{"session":7}"#,
                br#"{"what":"close client","session":7}"#,
            ),
            (Management, br#"{"what":"close"}"#, br#"{"what":"close"}"#),
        ];
        for (service, body, released) in cases {
            assert_eq!(to_request(service, body), released);
            assert_eq!(from_request(Bytes::from_static(released)).0, service);
        }
    }
}
