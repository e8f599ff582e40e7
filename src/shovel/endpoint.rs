//! A shovel's source or destination: one connection with one channel, to this cluster or to another broker.
//!
//! A local endpoint has no task of its own. It makes progress, and answers the management API, only while one of its methods is awaited. A
//! shovel therefore waits for one endpoint inside [`Endpoint::serve_during`] of the other.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::FieldTable;
use leveret_amqp::oversized::{OMITTED_HEADERS, fits_frame};
use leveret_client::QueueDeclaration;
use leveret_core::{Broker, Publication};

use super::error::ShovelError;
use super::local::LocalEndpoint;
use super::remote::RemoteEndpoint;
use super::uri::ShovelUri;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A message from the source.
#[derive(Debug)]
pub(super) struct Delivery {
    /// Its number on the channel, which increases with each delivery.
    pub tag: u64,
    pub message: Publication,
}

/// A settlement of deliveries, which are identified by their tags.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settle {
    Ack(u64),
    /// Acknowledges all unsettled deliveries up to and including this one.
    AckThrough(u64),
    /// Requeues a delivery, without counting it as failed.
    Requeue(u64),
    RequeueAll,
}

/// The destination's answer to a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PublishOutcome {
    Confirmed,
    /// The message was mandatory, and no queue took it.
    Returned,
    /// The destination sent a nack.
    Refused,
}

/// The result of a queue declaration.
pub(super) struct DeclaredQueue {
    pub name: String,
    /// The number of ready messages.
    pub ready: u64,
}

/// Returns whether a destination is blocking the shovel's publishes. Any task may call it.
pub(super) type BlockedProbe = Box<dyn Fn() -> bool + Send>;

/// An open source or destination. Dropping it closes the connection in the background, which requeues its unsettled deliveries.
pub(super) enum Endpoint {
    Local(Box<LocalEndpoint>),
    Remote(Box<RemoteEndpoint>),
}

impl Endpoint {
    /// Returns whether a message can be forwarded to `to` with all of its headers. AMQP 0-9-1 limits them to one frame.
    pub(super) fn can_forward(&self, to: &Self, message: &Publication) -> bool {
        // The allowance for the headers that the shovel adds.
        const ADDED_BYTES: u32 = 1024;
        let properties = &message.properties;
        let incomplete = matches!(self, Self::Remote(_))
            && properties.header(OMITTED_HEADERS.as_bytes()).is_some();
        let fits = match to {
            Self::Local(_) => true,
            Self::Remote(remote) => fits_frame(
                &properties.0,
                remote.frame_max().saturating_sub(ADDED_BYTES),
            ),
        };
        fits && !incomplete
    }

    /// Connects to one `end`, the source or the destination. `name` is the client-provided connection name.
    pub(super) async fn connect(
        node: &Arc<Broker>,
        end: &'static str,
        uri: &ShovelUri,
        name: &str,
    ) -> Result<Self, ShovelError> {
        let connecting = async {
            Ok(match &uri.host {
                None => Self::Local(Box::new(LocalEndpoint::open(node, uri, name).await?)),
                Some(address) => {
                    let remote = RemoteEndpoint::open(node, uri, address, name).await?;
                    Self::Remote(Box::new(remote))
                }
            })
        };
        let limit = uri.connection_timeout.map(Duration::from_millis);
        let limit = limit.unwrap_or(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT);
        let connected = tokio::time::timeout(limit, connecting).await;
        let connected = connected.unwrap_or(Err(ShovelError::Other("connection timed out")));
        connected.map_err(|cause| ShovelError::Unreachable {
            end,
            address: uri.redacted.clone(),
            cause: Box::new(cause),
        })
    }

    /// Keeps the connection running, and returns only if it fails. This is cancel-safe.
    pub(super) async fn serve(&mut self) -> ShovelError {
        match self {
            Self::Local(local) => local.serve().await,
            // lapin has its own thread, and the next operation reports a failure.
            Self::Remote(_) => std::future::pending().await,
        }
    }

    /// Keeps the connection running until `work` is done.
    pub(super) async fn serve_during<T>(
        &mut self,
        work: impl Future<Output = Result<T, ShovelError>>,
    ) -> Result<T, ShovelError> {
        tokio::select! {
            biased;
            result = work => result,
            error = self.serve() => Err(error),
        }
    }

    /// Declares a queue. After a failed passive declaration, the endpoint can still declare the queue.
    pub(super) async fn declare_queue(
        &mut self,
        declaration: QueueDeclaration,
    ) -> Result<DeclaredQueue, ShovelError> {
        match self {
            Self::Local(local) => local.declare_queue(declaration).await,
            Self::Remote(remote) => remote.declare_queue(declaration).await,
        }
    }

    /// Returns the number of ready messages in an existing queue. Deliveries that the broker sent earlier have then arrived.
    pub(super) async fn count_ready(&mut self, queue: &str) -> Result<u64, ShovelError> {
        let passive = QueueDeclaration {
            passive: true,
            ..declaration(queue)
        };
        Ok(self.declare_queue(passive).await?.ready)
    }

    pub(super) async fn bind_queue(
        &mut self,
        queue: &str,
        exchange: &str,
        key: &str,
    ) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.bind_queue(queue, exchange, key).await,
            Self::Remote(remote) => remote.bind_queue(queue, exchange, key).await,
        }
    }

    /// Starts a consumer, and then cancels the previous one. In the other order, an auto-delete queue would be deleted. The previous
    /// consumer's deliveries stay valid and in order.
    pub(super) async fn consume(
        &mut self,
        queue: &str,
        prefetch: u16,
        arguments: &FieldTable,
    ) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.consume(queue, prefetch, arguments).await,
            Self::Remote(remote) => remote.consume(queue, prefetch, arguments).await,
        }
    }

    /// Cancels the consumer.
    pub(super) async fn cancel(&mut self) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.cancel().await,
            Self::Remote(remote) => remote.cancel().await,
        }
    }

    /// Waits for the next delivery. This is cancel-safe.
    pub(super) async fn next_delivery(&mut self) -> Result<Delivery, ShovelError> {
        match self {
            Self::Local(local) => local.next_delivery().await,
            Self::Remote(remote) => remote.next_delivery().await,
        }
    }

    /// Returns the next delivery if it has already arrived.
    pub(super) fn try_next_delivery(&mut self) -> Result<Option<Delivery>, ShovelError> {
        match self {
            Self::Local(local) => Ok(local.try_next_delivery()),
            Self::Remote(remote) => remote.try_next_delivery(),
        }
    }

    pub(super) async fn settle(&mut self, settle: Settle) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.settle(settle),
            Self::Remote(remote) => remote.settle(settle).await?,
        }
        Ok(())
    }

    /// Prepares the endpoint for [`Self::publish`], with or without publisher confirms.
    pub(super) async fn start_publishing(
        &mut self,
        confirms: bool,
    ) -> Result<BlockedProbe, ShovelError> {
        match self {
            Self::Local(local) => Ok(local.start_publishing(confirms)),
            Self::Remote(remote) => remote.start_publishing(confirms).await,
        }
    }

    /// Publishes messages in order. Some may remain [unsent](Self::has_unsent).
    pub(super) async fn publish(
        &mut self,
        messages: Vec<Publication>,
        mandatory: bool,
    ) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.publish(messages, mandatory),
            Self::Remote(remote) => remote.publish(messages, mandatory).await?,
        }
        Ok(())
    }

    /// Returns whether published messages are waiting for an alarm or back-pressure to end. The caller must not add more meanwhile.
    pub(super) fn has_unsent(&self) -> bool {
        match self {
            Self::Local(local) => local.has_unsent(),
            Self::Remote(_) => false,
        }
    }

    /// Waits for the outcomes of the oldest unconfirmed publishes, and returns them in publish order. With `until_sent`, it also returns
    /// once no message is unsent. This is cancel-safe.
    pub(super) async fn next_outcomes(
        &mut self,
        until_sent: bool,
    ) -> Result<Vec<PublishOutcome>, ShovelError> {
        match self {
            Self::Local(local) => local.next_outcomes(until_sent).await,
            Self::Remote(remote) => remote.next_outcomes().await,
        }
    }

    /// Closes the connection. When this returns, the broker has received all earlier settlements and publishes.
    pub(super) async fn close(self) -> Result<(), ShovelError> {
        match self {
            Self::Local(local) => local.close().await,
            Self::Remote(mut remote) => remote.close().await,
        }
    }
}

/// Returns the declaration of a queue without options or arguments.
pub(super) fn declaration(queue: &str) -> QueueDeclaration {
    QueueDeclaration {
        queue: queue.to_owned(),
        passive: false,
        durable: false,
        exclusive: false,
        auto_delete: false,
        arguments: FieldTable::default(),
    }
}
