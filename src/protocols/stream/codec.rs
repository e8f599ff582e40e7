//! The frames of the stream protocol. Every count is checked against the frame's remaining bytes as its items are read.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use leveret_base::Timestamp;
use leveret_core::StreamStart;

/// The keys of commands.
pub mod key {
    pub const DECLARE_PUBLISHER: u16 = 1;
    pub const PUBLISH: u16 = 2;
    pub const PUBLISH_CONFIRM: u16 = 3;
    pub const PUBLISH_ERROR: u16 = 4;
    pub const QUERY_SEQUENCE: u16 = 5;
    pub const DELETE_PUBLISHER: u16 = 6;
    pub const SUBSCRIBE: u16 = 7;
    pub const DELIVER: u16 = 8;
    pub const CREDIT: u16 = 9;
    pub const STORE_OFFSET: u16 = 10;
    pub const QUERY_OFFSET: u16 = 11;
    pub const UNSUBSCRIBE: u16 = 12;
    pub const CREATE: u16 = 13;
    pub const DELETE: u16 = 14;
    pub const METADATA: u16 = 15;
    pub const METADATA_UPDATE: u16 = 16;
    pub const PEER_PROPERTIES: u16 = 17;
    pub const SASL_HANDSHAKE: u16 = 18;
    pub const SASL_AUTHENTICATE: u16 = 19;
    pub const TUNE: u16 = 20;
    pub const OPEN: u16 = 21;
    pub const CLOSE: u16 = 22;
    pub const HEARTBEAT: u16 = 23;
    pub const ROUTE: u16 = 24;
    pub const PARTITIONS: u16 = 25;
    pub const CONSUMER_UPDATE: u16 = 26;
    pub const EXCHANGE_VERSIONS: u16 = 27;
    pub const STATS: u16 = 28;
    pub const CREATE_SUPER_STREAM: u16 = 29;
    pub const DELETE_SUPER_STREAM: u16 = 30;
    pub const RESOLVE_OFFSET: u16 = 31;
    /// The bit that marks a response.
    pub const RESPONSE: u16 = 0x8000;
}

/// The response codes.
pub mod code {
    pub const OK: u16 = 1;
    pub const NO_STREAM: u16 = 2;
    pub const SUBSCRIPTION_EXISTS: u16 = 3;
    pub const NO_SUBSCRIPTION: u16 = 4;
    pub const STREAM_EXISTS: u16 = 5;
    pub const STREAM_UNAVAILABLE: u16 = 6;
    pub const UNKNOWN_MECHANISM: u16 = 7;
    pub const AUTHENTICATION_FAILED: u16 = 8;
    pub const SASL_ERROR: u16 = 9;
    pub const VHOST_REFUSED: u16 = 12;
    pub const UNKNOWN_FRAME: u16 = 13;
    pub const FRAME_TOO_LARGE: u16 = 14;
    pub const INTERNAL_ERROR: u16 = 15;
    pub const ACCESS_REFUSED: u16 = 16;
    pub const PRECONDITION_FAILED: u16 = 17;
    pub const NO_PUBLISHER: u16 = 18;
    pub const NO_OFFSET: u16 = 19;
    pub const MECHANISM_CHANGED: u16 = 20;
    pub const USER_CHANGED: u16 = 21;
}

/// The most items of a list in a request other than Publish.
const ITEMS_MAX: usize = 10_000;

pub type TextMap = Vec<(String, String)>;

/// A frame from a client. The first number of a request is its correlation ID.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the protocol's own names")]
pub enum StreamCommand {
    Publish {
        publisher: u8,
        has_filters: bool,
        entries: Bytes,
    },
    Credit {
        subscription: u8,
        credit: u16,
    },
    StoreOffset {
        reference: String,
        stream: String,
        offset: u64,
    },
    Tune {
        frame_max: u32,
        heartbeat_s: u32,
    },
    Heartbeat,
    /// The answer to the broker's Close.
    Closed,
    /// The answer to a ConsumerUpdate.
    ConsumerUpdated(u32, Option<StreamStart>),
    /// A key, a correlation ID and the fields.
    Request(u16, u32, StreamRequest),
}

/// A command that has a response.
#[derive(Clone, Debug, PartialEq)]
pub enum StreamRequest {
    PeerProperties(TextMap),
    SaslHandshake,
    SaslAuthenticate {
        mechanism: String,
        response: Bytes,
    },
    Open(String),
    Close,
    ExchangeVersions {
        takes_deliver_v2: bool,
    },
    DeclarePublisher {
        id: u8,
        reference: String,
        stream: String,
    },
    DeletePublisher(u8),
    /// QueryPublisherSequence or QueryOffset.
    Query {
        reference: String,
        stream: String,
    },
    Subscribe(StreamSubscribe),
    Unsubscribe(u8),
    Create(String, TextMap),
    Delete(String),
    Metadata(Vec<String>),
    /// Partitions, or with a key, Route.
    Partitions(String, Option<String>),
    Stats(String),
    ResolveOffset(String, StreamStart),
    CreateSuperStream {
        name: String,
        partitions: Vec<String>,
        keys: Vec<String>,
        arguments: TextMap,
    },
    DeleteSuperStream(String),
}

/// The fields of a Subscribe.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamSubscribe {
    pub id: u8,
    pub stream: String,
    pub start: StreamStart,
    pub credit: u16,
    pub properties: TextMap,
}

pub struct FieldReader(pub Bytes);

impl FieldReader {
    pub fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.0.try_get_u16().ok()
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32().ok()
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64().ok()
    }

    pub fn take(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.0.len()).then(|| self.0.split_to(length))
    }

    /// Reads a string, which is `None` inside if it is null.
    pub fn nullable(&mut self) -> Option<Option<Bytes>> {
        usize::try_from(self.u16()?.cast_signed())
            .map_or(Some(None), |length| self.take(length).map(Some))
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.nullable()?.unwrap_or_default().into()).ok()
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = usize::try_from(self.u32()?.cast_signed()).unwrap_or(0);
        (count <= ITEMS_MAX).then(|| (0..count).map(|_| item(self)).collect())?
    }

    fn map(&mut self) -> Option<TextMap> {
        self.list(|fields| Some((fields.text()?, fields.text()?)))
    }

    /// Reads an offset specification, which is `None` inside for type 0.
    fn start(&mut self) -> Option<Option<StreamStart>> {
        Some(Some(match self.u16()? {
            0 => return Some(None),
            1 => StreamStart::First,
            2 => StreamStart::Last,
            3 => StreamStart::Next,
            4 => StreamStart::Offset(self.u64()?),
            5 => StreamStart::Time(Timestamp(
                u64::try_from(self.u64()?.cast_signed()).unwrap_or(0),
            )),
            _ => return None,
        }))
    }

    fn request(&mut self, key: u16) -> Option<StreamRequest> {
        Some(match key {
            key::PEER_PROPERTIES => StreamRequest::PeerProperties(self.map()?),
            key::SASL_HANDSHAKE => StreamRequest::SaslHandshake,
            key::SASL_AUTHENTICATE => {
                let (mechanism, length) = (
                    self.text()?,
                    usize::try_from(self.u32()?.cast_signed()).unwrap_or(0),
                );
                StreamRequest::SaslAuthenticate {
                    mechanism,
                    response: self.take(length)?,
                }
            }
            key::OPEN => StreamRequest::Open(self.text()?),
            key::CLOSE => StreamRequest::Close,
            key::EXCHANGE_VERSIONS => {
                let versions =
                    self.list(|fields| Some([fields.u16()?, fields.u16()?, fields.u16()?]))?;
                StreamRequest::ExchangeVersions {
                    takes_deliver_v2: versions
                        .iter()
                        .any(|[key, _, max]| *key == key::DELIVER && *max >= 2),
                }
            }
            key::DECLARE_PUBLISHER => StreamRequest::DeclarePublisher {
                id: self.u8()?,
                reference: self.text()?,
                stream: self.text()?,
            },
            key::DELETE_PUBLISHER => StreamRequest::DeletePublisher(self.u8()?),
            key::QUERY_SEQUENCE | key::QUERY_OFFSET => StreamRequest::Query {
                reference: self.text()?,
                stream: self.text()?,
            },
            key::SUBSCRIBE => StreamRequest::Subscribe(StreamSubscribe {
                id: self.u8()?,
                stream: self.text()?,
                start: self.start()??,
                credit: self.u16()?,
                properties: if self.0.is_empty() {
                    Vec::new()
                } else {
                    self.map()?
                },
            }),
            key::UNSUBSCRIBE => StreamRequest::Unsubscribe(self.u8()?),
            key::CREATE => StreamRequest::Create(self.text()?, self.map()?),
            key::DELETE => StreamRequest::Delete(self.text()?),
            key::METADATA => StreamRequest::Metadata(self.list(Self::text)?),
            key::PARTITIONS => StreamRequest::Partitions(self.text()?, None),
            key::ROUTE => {
                let routing_key = self.text()?;
                StreamRequest::Partitions(self.text()?, Some(routing_key))
            }
            key::RESOLVE_OFFSET => {
                let request = StreamRequest::ResolveOffset(self.text()?, self.start()??);
                if !self.0.is_empty() {
                    self.map()?;
                }
                request
            }
            key::STATS => StreamRequest::Stats(self.text()?),
            key::CREATE_SUPER_STREAM => StreamRequest::CreateSuperStream {
                name: self.text()?,
                partitions: self.list(Self::text)?,
                keys: self.list(Self::text)?,
                arguments: self.map()?,
            },
            key::DELETE_SUPER_STREAM => StreamRequest::DeleteSuperStream(self.text()?),
            _ => return None,
        })
    }

    fn command(mut self) -> Option<StreamCommand> {
        const UPDATED: u16 = key::CONSUMER_UPDATE | key::RESPONSE;
        const TUNED: u16 = key::TUNE | key::RESPONSE;
        const CLOSED: u16 = key::CLOSE | key::RESPONSE;
        Some(match (self.u16()?, self.u16()?) {
            (key::PUBLISH, version @ (1 | 2)) => {
                // The entries are read to the end of the frame, as in RabbitMQ.
                let (publisher, _count) = (self.u8()?, self.u32()?);
                StreamCommand::Publish {
                    publisher,
                    has_filters: version == 2,
                    entries: self.0,
                }
            }
            (_, 0 | 2..) => return None,
            (key::CREDIT, _) => StreamCommand::Credit {
                subscription: self.u8()?,
                credit: self.u16()?,
            },
            (key::STORE_OFFSET, _) => StreamCommand::StoreOffset {
                reference: self.text()?,
                stream: self.text()?,
                offset: self.u64()?,
            },
            (key::TUNE | TUNED, _) => StreamCommand::Tune {
                frame_max: self.u32()?,
                heartbeat_s: self.u32()?,
            },
            (key::HEARTBEAT, _) => StreamCommand::Heartbeat,
            (CLOSED, _) => StreamCommand::Closed,
            (UPDATED, _) => {
                let (correlation, _code) = (self.u32()?, self.u16()?);
                StreamCommand::ConsumerUpdated(correlation, self.start()?)
            }
            (key, _) => StreamCommand::Request(key, self.u32()?, self.request(key)?),
        })
    }
}

/// Takes the next frame from `input`, if it is complete.
///
/// # Errors
/// The code and the reason for Close, because the frame is larger than `bytes_max`, unknown or malformed.
pub fn decode_command(
    input: &mut BytesMut,
    bytes_max: u32,
) -> Result<Option<StreamCommand>, (u16, &'static str)> {
    let Some(size) = input.first_chunk().map(|size| u32::from_be_bytes(*size)) else {
        return Ok(None);
    };
    if size > bytes_max {
        return Err((code::FRAME_TOO_LARGE, "frame too large"));
    }
    if input.len() - 4 < size as usize {
        return Ok(None);
    }
    input.advance(4);
    FieldReader(input.split_to(size as usize).freeze())
        .command()
        .map(Some)
        .ok_or((code::UNKNOWN_FRAME, "unknown frame"))
}

/// Appends a frame whose fields `write` produces.
pub fn put_frame(out: &mut BytesMut, key: u16, version: u16, write: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32(0);
    out.put_u16(key);
    out.put_u16(version);
    write(out);
    let size = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

pub fn put_text(out: &mut BytesMut, text: &str) {
    let bytes = &text.as_bytes()[..text.len().min(i16::MAX as usize)];
    out.put_u16(bytes.len() as u16);
    out.put_slice(bytes);
}

pub fn put_list<T>(out: &mut BytesMut, items: &[T], mut put: impl FnMut(&mut BytesMut, &T)) {
    out.put_u32(items.len() as u32);
    items.iter().for_each(|item| put(out, item));
}

pub fn put_map(out: &mut BytesMut, map: &[(&str, &str)]) {
    put_list(out, map, |out, (key, value)| {
        [key, value]
            .into_iter()
            .for_each(|text| put_text(out, text))
    });
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn subscribe_may_lack_its_properties_and_an_oversized_frame_is_refused_by_its_size() {
        let mut input = BytesMut::from(
            &b"\0\0\0\x18\0\x07\0\x01\0\0\0\x09\x02\0\x01s\0\x04\0\0\0\0\0\0\0\x05\0\x0a\0\0\0\x65"
                [..],
        );
        let subscribe = StreamRequest::Subscribe(StreamSubscribe {
            id: 2,
            stream: "s".into(),
            start: StreamStart::Offset(5),
            credit: 10,
            properties: vec![],
        });
        assert_eq!(
            decode_command(&mut input, 100),
            Ok(Some(StreamCommand::Request(key::SUBSCRIBE, 9, subscribe)))
        );
        assert_eq!(
            decode_command(&mut input, 100),
            Err((code::FRAME_TOO_LARGE, "frame too large"))
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 5000, ..ProptestConfig::default() })]

        #[test]
        fn frame_is_decided_exactly_when_it_is_complete(
            key in 0..33u16,
            fields in prop::collection::vec(prop_oneof![0..3u8, any::<u8>()], 0..40),
        ) {
            let mut frame = BytesMut::new();
            put_frame(&mut frame, key, 1, |out| out.put_slice(&fields));
            prop_assert_eq!(decode_command(&mut BytesMut::from(&frame[..frame.len() - 1]), 100), Ok(None));
            prop_assert_ne!(decode_command(&mut frame, 100), Ok(None));
            prop_assert!(frame.is_empty());
        }
    }
}
