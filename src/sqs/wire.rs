//! A request as it came, and which of the four forms it has.
//!
//! | what arrives | it is |
//! | --- | --- |
//! | path `/v2/index.php` | CMQ |
//! | header `X-Amz-Target` | SQS, JSON |
//! | parameters with `Version=2010-03-31`, or signed for `sns`, or an unsigned link of SNS's | SNS |
//! | other parameters | SQS, query |
//!
//! `Content-Type` decides nothing: some SDKs send forms without it.

use std::net::SocketAddr;

use axum::http::{HeaderMap, HeaderName, Method, header, request};
use bytes::Bytes;

use super::sns;
use leveret_management::api::decode;

/// CMQ's one path.
const CMQ_PATH: &str = "/v2/index.php";
static TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const SNS_VERSION: &str = "2010-03-31";
const SQS_VERSION: &str = "2012-11-05";

/// What language a request speaks, and wants to be answered in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Parameters in, JSON out, always 200.
    Cmq,
    /// JSON both ways.
    SqsJson,
    /// Parameters in, XML out.
    SqsQuery,
    /// The same, with SNS's names.
    Sns,
}

/// A request, read whole.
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
    /// `http` or `https`: how it came here.
    pub scheme: &'static str,
    /// Decoded parameters, in order: those of the query string, then those of a form.
    pub parameters: Vec<(String, String)>,
    /// Some parameters could not be decoded, and are missing.
    pub malformed: bool,
    /// The header `X-Amz-Target`.
    pub target: Option<String>,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body as sent.
    pub body: Bytes,
    /// From where.
    pub peer: SocketAddr,
}

impl QueueRequest {
    /// Takes a request apart.
    pub fn new(parts: request::Parts, body: Bytes, scheme: &'static str, peer: SocketAddr) -> Self {
        let host = parts.headers.get(header::HOST);
        let host = host.and_then(|host| host.to_str().ok()).map(str::to_owned);
        let named = parts.uri.authority().map(ToString::to_string);
        let mut asked = Self {
            method: parts.method,
            path: parts.uri.path().to_owned(),
            query: parts.uri.query().unwrap_or_default().to_owned(),
            host: host.or(named).unwrap_or_default(),
            scheme,
            parameters: Vec::new(),
            malformed: false,
            target: None,
            headers: parts.headers,
            body,
            peer,
        };
        asked.target = asked.header(&TARGET).map(str::to_owned);
        asked.read_parameters();
        asked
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
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            match (decode(name, true), decode(value, true)) {
                (Some(name), Some(value)) => self.parameters.push((name, value)),
                _ => self.malformed = true,
            }
        }
    }

    /// A header as text.
    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// A parameter; the first of its name.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self.parameters.iter();
        let found = pairs.find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// The service that the request is signed for: the fourth part of `KEY/DATE/REGION/SERVICE/aws4_request`.
    fn signed_for(&self) -> Option<&str> {
        let header = self.header(&header::AUTHORIZATION);
        let header = header.and_then(|text| Some(text.split_once("Credential=")?.1));
        let scope = header.or_else(|| self.parameter("X-Amz-Credential"))?;
        scope.split(['/', ',']).nth(3)
    }

    /// Whether it asks for messages, of which there may be none for a while.
    pub fn may_wait(&self) -> bool {
        let target = self.target.as_deref();
        let action = target.or_else(|| self.parameter("Action"));
        action.is_some_and(|action| action.ends_with("ReceiveMessage"))
    }

    /// See the module's head.
    pub fn form(&self) -> Form {
        if self.path == CMQ_PATH {
            return Form::Cmq;
        }
        if self.target.is_some() {
            return Form::SqsJson;
        }
        if sns::is_certificate(&self.path) {
            return Form::Sns;
        }
        let link = matches!(
            self.parameter("Action"),
            Some("ConfirmSubscription" | "Unsubscribe")
        );
        match (self.parameter("Version"), self.signed_for()) {
            (Some(SNS_VERSION), _) | (None, Some("sns")) => Form::Sns,
            (Some(SQS_VERSION), _) => Form::SqsQuery,
            (_, None) if link => Form::Sns,
            _ => Form::SqsQuery,
        }
    }
}

#[cfg(test)]
pub mod test {
    use axum::http::Request;

    use super::*;

    /// A request to try things with.
    pub fn asked(method: &str, uri: &str, headers: &[(&str, &str)], body: &str) -> QueueRequest {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let peer = ([127, 0, 0, 1], 1).into();
        QueueRequest::new(parts, Bytes::copy_from_slice(body.as_bytes()), "http", peer)
    }

    #[test]
    fn each_form_is_known_by_what_only_it_has() {
        let signed = "AWS4-HMAC-SHA256 Credential=AKID/20261217/us-east-1/sns/aws4_request, SignedHeaders=host";
        let target = ("x-amz-target", "AmazonSQS.SendMessage");
        for (method, uri, header, body, form) in [
            (
                "POST",
                "/v2/index.php",
                None,
                "Action=SendMessage",
                Form::Cmq,
            ),
            ("POST", "/", Some(target), "{}", Form::SqsJson),
            (
                "POST",
                "/",
                None,
                "Action=X&Version=2012-11-05",
                Form::SqsQuery,
            ),
            (
                "GET",
                "/000000000000/q?Action=X&Version=2012-11-05",
                None,
                "",
                Form::SqsQuery,
            ),
            (
                "POST",
                "/",
                None,
                "Action=Publish&Version=2010-03-31",
                Form::Sns,
            ),
            (
                "POST",
                "/",
                Some(("authorization", signed)),
                "Action=Publish",
                Form::Sns,
            ),
            (
                "GET",
                "/?Action=ConfirmSubscription&Token=1",
                None,
                "",
                Form::Sns,
            ),
            ("GET", "/", None, "", Form::SqsQuery),
        ] {
            let asked = asked(method, uri, header.as_slice(), body);
            assert_eq!(asked.form(), form, "{method} {uri} {body}");
        }
    }

    #[test]
    fn parameters_come_from_the_query_and_from_a_form_without_a_type() {
        let asked = asked("POST", "/?a=1%262", &[], "b=x+y%C3%A9&a=2&c");
        let pairs = [("a", "1&2"), ("b", "x yé"), ("a", "2"), ("c", "")];
        assert_eq!(
            asked.parameters,
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
        assert_eq!(asked.parameter("a"), Some("1&2"));
        assert!(!asked.malformed);
        assert!(super::test::asked("POST", "/", &[], "a=%zz").malformed);
    }
}
