//! Parses a request of either protocol into one JSON object. Strings borrow from the request unless they contain escapes.

use bytes::Bytes;
use serde_json_borrow::Value;

use super::error::{self, SqsError};
use super::fields::Fields;
use super::query;
use crate::wire::{MALFORMED_PARAMETERS, QueueRequest, WireProtocol};

enum Source {
    Json(Bytes),
    Query(serde_json::Value),
}

type Object<'a> = serde_json_borrow::Map<'a>;

self_cell::self_cell!(
    /// A request's source data, together with the JSON object that borrows from it.
    pub struct ParsedRequest {
        owner: (Source, String),
        #[covariant]
        dependent: Object,
    }
);

fn malformed(message: &str) -> SqsError {
    SqsError::new(error::MALFORMED, message)
}

impl Source {
    fn object(&self) -> Result<Object<'_>, SqsError> {
        let value = match self {
            Self::Query(members) => Some(members.into()),
            Self::Json(body) if body.trim_ascii().is_empty() => return Ok(Object::default()),
            Self::Json(body) => simdutf8::basic::from_utf8(body)
                .ok()
                .and_then(|text| serde_json::from_str(text).ok()),
        };
        match value {
            Some(Value::Object(members)) => Ok(members),
            Some(_) => Err(malformed("The body is not a JSON object.")),
            None => Err(malformed("The body is not JSON.")),
        }
    }
}

impl ParsedRequest {
    /// Parses a request, keeping only its fields.
    pub fn from_request(request: QueueRequest) -> Result<Self, SqsError> {
        let source = match request.protocol() {
            WireProtocol::SqsJson => Source::Json(request.body),
            _ if request.malformed => {
                return Err(malformed(&format!(
                    "The parameters {MALFORMED_PARAMETERS}."
                )));
            }
            _ => {
                let pairs = request.parameters.iter();
                let pairs: Vec<_> = pairs
                    .map(|(name, value)| (name.as_str(), value.as_str()))
                    .collect();
                Source::Query(query::members(&pairs).into())
            }
        };
        Self::try_new((source, request.path), |(source, path)| {
            let mut members = source.object()?;
            // A request that is sent to the queue's own URL may omit `QueueUrl`.
            if path.len() > 1 {
                members.insert_or_get_mut("QueueUrl", path.as_str().into());
            }
            Ok(members)
        })
    }

    pub fn fields(&self) -> Fields<'_> {
        self.borrow_dependent().into()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::wire::test::test_request;

    fn read(path: &str, body: &str) -> Result<ParsedRequest, SqsError> {
        ParsedRequest::from_request(test_request(
            "POST",
            path,
            &[("x-amz-target", "AmazonSQS.TagQueue")],
            body,
        ))
    }

    #[test]
    fn names_may_have_escapes_and_the_last_duplicate_wins() {
        let members = read(
            "/",
            r#"{"a": "1", "\u0061": "2\n", "Tags": {"z": "1", "y": "2", "z": "3"}}"#,
        )
        .unwrap();
        assert_eq!(members.fields().text("a"), Ok(Some("2\n")));
        assert_eq!(
            members.fields().map("Tags"),
            Ok(vec![("y", "2"), ("z", "3")])
        );
    }

    #[test]
    fn the_path_names_the_queue_unless_a_member_does() {
        for (path, body, url) in [
            ("/", "", None),
            ("/0/q", " ", Some("/0/q")),
            ("/0/q", r#"{"QueueUrl":"r"}"#, Some("r")),
        ] {
            assert_eq!(read(path, body).unwrap().fields().text("QueueUrl"), Ok(url));
        }
    }

    #[test]
    fn body_that_is_not_an_object_is_malformed() {
        for body in [
            "[]",
            "{",
            "{} 1",
            r#"{"a":"\ud800"}"#,
            &r#"{"a":"#.repeat(100_000),
        ] {
            assert_eq!(
                read("/", body).err().map(|error| error.kind),
                Some(error::MALFORMED)
            );
        }
    }
}
