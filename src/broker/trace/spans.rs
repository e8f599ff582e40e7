//! The OpenTelemetry spans of traced messages, and their JSON form in OTLP.
//!
//! A message with a valid `traceparent` continues its publisher's trace. Other messages get a trace ID derived from their UID, so that
//! every node computes the same one. The root of such a trace is the publish for which the broker generated the UID. The root's span ID is
//! derived from the UID too, so that other spans can name it as their parent. All other span IDs are random.

use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use leveret_base::Timestamp;

use super::Uid;

/// The operation that a span covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// A publish for which the broker generated the UID.
    Producer,
    /// A publish of a message that already has a UID. There may be any number of these for one UID.
    ProducerWithUid,
    /// A delivery, until it is settled.
    Consumer,
}

/// One span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    kind: SpanKind,
    trace: [u8; 16],
    id: [u8; 8],
    parent: Option<[u8; 8]>,
    /// The queue or exchange.
    destination: String,
    started: Timestamp,
    ended: Timestamp,
    attributes: Vec<(&'static str, String)>,
    failed: Option<&'static str>,
}

/// Decodes exactly `N` bytes of lower-case hexadecimal.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Parses a `traceparent` into its trace ID, span ID and sampled flag. Returns `None` if it is invalid according to W3C Trace Context.
fn parse_traceparent(text: &str) -> Option<([u8; 16], [u8; 8], bool)> {
    let mut parts = text.trim_matches([' ', '\t']).split('-');
    let [version] = hex(parts.next()?)?;
    let (trace, span) = (hex(parts.next()?)?, hex(parts.next()?)?);
    let [flags] = hex(parts.next()?)?;
    let valid_version = match version {
        0 => parts.next().is_none(),
        0xff => false,
        // Later versions may append fields.
        _ => true,
    };
    (valid_version && trace != [0; 16] && span != [0; 8]).then_some((trace, span, flags & 1 == 1))
}

impl Span {
    /// Starts a span at `now`. Returns `None` if the publisher's `traceparent` is not sampled.
    #[must_use]
    pub fn begin(
        kind: SpanKind,
        uid: &Uid,
        traceparent: Option<&str>,
        now: Timestamp,
        destination: String,
        attributes: Vec<(&'static str, String)>,
    ) -> Option<Self> {
        let own: [u8; 32] = Sha256::digest(uid.as_bytes()).into();
        let (mut trace, mut first) = ([0; 16], [0; 8]);
        trace.copy_from_slice(&own[..16]);
        first.copy_from_slice(&own[16..24]);
        let (trace, parent, id) = match traceparent.and_then(parse_traceparent) {
            Some((_, _, false)) => return None,
            Some((trace, parent, true)) => (trace, Some(parent), rand::random()),
            None if kind == SpanKind::Producer => (trace, None, first),
            // A trace has no root span if the publisher chose the UID.
            None => (trace, uid.is_generated().then_some(first), rand::random()),
        };
        Some(Self {
            kind,
            trace,
            id,
            parent,
            destination,
            started: now,
            ended: now,
            attributes,
            failed: None,
        })
    }

    /// Ends the span, with an error message if it failed.
    #[must_use]
    pub fn end(mut self, now: Timestamp, failed: Option<&'static str>) -> Self {
        (self.ended, self.failed) = (now.max(self.started), failed);
        self
    }

    pub(super) fn to_json(&self) -> Value {
        // The numbers are those of OTLP's `SpanKind`.
        let (operation, kind) = match self.kind {
            SpanKind::Producer | SpanKind::ProducerWithUid => ("publish", 4),
            SpanKind::Consumer => ("process", 5),
        };
        let own = [
            ("messaging.system", "rabbitmq"),
            ("messaging.operation.name", operation),
            ("messaging.destination.name", self.destination.as_str()),
        ];
        let more = self
            .attributes
            .iter()
            .map(|(key, text)| (*key, text.as_str()));
        let attributes = own
            .into_iter()
            .chain(more)
            .map(|(key, text)| attribute(key, text));
        let nanos = |time: Timestamp| (u128::from(time.0) * 1_000_000).to_string();
        let mut span = json!({
            "traceId": HEXLOWER.encode(&self.trace),
            "spanId": HEXLOWER.encode(&self.id),
            "name": format!("{operation} {}", self.destination),
            "kind": kind,
            "startTimeUnixNano": nanos(self.started),
            "endTimeUnixNano": nanos(self.ended),
            "attributes": attributes.collect::<Vec<_>>(),
        });
        if let Some(parent) = &self.parent {
            span["parentSpanId"] = HEXLOWER.encode(parent).into();
        }
        if let Some(reason) = self.failed {
            span["status"] = json!({"code": 2, "message": reason});
        }
        span
    }
}

pub(super) fn attribute(key: &str, text: &str) -> Value {
    json!({"key": key, "value": {"stringValue": text}})
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_valid_traceparent_values_are_used() {
        let (trace, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
        let (upper, zeros) = (trace.to_uppercase(), "0".repeat(32));
        for (text, sampled) in [
            (format!("00-{trace}-{span}-01"), Some(true)),
            (format!(" 00-{trace}-{span}-03\t"), Some(true)),
            (format!("00-{trace}-{span}-02"), Some(false)),
            (format!("cc-{trace}-{span}-01-more"), Some(true)),
            (format!("cc-{trace}-{span}-01more"), None),
            (format!("00-{trace}-{span}-01-more"), None),
            (format!("00-{trace}-{span}-00-"), None),
            (format!("ff-{trace}-{span}-01"), None),
            (format!("zz-{trace}-{span}-01"), None),
            (format!("00-{trace}-{span}-0"), None),
            (format!("00-{trace}-{span}-+1"), None),
            (format!("00-{trace}-{span}-001"), None),
            (format!("00-{trace}-{span}-0B"), None),
            (format!("00-{trace}-{span}"), None),
            (format!("00-{upper}-{span}-01"), None),
            (format!("00-{zeros}-{span}-01"), None),
            (format!("00-{trace}-{}-01", &zeros[..16]), None),
            (format!("00-{span}-{span}-01"), None),
        ] {
            let seen = parse_traceparent(&text).map(|(_, _, sampled)| sampled);
            assert_eq!(seen, sampled, "{text}");
        }
    }

    #[test]
    fn publishes_with_the_same_uid_share_a_trace_and_have_different_ids() {
        for (uid, has_root) in [(Uid::new(), true), (Uid::parse(b"m1").unwrap(), false)] {
            let begin = |kind| Span::begin(kind, &uid, None, Timestamp(5), "q".into(), Vec::new());
            let root = begin(SpanKind::Producer).unwrap();
            let [a, b] = [(); 2].map(|()| begin(SpanKind::ProducerWithUid).unwrap());
            assert_eq!([a.trace, b.trace], [root.trace; 2]);
            assert!(a.id != b.id && a.id != root.id);
            assert_eq!(a.parent, has_root.then_some(root.id));
        }
    }

    #[test]
    fn span_joins_the_publishers_trace_or_one_derived_from_the_uid() {
        let uid = Uid::new();
        let begin =
            |kind, parent| Span::begin(kind, &uid, parent, Timestamp(5), "q".into(), Vec::new());
        let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let published = begin(SpanKind::Producer, Some(traceparent))
            .unwrap()
            .to_json();
        assert_eq!(published["traceId"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!(published["parentSpanId"], "b7ad6b7169203331");
        let unsampled = traceparent.replace("-01", "-00");
        assert!(begin(SpanKind::Producer, Some(&unsampled)).is_none());
        let published = begin(SpanKind::Producer, Some("nonsense"))
            .unwrap()
            .to_json();
        let got = begin(SpanKind::Consumer, None)
            .unwrap()
            .end(Timestamp(7), Some("rejected"));
        let got = got.to_json();
        assert_eq!(got["traceId"], published["traceId"]);
        assert_eq!(got["parentSpanId"], published["spanId"]);
        assert_eq!(got["endTimeUnixNano"], "7000000");
        assert_eq!(got["status"]["code"], 2);
    }
}
