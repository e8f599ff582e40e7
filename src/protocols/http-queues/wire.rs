//! A received request, and detection of which of the four protocols it uses.
//!
//! | Request | Protocol |
//! | --- | --- |
//! | Path `/v2/index.php` | CMQ |
//! | Header `X-Amz-Target` | SQS, JSON |
//! | Parameters with `Version=2010-03-31`, a signature for `sns`, or an unsigned SNS link | SNS |
//! | Any other parameters | SQS, query |
//!
//! `Content-Type` is ignored, because some SDKs send forms without it.

use std::net::SocketAddr;

use axum::http::{HeaderMap, HeaderName, Method, header, request};
use bytes::Bytes;
use serde_json::{Map, Value};

use super::signer_cache::KeyHolder;
use super::sns;
use leveret_http::url::decode;

/// The only path of the CMQ API.
const CMQ_PATH: &str = "/v2/index.php";
static TARGET: HeaderName = HeaderName::from_static("x-amz-target");
static TRACE: HeaderName = HeaderName::from_static("x-amzn-trace-id");
const TRACE_BYTES_MAX: usize = 1024;
/// The largest valid request has about 500 parameters. They are decoded before the signature is checked.
const PARAMETERS_MAX: usize = 2000;
/// Completes a sentence about the parameters of a request that is [malformed](QueueRequest::malformed).
pub const MALFORMED_PARAMETERS: &str = "are not URL-encoded UTF-8, or there are more than 2,000";
pub const SNS_VERSION: &str = "2010-03-31";
pub const SQS_VERSION: &str = "2012-11-05";

/// The protocol of a request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireProtocol {
    /// Parameters in, JSON out, always 200.
    Cmq,
    /// JSON in, JSON out.
    SqsJson,
    /// Parameters in, XML out.
    SqsQuery,
    /// Parameters in, XML out, with SNS's element names.
    Sns,
}

/// A request with its complete body.
#[derive(Debug)]
pub struct QueueRequest {
    /// Its method.
    pub method: Method,
    /// The path as sent, not decoded.
    pub path: String,
    /// The query string as sent.
    pub query: String,
    /// The Host header, with a port if it names one.
    pub host: String,
    /// The listener's scheme, `http` or `https`.
    pub scheme: &'static str,
    /// Decoded parameters, in order: those of the query string, then those of a form.
    pub parameters: Vec<(String, String)>,
    /// Some parameters could not be decoded or exceed the limit, and are missing.
    pub malformed: bool,
    /// The header `X-Amz-Target`.
    pub target: Option<String>,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body as sent.
    pub body: Bytes,
    /// The client's address.
    pub peer: SocketAddr,
    /// The sender of a request that the node itself makes, which has no signature.
    pub authenticated: Option<Box<KeyHolder>>,
}

/// Returns a successful result of an SNS or CMQ action with these fields.
pub fn respond_with<E>(fields: Value) -> Result<Map<String, Value>, E> {
    match fields {
        Value::Object(fields) => Ok(fields),
        _ => Ok(Map::new()),
    }
}

impl QueueRequest {
    /// Parses a request.
    pub fn new(parts: request::Parts, body: Bytes, scheme: &'static str, peer: SocketAddr) -> Self {
        let host = parts.headers.get(header::HOST);
        let host = host.and_then(|host| host.to_str().ok()).map(str::to_owned);
        let authority = parts.uri.authority().map(ToString::to_string);
        let mut request = Self {
            method: parts.method,
            path: parts.uri.path().to_owned(),
            query: parts.uri.query().unwrap_or_default().to_owned(),
            host: host.or(authority).unwrap_or_default(),
            scheme,
            parameters: Vec::new(),
            malformed: false,
            target: None,
            headers: parts.headers,
            body,
            peer,
            authenticated: None,
        };
        request.target = request.header(&TARGET).map(str::to_owned);
        request.read_parameters();
        request
    }

    fn read_parameters(&mut self) {
        let form = match self.target {
            Some(_) => Some(""),
            None => std::str::from_utf8(&self.body).ok(),
        };
        self.malformed = form.is_none();
        let pairs = self
            .query
            .split('&')
            .chain(form.unwrap_or_default().split('&'));
        let mut pairs = pairs.filter(|pair| !pair.is_empty());
        for pair in pairs.by_ref().take(PARAMETERS_MAX) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            match (decode(name, true), decode(value, true)) {
                (Some(name), Some(value)) => self.parameters.push((name, value)),
                _ => self.malformed = true,
            }
        }
        self.malformed |= pairs.next().is_some();
    }

    /// A header as text.
    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the AWS X-Ray trace that an instrumented SDK passes on in a header. A value that is not a trace is ignored.
    pub fn trace_header(&self) -> Option<&str> {
        let trace = self.header(&TRACE)?;
        (trace.len() <= TRACE_BYTES_MAX && trace.contains("Root=")).then_some(trace)
    }

    /// Returns the first parameter with this name.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self.parameters.iter();
        let found = pairs.find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// The service that the request is signed for: the fourth part of `KEY/DATE/REGION/SERVICE/aws4_request`.
    fn signed_service(&self) -> Option<&str> {
        let header = self.header(&header::AUTHORIZATION);
        let header = header.and_then(|text| Some(text.split_once("Credential=")?.1));
        let scope = header.or_else(|| self.parameter("X-Amz-Credential"))?;
        scope.split(['/', ',']).nth(3)
    }

    /// Whether the request receives messages, and so may be a long poll.
    pub fn may_wait(&self) -> bool {
        let target = self.target.as_deref();
        let action = target.or_else(|| self.parameter("Action"));
        action.is_some_and(|action| action.ends_with("ReceiveMessage"))
    }

    /// Detects the request's protocol by its path, headers, `Version` parameter and signature scope.
    pub fn protocol(&self) -> WireProtocol {
        if self.path == CMQ_PATH {
            return WireProtocol::Cmq;
        }
        if self.target.is_some() {
            return WireProtocol::SqsJson;
        }
        if sns::is_certificate(&self.path) {
            return WireProtocol::Sns;
        }
        let link = matches!(
            self.parameter("Action"),
            Some("ConfirmSubscription" | "Unsubscribe")
        );
        match (self.parameter("Version"), self.signed_service()) {
            (Some(SNS_VERSION), _) | (None, Some("sns")) => WireProtocol::Sns,
            (Some(SQS_VERSION), _) => WireProtocol::SqsQuery,
            (_, None) if link => WireProtocol::Sns,
            _ => WireProtocol::SqsQuery,
        }
    }
}

#[cfg(test)]
pub mod test {
    use axum::http::Request;

    use super::*;

    /// Builds a request for tests.
    pub fn test_request(
        method: &str,
        uri: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> QueueRequest {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let peer = ([127, 0, 0, 1], 1).into();
        QueueRequest::new(parts, Bytes::copy_from_slice(body.as_bytes()), "http", peer)
    }

    #[test]
    fn each_protocol_is_detected_by_its_distinguishing_feature() {
        let signed = "AWS4-HMAC-SHA256 Credential=AKID/20261217/us-east-1/sns/aws4_request, SignedHeaders=host";
        let target = ("x-amz-target", "AmazonSQS.SendMessage");
        for (method, uri, header, body, protocol) in [
            (
                "POST",
                "/v2/index.php",
                None,
                "Action=SendMessage",
                WireProtocol::Cmq,
            ),
            ("POST", "/", Some(target), "{}", WireProtocol::SqsJson),
            (
                "POST",
                "/",
                None,
                "Action=X&Version=2012-11-05",
                WireProtocol::SqsQuery,
            ),
            (
                "GET",
                "/000000000000/q?Action=X&Version=2012-11-05",
                None,
                "",
                WireProtocol::SqsQuery,
            ),
            (
                "POST",
                "/",
                None,
                "Action=Publish&Version=2010-03-31",
                WireProtocol::Sns,
            ),
            (
                "POST",
                "/",
                Some(("authorization", signed)),
                "Action=Publish",
                WireProtocol::Sns,
            ),
            (
                "GET",
                "/?Action=ConfirmSubscription&Token=1",
                None,
                "",
                WireProtocol::Sns,
            ),
            ("GET", "/", None, "", WireProtocol::SqsQuery),
        ] {
            let request = test_request(method, uri, header.as_slice(), body);
            assert_eq!(request.protocol(), protocol, "{method} {uri} {body}");
        }
    }

    #[test]
    fn parameters_beyond_the_limit_are_not_decoded() {
        let read = |count| {
            let request = test_request("POST", "/", &[], &"a&".repeat(count));
            (request.parameters.len(), request.malformed)
        };
        assert_eq!(read(PARAMETERS_MAX), (PARAMETERS_MAX, false));
        assert_eq!(read(100_000), (PARAMETERS_MAX, true));
    }

    #[test]
    fn parameters_come_from_the_query_and_a_form_without_content_type() {
        let request = test_request("POST", "/?a=1%262", &[], "b=x+y%C3%A9&a=2&c");
        let pairs = [("a", "1&2"), ("b", "x yé"), ("a", "2"), ("c", "")];
        assert_eq!(
            request.parameters,
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
        assert_eq!(request.parameter("a"), Some("1&2"));
        assert!(!request.malformed);
        assert!(super::test::test_request("POST", "/", &[], "a=%zz").malformed);
    }
}
