//! A minimal client for Amazon SQS over plain HTTP: the query protocol with Signature Version 4.

use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use ring::{digest, hmac};

use super::RESPONSE_TIMEOUT;
use super::cmq::{AccessKey, percent_encode};

const SCOPE: [&str; 3] = ["us-east-1", "sqs", "aws4_request"];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a string");
        text
    })
}

fn sha256(text: &str) -> String {
    hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

/// Sends an action to `host` (with its port). Returns the response, with its XML body, if the status is 200.
pub fn try_call(
    key: &AccessKey,
    host: &str,
    action: &str,
    params: &[(&str, &str)],
) -> Option<String> {
    Some(raw_response(key, host, action, params))
        .filter(|response| response.starts_with("HTTP/1.1 200"))
}

/// Sends an action and returns the complete response, including the HTTP headers.
pub fn raw_response(key: &AccessKey, host: &str, action: &str, params: &[(&str, &str)]) -> String {
    let mut stream = TcpStream::connect(host).expect("connected");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("a limit");
    let request = request(key, host, action, params);
    stream.write_all(request.as_bytes()).expect("sent");
    let mut raw_response = String::new();
    stream.read_to_string(&mut raw_response).expect("an answer");
    raw_response
}

/// The current time in UTC, as `20270131T120000Z`.
fn timestamp() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let seconds = now.expect("a time after 1970").as_secs();
    let (mut year, mut month, mut day) = (1970_u64, 1, seconds / 86_400);
    loop {
        let leap =
            year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let days = match month {
            2 => 28 + u64::from(leap),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        if day < days {
            break;
        }
        (year, month, day) = (year + month / 12, month % 12 + 1, day - days);
    }
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!(
        "{year}{month:02}{:02}T{hour:02}{minute:02}{second:02}Z",
        day + 1
    )
}

/// The signed HTTP request for an action.
pub fn request(key: &AccessKey, host: &str, action: &str, params: &[(&str, &str)]) -> String {
    let now = timestamp();
    let day = &now[..8];
    let common = [("Action", action), ("Version", "2012-11-05")];
    let all = common.iter().chain(params);
    let mut all: Vec<String> = all
        .map(|(name, value)| format!("{}={}", percent_encode(name), percent_encode(value)))
        .collect();
    all.sort();
    let query = all.join("&");
    let canonical = format!(
        "GET\n/\n{query}\nhost:{host}\nx-amz-date:{now}\n\nhost;x-amz-date\n{}",
        sha256("")
    );
    let scope = format!("{day}/{}", SCOPE.join("/"));
    let text = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", sha256(&canonical));
    let first = format!("AWS4{}", key.secret).into_bytes();
    let secret = std::iter::once(&day).chain(&SCOPE);
    let secret = secret.fold(first, |key, part| hmac(&key, part));
    let signature = hex(&hmac(&secret, &text));
    let id = &key.id;
    format!(
        "GET /?{query} HTTP/1.1\r\nHost: {host}\r\nX-Amz-Date: {now}\r\nConnection: close\r\nAuthorization: AWS4-HMAC-SHA256 \
         Credential={id}/{scope}, SignedHeaders=host;x-amz-date, Signature={signature}\r\n\r\n"
    )
}

/// The text of the first element of this name.
pub fn text_of<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = response.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
}
