//! Verification of AWS Signature Version 4.
//!
//! [`RequestSignature::from_request`] finds the signature in the `Authorization` header or, for a presigned request, in the query string.
//! [`RequestSignature::check`] rebuilds the canonical request from the signed headers, the actual path and query, and the body. Clients
//! differ in how they escape the path and query, so each known encoding is tried. All of them describe the same request.
//!
//! Signatures are compared in constant time. A client's clock may be off by up to [`SKEW_S`] seconds. A presigned request is valid for as
//! long as it specifies, up to [`EXPIRES_MAX_S`]. Key lookup and the services' error texts are in `access`.

use axum::http::header::{AUTHORIZATION, HeaderName};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{SHA256, digest};
use ring::hmac::{HMAC_SHA256, Key, sign, verify};
use time::{Date, Month};

use super::wire::QueueRequest;
use leveret_base::Timestamp;
use leveret_base::text::percent_encode;
use leveret_http::url::decode;

static DATE: HeaderName = HeaderName::from_static("x-amz-date");
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SKEW_S: i64 = 15 * 60;
const EXPIRES_MAX_S: i64 = 7 * 24 * 3600;
const SERVICES: [&str; 2] = ["sqs", "sns"];

/// The reason why a request is not authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignatureError {
    /// The request has no signature.
    Missing,
    /// The signature cannot be parsed.
    Malformed(&'static str),
    /// The access key is unknown.
    UnknownKey,
    /// The request was signed with another secret, or modified after signing.
    Mismatch,
    /// The request was signed too long ago, or the client's clock is too far off.
    Expired,
    /// The key's user may log in only from localhost.
    LoopbackOnly,
}

/// A request's signature and its parameters.
#[derive(Debug)]
pub struct RequestSignature<'a> {
    /// `KEY/DATE/REGION/SERVICE/aws4_request`.
    pub credential: &'a str,
    /// The access key ID.
    pub key: &'a str,
    /// The rest of the credential, after the key ID.
    scope: &'a str,
    date: &'a str,
    headers: &'a str,
    signature: &'a str,
    /// How long a presigned request is valid, in seconds.
    expires: Option<i64>,
}

/// Returns whether a text has the form of a region's name.
pub fn is_region(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
}

/// Returns the SHA-256 digest in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

/// Returns the values of `Host` that clients send for a URL. They leave out the scheme's default port.
fn public_hosts(url: Option<&str>) -> impl Iterator<Item = &str> {
    let parts = url.and_then(|url| url.split_once("://"));
    parts.into_iter().flat_map(|(scheme, host)| {
        let default_port = if scheme == "https" { ":443" } else { ":80" };
        host.strip_suffix(default_port).into_iter().chain([host])
    })
}

/// Parses a timestamp such as `20261217T200000Z` into Unix seconds.
fn parse_timestamp(text: &str) -> Option<i64> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let part = |text: &str, from: usize, to: usize| text.get(from..to)?.parse::<u8>().ok();
    if date.len() != 8 || time.len() != 6 {
        return None;
    }
    let month = Month::try_from(part(date, 4, 6)?).ok()?;
    let day = Date::from_calendar_date(date.get(..4)?.parse().ok()?, month, part(date, 6, 8)?);
    let at = day
        .ok()?
        .with_hms(part(time, 0, 2)?, part(time, 2, 4)?, part(time, 4, 6)?);
    Some(at.ok()?.assume_utc().unix_timestamp())
}

impl<'a> RequestSignature<'a> {
    /// Extracts the signature from a request.
    ///
    /// # Errors
    /// [`SignatureError::Missing`] or [`SignatureError::Malformed`].
    pub fn from_request(request: &'a QueueRequest) -> Result<Self, SignatureError> {
        match request.header(&AUTHORIZATION) {
            Some(header) => Self::from_header(request, header),
            None if request.parameter("X-Amz-Signature").is_some() => Self::from_query(request),
            None => Err(SignatureError::Missing),
        }
    }

    /// Returns the region that the request was signed for, if it can be part of an ARN.
    pub fn region(&self) -> Option<&'a str> {
        self.scope
            .split('/')
            .nth(1)
            .filter(|region| is_region(region))
    }

    fn from_header(request: &'a QueueRequest, header: &'a str) -> Result<Self, SignatureError> {
        let malformed = || {
            SignatureError::Malformed(
                "the Authorization header is not AWS4-HMAC-SHA256 with Credential, SignedHeaders and Signature",
            )
        };
        let parts = header.strip_prefix(ALGORITHM).ok_or_else(malformed)?;
        let mut found = [None; 3];
        for part in parts.split(',').map(str::trim_ascii) {
            for (found, name) in
                found
                    .iter_mut()
                    .zip(["Credential=", "SignedHeaders=", "Signature="])
            {
                *found = found.or(part.strip_prefix(name));
            }
        }
        let [Some(credential), Some(headers), Some(signature)] = found else {
            return Err(malformed());
        };
        let (key, scope) = credential.split_once('/').ok_or_else(malformed)?;
        let date = request.header(&DATE);
        let date = date.ok_or(SignatureError::Malformed("there is no X-Amz-Date header"))?;
        Ok(Self {
            credential,
            key,
            scope,
            date,
            headers,
            signature,
            expires: None,
        })
    }

    fn from_query(request: &'a QueueRequest) -> Result<Self, SignatureError> {
        let malformed =
            || SignatureError::Malformed("the query string lacks a parameter of its signature");
        let part = |name: &str| request.parameter(name).ok_or_else(malformed);
        if part("X-Amz-Algorithm")? != ALGORITHM {
            return Err(malformed());
        }
        let credential = part("X-Amz-Credential")?;
        let (key, scope) = credential.split_once('/').ok_or_else(malformed)?;
        let expires = part("X-Amz-Expires")?.parse().map_err(|_| malformed())?;
        Ok(Self {
            credential,
            key,
            scope,
            date: part("X-Amz-Date")?,
            headers: part("X-Amz-SignedHeaders")?,
            signature: part("X-Amz-Signature")?,
            expires: Some(expires),
        })
    }

    /// Derives the signing key for this scope from a secret.
    pub fn signing_key(&self, secret: &str) -> Key {
        let key = Key::new(HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        self.scope.splitn(4, '/').fold(key, |key, part| {
            Key::new(HMAC_SHA256, sign(&key, part.as_bytes()).as_ref())
        })
    }

    /// Verifies the signature at time `now`. Any region is accepted. The signed host may also be that of `public_url`, because a proxy
    /// may have replaced the `Host` header.
    ///
    /// # Errors
    /// A [`SignatureError`] if the signature is malformed, expired or does not match.
    pub fn check(
        &self,
        request: &QueueRequest,
        public_url: Option<&str>,
        key: &Key,
        now: Timestamp,
    ) -> Result<(), SignatureError> {
        let scope: Vec<&str> = self.scope.split('/').collect();
        let [day, _region, service, "aws4_request"] = scope[..] else {
            return Err(SignatureError::Malformed(
                "the credential's scope is not DATE/REGION/SERVICE/aws4_request",
            ));
        };
        if !SERVICES.contains(&service) {
            return Err(SignatureError::Malformed(
                "the credential is scoped to another service",
            ));
        }
        let at = parse_timestamp(self.date).filter(|_| self.date.starts_with(day));
        let at = at.ok_or(SignatureError::Malformed(
            "the date does not match the credential's scope",
        ))?;
        let now = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
        let valid_for = self.expires.map_or(SKEW_S, |s| s.clamp(0, EXPIRES_MAX_S));
        if now < at - SKEW_S || now > at + valid_for {
            return Err(SignatureError::Expired);
        }
        let signature = HEXLOWER_PERMISSIVE.decode(self.signature.as_bytes()).ok();
        let signature = signature
            .filter(|signature| signature.len() == SHA256.output_len())
            .ok_or(SignatureError::Malformed(
                "the signature is not 64 hexadecimal digits",
            ))?;
        if !self.headers.split(';').any(|name| name == "host") {
            return Err(SignatureError::Malformed("the Host header is not signed"));
        }
        if has_excess_names(self.headers) {
            return Err(SignatureError::Malformed(
                "SignedHeaders repeats a name or has more than 100",
            ));
        }
        let body = digest(&SHA256, &request.body);
        let mut hosts = public_hosts(public_url).chain([request.host.as_str()]);
        let valid = hosts.any(|host| {
            let rest = self.headers_and_body(request, host, body.as_ref());
            self.matches(request, &rest, key, &signature)
        });
        valid.then_some(()).ok_or(SignatureError::Mismatch)
    }

    /// Returns whether `signature` is that of the request. `rest` is the result of [`Self::headers_and_body`].
    fn matches(&self, request: &QueueRequest, rest: &str, key: &Key, signature: &[u8]) -> bool {
        let is_signed = |path: &str, query: &str| {
            let canonical_request = [request.method.as_str(), path, query, rest].join("\n");
            let text = [
                ALGORITHM,
                self.date,
                self.scope,
                &sha256(canonical_request.as_bytes()),
            ]
            .join("\n");
            verify(key, text.as_bytes(), signature).is_ok()
        };
        let as_written = self.canonical_query(request, false);
        if is_signed(&request.path, &as_written) {
            return true;
        }
        let (path, normalized) = (
            percent_encode(&request.path).replace("%2F", "/"),
            self.canonical_query(request, true),
        );
        is_signed(&request.path, &normalized)
            || is_signed(&path, &as_written)
            || is_signed(&path, &normalized)
    }

    /// Returns the part of the canonical request that follows the query: the signed headers and the body's digest.
    fn headers_and_body(&self, request: &QueueRequest, host: &str, body_digest: &[u8]) -> String {
        let mut headers = String::with_capacity(512);
        for name in self.headers.split(';') {
            if name == "host" {
                headers.extend(["host:", host, "\n"]);
                continue;
            }
            headers.extend([name, ":"]);
            let values = request.headers.get_all(name).iter();
            let values = values.filter_map(|value| std::str::from_utf8(value.as_bytes()).ok());
            for (at, value) in values.enumerate() {
                headers.extend((at > 0).then_some(','));
                let mut words = value.split_whitespace();
                headers.extend(words.next());
                headers.extend(words.flat_map(|word| [" ", word]));
            }
            headers.push('\n');
        }
        headers.extend(["\n", self.headers, "\n"]);
        HEXLOWER.encode_append(body_digest, &mut headers);
        headers
    }

    /// Returns the sorted query string, escaped as the specification requires if `normalized`, and otherwise as the client sent it.
    fn canonical_query(&self, request: &QueueRequest, normalized: bool) -> String {
        let pairs = request.query.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let pairs = pairs.filter(|(name, _)| *name != "X-Amz-Signature");
        let part = |text: &str| match decode(text, false).filter(|_| normalized) {
            Some(text) => percent_encode(&text),
            None => text.to_owned(),
        };
        let mut pairs: Vec<_> = pairs
            .map(|(name, value)| (part(name), part(value)))
            .collect();
        pairs.sort();
        let pairs = pairs.iter().map(|(name, value)| format!("{name}={value}"));
        pairs.collect::<Vec<_>>().join("&")
    }
}

/// Returns whether a list of signed headers is too long or repeats a name. The canonical request has a copy of a header for each mention.
fn has_excess_names(list: &str) -> bool {
    const SIGNED_HEADERS_MAX: usize = 100;
    let names: Vec<&str> = list.split(';').take(SIGNED_HEADERS_MAX + 1).collect();
    let is_repeated = |at: usize| {
        names[..at]
            .iter()
            .any(|earlier| earlier.eq_ignore_ascii_case(names[at]))
    };
    names.len() > SIGNED_HEADERS_MAX || (0..names.len()).any(is_repeated)
}

#[cfg(test)]
mod test {
    use super::super::wire::test::test_request;
    use super::*;

    const SECRET: &str = "secretexample";
    const NOW: Timestamp = Timestamp(1_797_537_600_000);

    fn signed_request(signature: &str, body: &str) -> QueueRequest {
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20261217/us-east-1/sqs/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date;x-amz-target, Signature={signature}"
        );
        let headers = [
            ("authorization", authorization.as_str()),
            ("content-type", "application/x-amz-json-1.0"),
            ("host", "127.0.0.1:25673"),
            ("x-amz-date", "20261217T200000Z"),
            ("x-amz-target", "AmazonSQS.ListQueues"),
        ];
        test_request("POST", "/", &headers, body)
    }

    /// Generated with botocore's signer.
    const VALID_SIGNATURE: &str =
        "731e85dd6629f94cea0aeb6ccc246f94d51d52e294e9b81869997cfca56b3875";

    #[test]
    fn only_an_unmodified_timely_request_verifies() {
        let check = |request: &QueueRequest, secret: &str, now| {
            let signed = RequestSignature::from_request(request)?;
            assert_eq!(signed.key, "AKIDEXAMPLE");
            signed.check(request, None, &signed.signing_key(secret), now)
        };
        let valid = signed_request(VALID_SIGNATURE, "{}");
        assert_eq!(check(&valid, SECRET, NOW), Ok(()));
        assert_eq!(check(&valid, SECRET, Timestamp(NOW.0 + 899_000)), Ok(()));
        for late in [NOW.0 + 901_000, NOW.0 - 901_000] {
            assert_eq!(
                check(&valid, SECRET, Timestamp(late)),
                Err(SignatureError::Expired)
            );
        }
        assert_eq!(check(&valid, "other", NOW), Err(SignatureError::Mismatch));
        let changed = signed_request(VALID_SIGNATURE, "{ }");
        assert_eq!(check(&changed, SECRET, NOW), Err(SignatureError::Mismatch));
        let short = signed_request(&VALID_SIGNATURE[1..], "{}");
        assert!(matches!(
            check(&short, SECRET, NOW),
            Err(SignatureError::Malformed(_))
        ));
    }

    #[test]
    fn repeated_signed_header_is_malformed() {
        let request = signed_request(VALID_SIGNATURE, "{}");
        let mut signed = RequestSignature::from_request(&request).unwrap();
        signed.headers = "content-type;host;Content-Type";
        let checked = signed.check(&request, None, &signed.signing_key(SECRET), NOW);
        assert!(matches!(checked, Err(SignatureError::Malformed(_))));
    }

    #[test]
    fn missing_and_malformed_signatures_are_reported() {
        let none = test_request("POST", "/", &[], "");
        assert_eq!(
            RequestSignature::from_request(&none).unwrap_err(),
            SignatureError::Missing
        );
        for header in [
            "Basic Z3Vlc3Q6Z3Vlc3Q=",
            "AWS4-HMAC-SHA256 Credential=x",
            "",
        ] {
            let malformed = test_request("POST", "/", &[("authorization", header)], "");
            assert!(
                matches!(
                    RequestSignature::from_request(&malformed),
                    Err(SignatureError::Malformed(_))
                ),
                "{header}"
            );
        }
    }

    #[test]
    fn only_complete_timestamps_are_parsed() {
        assert_eq!(parse_timestamp("20261217T200000Z"), Some(1_797_537_600));
        for text in [
            "",
            "20261217T200000",
            "20261317T200000Z",
            "2026-12-17T20:00Z",
            "20261217T2000é",
        ] {
            assert_eq!(parse_timestamp(text), None, "{text}");
        }
    }
}
