//! AWS Signature Version 4: who asks, and whether it was them.
//!
//! Shape: [`Signed::read`] finds the signature in the `Authorization` header or, presigned, in the query string; [`Signed::check`]
//! builds anew what the client signed, from the headers it lists, the real path and query, and the body. Clients differ in how they
//! write a path or query that is escaped, so each way seen is tried; all of them cover the same request.
//! Invariant: signatures are compared in constant time. Limits: a clock may be [`SKEW_S`] off; a presigned request is good for as
//! long as it says, at most [`EXPIRES_MAX_S`]. Not here: keys, and how each service words an error.

use axum::http::header::{AUTHORIZATION, HeaderName};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{SHA256, digest};
use ring::hmac::{HMAC_SHA256, Key, sign, verify};
use time::{Date, Month};

use super::wire::QueueRequest;
use leveret_base::Millis;
use leveret_base::text::escaped;
use leveret_management::api::decode;

static DATE: HeaderName = HeaderName::from_static("x-amz-date");
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SKEW_S: i64 = 15 * 60;
const EXPIRES_MAX_S: i64 = 7 * 24 * 3600;
const SERVICES: [&str; 2] = ["sqs", "sns"];

/// Why a request is nobody's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsigned {
    /// It has no signature.
    Missing,
    /// What should be one is none.
    Malformed(&'static str),
    /// Its key is not known.
    UnknownKey,
    /// It was signed with another secret, or changed since.
    Mismatch,
    /// It was signed too long ago, or by a clock that is too far off.
    Expired,
}

/// A signature and what it says about itself.
#[derive(Debug)]
pub struct Signed<'a> {
    /// `KEY/DATE/REGION/SERVICE/aws4_request`.
    pub credential: &'a str,
    /// The id of the key.
    pub key: &'a str,
    /// The credential behind that.
    scope: &'a str,
    date: &'a str,
    headers: &'a str,
    signature: &'a str,
    /// Presigned: for how long it is good, in seconds.
    expires: Option<i64>,
}

/// In hexadecimal digits.
pub fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

/// Seconds since 1970 of `20261217T200000Z`.
fn moment(text: &str) -> Option<i64> {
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

impl<'a> Signed<'a> {
    /// What a request says about its signature.
    ///
    /// # Errors
    /// [`Unsigned::Missing`], [`Unsigned::Malformed`].
    pub fn read(asked: &'a QueueRequest) -> Result<Self, Unsigned> {
        match asked.header(&AUTHORIZATION) {
            Some(header) => Self::in_header(asked, header),
            None if asked.parameter("X-Amz-Signature").is_some() => Self::in_query(asked),
            None => Err(Unsigned::Missing),
        }
    }

    fn in_header(asked: &'a QueueRequest, header: &'a str) -> Result<Self, Unsigned> {
        let malformed = || {
            Unsigned::Malformed(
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
        let date = asked.header(&DATE);
        let date = date.ok_or(Unsigned::Malformed("there is no X-Amz-Date header"))?;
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

    fn in_query(asked: &'a QueueRequest) -> Result<Self, Unsigned> {
        let malformed =
            || Unsigned::Malformed("the query string lacks a parameter of its signature");
        let part = |name: &str| asked.parameter(name).ok_or_else(malformed);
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

    /// What a secret signs with in this scope.
    pub fn signing_key(&self, secret: &str) -> Key {
        let key = Key::new(HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        self.scope.splitn(4, '/').fold(key, |key, part| {
            Key::new(HMAC_SHA256, sign(&key, part.as_bytes()).as_ref())
        })
    }

    /// Whether it is good now. Any region is taken.
    ///
    /// # Errors
    /// [`Unsigned`], but for an unknown key.
    pub fn check(&self, asked: &QueueRequest, key: &Key, now: Millis) -> Result<(), Unsigned> {
        let scope: Vec<&str> = self.scope.split('/').collect();
        let [day, _region, service, "aws4_request"] = scope[..] else {
            return Err(Unsigned::Malformed(
                "the credential's scope is not DATE/REGION/SERVICE/aws4_request",
            ));
        };
        if !SERVICES.contains(&service) {
            return Err(Unsigned::Malformed(
                "the credential is scoped to another service",
            ));
        }
        let at = moment(self.date).filter(|_| self.date.starts_with(day));
        let at = at.ok_or(Unsigned::Malformed(
            "the date does not match the credential's scope",
        ))?;
        let now = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
        let good_for = self.expires.map_or(SKEW_S, |s| s.clamp(0, EXPIRES_MAX_S));
        if now < at - SKEW_S || now > at + good_for {
            return Err(Unsigned::Expired);
        }
        let given = HEXLOWER_PERMISSIVE.decode(self.signature.as_bytes()).ok();
        let given = given
            .filter(|given| given.len() == SHA256.output_len())
            .ok_or(Unsigned::Malformed(
                "the signature is not 64 hexadecimal digits",
            ))?;
        let rest = self.headers_and_body(asked)?;
        let is_signed = |path: &str, query: &str| {
            let request = [asked.method.as_str(), path, query, &rest].join("\n");
            let text = [
                ALGORITHM,
                self.date,
                self.scope,
                &sha256(request.as_bytes()),
            ]
            .join("\n");
            verify(key, text.as_bytes(), &given).is_ok()
        };
        let as_written = self.query(asked, false);
        if is_signed(&asked.path, &as_written) {
            return Ok(());
        }
        let (path, ruled) = (
            escaped(&asked.path).replace("%2F", "/"),
            self.query(asked, true),
        );
        let good = is_signed(&asked.path, &ruled)
            || is_signed(&path, &as_written)
            || is_signed(&path, &ruled);
        good.then_some(()).ok_or(Unsigned::Mismatch)
    }

    /// What the client has signed behind the query.
    fn headers_and_body(&self, asked: &QueueRequest) -> Result<String, Unsigned> {
        if !self.headers.split(';').any(|name| name == "host") {
            return Err(Unsigned::Malformed("the Host header is not signed"));
        }
        let mut headers = String::with_capacity(512);
        for name in self.headers.split(';') {
            if name == "host" {
                headers.extend(["host:", &asked.host, "\n"]);
                continue;
            }
            headers.extend([name, ":"]);
            let values = asked.headers.get_all(name).iter();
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
        HEXLOWER.encode_append(digest(&SHA256, &asked.body).as_ref(), &mut headers);
        Ok(headers)
    }

    /// The query string in order, escaped by the rules or as the client wrote it.
    fn query(&self, asked: &QueueRequest, ruled: bool) -> String {
        let pairs = asked.query.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let pairs = pairs.filter(|(name, _)| *name != "X-Amz-Signature");
        let part = |text: &str| match decode(text, false).filter(|_| ruled) {
            Some(text) => escaped(&text),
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

#[cfg(test)]
mod test {
    use super::super::wire::test::asked;
    use super::*;

    const SECRET: &str = "secretexample";
    const NOW: Millis = Millis(1_797_537_600_000);

    fn request(signature: &str, body: &str) -> QueueRequest {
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
        asked("POST", "/", &headers, body)
    }

    /// Made by botocore's signer.
    const GOOD: &str = "731e85dd6629f94cea0aeb6ccc246f94d51d52e294e9b81869997cfca56b3875";

    #[test]
    fn a_request_is_good_as_it_was_signed_and_in_no_other_way() {
        let check = |asked: &QueueRequest, secret: &str, now| {
            let signed = Signed::read(asked)?;
            assert_eq!(signed.key, "AKIDEXAMPLE");
            signed.check(asked, &signed.signing_key(secret), now)
        };
        let good = request(GOOD, "{}");
        assert_eq!(check(&good, SECRET, NOW), Ok(()));
        assert_eq!(check(&good, SECRET, Millis(NOW.0 + 899_000)), Ok(()));
        for late in [NOW.0 + 901_000, NOW.0 - 901_000] {
            assert_eq!(check(&good, SECRET, Millis(late)), Err(Unsigned::Expired));
        }
        assert_eq!(check(&good, "other", NOW), Err(Unsigned::Mismatch));
        let changed = request(GOOD, "{ }");
        assert_eq!(check(&changed, SECRET, NOW), Err(Unsigned::Mismatch));
        let short = request(&GOOD[1..], "{}");
        assert!(matches!(
            check(&short, SECRET, NOW),
            Err(Unsigned::Malformed(_))
        ));
    }

    #[test]
    fn what_is_no_signature_is_said_to_be_none() {
        let none = asked("POST", "/", &[], "");
        assert_eq!(Signed::read(&none).unwrap_err(), Unsigned::Missing);
        for header in [
            "Basic Z3Vlc3Q6Z3Vlc3Q=",
            "AWS4-HMAC-SHA256 Credential=x",
            "",
        ] {
            let wrong = asked("POST", "/", &[("authorization", header)], "");
            assert!(
                matches!(Signed::read(&wrong), Err(Unsigned::Malformed(_))),
                "{header}"
            );
        }
    }

    #[test]
    fn a_moment_is_read_whole_or_not_at_all() {
        assert_eq!(moment("20261217T200000Z"), Some(1_797_537_600));
        for text in [
            "",
            "20261217T200000",
            "20261317T200000Z",
            "2026-12-17T20:00Z",
            "20261217T2000é",
        ] {
            assert_eq!(moment(text), None, "{text}");
        }
    }
}
