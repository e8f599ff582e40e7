//! Sends calls through a third node while the link to their recipient is cut.
//!
//! The relay passes both bodies on without reading them, and never uses a relay itself. It calls only the members of its cluster.

use futures_util::StreamExt;
use http::{HeaderName, HeaderValue, Request, Uri};
use http_body_util::{BodyStream, StreamBody};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::TO;
use super::links::ChannelKind;
use leveret_base::NodeId;

const METHOD: HeaderName = HeaderName::from_static("x-leveret-method");
const CHANNEL: HeaderName = HeaderName::from_static("x-leveret-channel");

/// The way to a node that cannot be reached directly.
#[derive(Clone, Debug)]
pub struct RelayRoute {
    recipient: NodeId,
    pub(super) relay_address: String,
    /// Ends the calls on this route, so that long streams return to the direct link.
    pub(super) closed: CancellationToken,
}

impl RelayRoute {
    /// Creates a route through the node at `relay_address`.
    #[must_use]
    pub fn new(recipient: NodeId, relay_address: String) -> Self {
        Self {
            recipient,
            relay_address,
            closed: CancellationToken::new(),
        }
    }

    /// Turns a request for the recipient into one for the relay.
    pub(super) fn wrap(
        &self,
        request: &mut Request<Body>,
        method: &'static str,
        kind: ChannelKind,
    ) {
        *request.uri_mut() = Uri::from_static(super::RELAY);
        request.headers_mut().extend([
            (TO, self.recipient.0.into()),
            (METHOD, HeaderValue::from_static(method)),
            (CHANNEL, (kind as u16).into()),
        ]);
    }

    /// Makes a response fail when the route is closed.
    pub(super) fn guard(self, response: Body) -> Body {
        let frames = futures_util::stream::unfold(
            (BodyStream::new(response), self.closed),
            |(mut frames, closed)| async {
                let frame = closed.run_until_cancelled(frames.next()).await;
                Some((
                    frame.unwrap_or_else(|| {
                        Some(Err(Status::unavailable("the relay is no longer used")))
                    })?,
                    (frames, closed),
                ))
            },
        );
        Body::new(StreamBody::new(frames.fuse()))
    }
}

/// Restores the request for the recipient, and returns that node and the connection to use.
pub(super) fn unwrap(request: &mut Request<Body>) -> Option<(NodeId, ChannelKind)> {
    let method = request.headers_mut().remove(METHOD)?;
    *request.uri_mut() = method.to_str().ok()?.parse().ok()?;
    let number = |name| super::service::numeric_header(request.headers(), name);
    let (to, channel) = (TO, CHANNEL);
    let kinds = [
        ChannelKind::Urgent,
        ChannelKind::Entries,
        ChannelKind::Snapshot,
        ChannelKind::Pipe,
    ];
    Some((
        NodeId(number(&to)?),
        kinds
            .into_iter()
            .find(|kind| number(&channel) == Some(*kind as u64))?,
    ))
}
