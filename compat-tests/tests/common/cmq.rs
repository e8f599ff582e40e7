//! Tencent's CMQ over plain HTTP: requests signed as its SDKs sign them, answers of JSON. The shortest way to queues without AMQP.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use compat_tests::eventually;
use ring::hmac;
use serde_json::{Value, json};

use super::{PATIENCE, web};

const PATH: &str = "/v2/index.php";

/// An access key.
#[derive(Clone)]
pub struct Key {
    pub id: String,
    pub secret: String,
}

pub fn encoded(text: &str) -> String {
    let bytes = text.bytes().map(|byte| match byte {
        byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
            char::from(byte).to_string()
        }
        byte => format!("%{byte:02X}"),
    });
    bytes.collect()
}

/// The body of an answer; `None` if nobody is there, or leaves before it is whole.
fn get(host: &str, query: &str) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(host).ok()?;
    stream.set_read_timeout(Some(PATIENCE * 2)).ok()?;
    let head = format!("GET {PATH}?{query} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).ok()?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok()?;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n")?;
    Some(answer.split_off(end + 4))
}

impl Key {
    /// A new key of guest's, made by the management API at this address.
    pub fn make(address: &str) -> Self {
        let wanted = json!({"user": "guest", "vhost": "/"}).to_string();
        // A cluster that has just begun agrees to know keys in a moment.
        let body = eventually(PATIENCE, || {
            let stream = TcpStream::connect(address).expect("connected");
            let (path, user) = ("/api/leveret/keys", Some("guest:guest"));
            let (status, body) = web::send(stream, "POST", path, user, &wanted);
            (status == 200).then_some(body)
        });
        let made: Value = serde_json::from_str(&body).expect("JSON");
        let text = |name: &str| made[name].as_str().expect("a text").to_owned();
        Self {
            id: text("id"),
            secret: text("secret"),
        }
    }

    /// What `host`, with its port, answers to an action; `None` if it is not there any more.
    pub fn ask(&self, host: &str, action: &str, more: &[(String, String)]) -> Option<Value> {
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
            common.into_iter().chain(more.iter().cloned()).collect();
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
            .map(|(name, value)| format!("{name}={}", encoded(value)));
        let answer = get(host, &pairs.collect::<Vec<_>>().join("&"))?;
        serde_json::from_slice(&answer).ok()
    }

    /// The answer of a node that is there, to an action that succeeds.
    pub fn good(&self, host: &str, action: &str, more: &[(String, String)]) -> Value {
        let answer = self.ask(host, action, more).expect("an answer");
        assert_eq!(answer["code"], 0, "{action}: {answer}");
        answer
    }
}

/// Parameters of a request.
pub fn with<const N: usize>(pairs: [(&str, &str); N]) -> Vec<(String, String)> {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    pairs.into_iter().map(owned).collect()
}

/// The same and a list, as `msgBody.1`.
pub fn with_list<const N: usize>(
    pairs: [(&str, &str); N],
    name: &str,
    items: &[String],
) -> Vec<(String, String)> {
    let list = (1..).zip(items);
    let list = list.map(|(at, item)| (format!("{name}.{at}"), item.clone()));
    with(pairs).into_iter().chain(list).collect()
}
