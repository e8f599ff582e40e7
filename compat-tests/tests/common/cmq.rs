//! A minimal client for Tencent's CMQ over plain HTTP, which signs requests as its SDKs do. It is the simplest way to use queues without
//! AMQP.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use compat_tests::eventually;
use ring::hmac;
use serde_json::{Value, json};

use super::{RESPONSE_TIMEOUT, web};

const PATH: &str = "/v2/index.php";

/// An access key.
#[derive(Clone)]
pub struct AccessKey {
    pub id: String,
    pub secret: String,
}

pub fn percent_encode(text: &str) -> String {
    let bytes = text.bytes().map(|byte| match byte {
        byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
            char::from(byte).to_string()
        }
        byte => format!("%{byte:02X}"),
    });
    bytes.collect()
}

/// Returns the response body, or `None` if the connection fails or breaks.
fn get(host: &str, query: &str) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(host).ok()?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT * 2)).ok()?;
    let head = format!("GET {PATH}?{query} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let end = response.windows(4).position(|four| four == b"\r\n\r\n")?;
    Some(response.split_off(end + 4))
}

impl AccessKey {
    /// Creates a key for `guest` through the management API at `address`.
    pub fn create(address: &str) -> Self {
        let request_body = json!({"user": "guest", "vhost": "/"}).to_string();
        // A new cluster needs a moment to enable the feature level for access keys.
        let body = eventually(RESPONSE_TIMEOUT, || {
            let stream = TcpStream::connect(address).expect("connected");
            let (path, user) = ("/api/leveret/keys", Some("guest:guest"));
            let (status, body) = web::send(stream, "POST", path, user, &request_body);
            (status == 200).then_some(body)
        });
        let created: Value = serde_json::from_str(&body).expect("JSON");
        let text = |name: &str| created[name].as_str().expect("a text").to_owned();
        Self {
            id: text("id"),
            secret: text("secret"),
        }
    }

    /// Sends an action to `host` (with its port) and returns the response, or `None` if the node is unreachable.
    pub fn request(&self, host: &str, action: &str, params: &[(String, String)]) -> Option<Value> {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("a time");
        let common = [
            ("Action", action.to_owned()),
            ("SecretId", self.id.clone()),
            ("SignatureMethod", "HmacSHA256".to_owned()),
            ("Timestamp", now.as_secs().to_string()),
            ("Nonce", rand::random::<u32>().to_string()),
        ];
        let common = common.map(|(name, value)| (name.to_owned(), value));
        let mut all: Vec<(String, String)> =
            common.into_iter().chain(params.iter().cloned()).collect();
        all.sort();
        let plain: Vec<String> = all
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let text = format!("GET{host}{PATH}?{}", plain.join("&"));
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        let signature = web::base64(hmac::sign(&key, text.as_bytes()).as_ref());
        all.push(("Signature".to_owned(), signature));
        let pairs = all
            .iter()
            .map(|(name, value)| format!("{name}={}", percent_encode(value)));
        let response = get(host, &pairs.collect::<Vec<_>>().join("&"))?;
        serde_json::from_slice(&response).ok()
    }

    /// Sends an action, asserts that it succeeds, and returns the response.
    pub fn request_ok(&self, host: &str, action: &str, params: &[(String, String)]) -> Value {
        let response = self.request(host, action, params).expect("an answer");
        assert_eq!(response["code"], 0, "{action}: {response}");
        response
    }
}

/// Parameters of a request.
pub fn cmq_params<const N: usize>(pairs: [(&str, &str); N]) -> Vec<(String, String)> {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    pairs.into_iter().map(owned).collect()
}

/// Parameters of a request, with a list encoded as `name.1`, `name.2` and so on.
pub fn cmq_params_with_list<const N: usize>(
    pairs: [(&str, &str); N],
    name: &str,
    items: &[String],
) -> Vec<(String, String)> {
    let list = (1..).zip(items);
    let list = list.map(|(at, item)| (format!("{name}.{at}"), item.clone()));
    cmq_params(pairs).into_iter().chain(list).collect()
}
