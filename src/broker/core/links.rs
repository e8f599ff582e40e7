//! Support for federation links and migrations: the position of a delivery, the demand of a queue, and where to run.

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{BrokerError, Position, QueueId, SetId};
use leveret_client::SourceSequence;
use leveret_queue::set::{Command, QueueDemand};
use leveret_topology::QueueRecord;

use super::direct::DirectClient;
use super::node::Broker;

/// The consumer argument that names a header for each delivery's [`SourceSequence`]. A link chooses a random name, so that publishers
/// cannot forge the header, and so that a broker which ignores the argument never appears to send it.
pub const SEQUENCE_HEADER_ARGUMENT: &str = "x-sequence-header";

/// The client property `product` of a link's connections. A link retries every nack, so it gets none for a message that is too large for
/// one of an exchange's queues. That queue counts as not bound.
pub const LINK_PRODUCT: &str = "Leveret";

/// Adds the header that identifies a message in every one of its deliveries. Its value is the source (16 bytes) and the number (8 bytes).
pub(super) fn with_sequence(
    properties: RawProperties,
    header: &str,
    source: u128,
    position: Position,
) -> RawProperties {
    let value = [&source.to_be_bytes()[..], &position.0.to_be_bytes()].concat();
    properties.with_headers_set(&[(header, AMQPValue::ByteArray(value.into()))])
}

/// Removes the header that [`SEQUENCE_HEADER_ARGUMENT`] requested, and returns its content.
pub fn take_sequence(properties: &mut RawProperties, header: &str) -> Option<SourceSequence> {
    let sequence = read_sequence(&properties.0, header)?;
    *properties = properties
        .without_header(header.as_bytes())
        .without_empty_headers();
    Some(sequence)
}

/// Returns the content of that header in encoded properties.
#[must_use]
pub fn read_sequence(properties: &[u8], header: &str) -> Option<SourceSequence> {
    let (_, value) =
        leveret_amqp::headers_in(properties).find(|(name, _)| *name == header.as_bytes())?;
    let AMQPValue::ByteArray(value) = value.decode()? else {
        return None;
    };
    let (source, number) = value.as_slice().split_first_chunk()?;
    Some(SourceSequence {
        source: u128::from_be_bytes(*source),
        number: u64::from_be_bytes(number.try_into().ok()?),
    })
}

impl Broker {
    /// Returns a number that distinguishes one partition of a queue from all others, in any cluster.
    pub(super) fn source_id(&self, queue: QueueId, set: SetId) -> u128 {
        let cluster = self.topology().read(|topology| topology.cluster());
        u128::from(cluster.wrapping_add(set.0.into())) << 64 | u128::from(queue.0)
    }

    /// Returns the broker sets that this node leads, and its local set.
    #[must_use]
    pub fn owned_sets(&self) -> Vec<SetId> {
        let mut sets = self.led_sets();
        sets.push(self.cluster.local());
        sets
    }

    /// Returns the demand of a queue's partition in `set`, or `None` if this node has no replica of it.
    #[must_use]
    pub fn queue_demand(&self, queue: QueueId, set: SetId) -> Option<QueueDemand> {
        self.cluster
            .set(set)?
            .with(|replica| replica.machine().queue_demand(queue))?
    }

    /// Waits until every node routes by the current topology, and the queue has stored what they routed to it earlier. Only the topology's
    /// leader may call this. Returns false if a node does not respond.
    pub async fn flush_publishers(&self, record: &QueueRecord) -> bool {
        for set in record.sets() {
            if !self.cluster.flush_publishers(set).await {
                return false;
            }
        }
        true
    }
}

impl DirectClient {
    /// Returns the demand of a queue. If this node has no replica of it, a queue with consumers is assumed to have a free one.
    ///
    /// # Errors
    /// A broker set is unavailable.
    pub async fn demand(&self, record: &QueueRecord) -> Result<QueueDemand, BrokerError> {
        if let [part] = record.parts[..]
            && let Some(demand) = self.0.node.queue_demand(record.id, part.set)
        {
            return Ok(demand);
        }
        let [ready, _, consumers] = self.counts(record).await?;
        Ok(QueueDemand {
            ready,
            ready_bytes: None,
            wants_messages: ready == 0 && consumers > 0,
        })
    }

    /// Renews a queue's `x-expires` lease.
    ///
    /// # Errors
    /// A broker set is unavailable.
    pub async fn keep_alive(&self, record: &QueueRecord) -> Result<(), BrokerError> {
        let touch = Command::Inspect {
            queue: record.id,
            touch: true,
        };
        self.0.request_all_parts(record, &touch).await.map(drop)
    }
}
