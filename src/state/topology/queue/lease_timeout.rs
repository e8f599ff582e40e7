//! How long a lease lasts, and whether its consumer is notified when it ends.
//!
//! A client that asks for a visibility timeout, receipts or a lease mode expects CMQ's silent redelivery. Any other client is notified as
//! in RabbitMQ, because it would otherwise process each copy of a message that it holds.

use leveret_base::Millis;
use leveret_base::limits::VISIBILITY_TIMEOUT_MS_MIN;
use leveret_queue::set::TimeoutAction;

use crate::{ConsumerArguments, QueueDefaults, QueueKind, QueueRecord};

pub(crate) const CONSUMER_TIMEOUT_DEFAULT: Millis = Millis(1_800_000);
/// The length of a lease that ends only with its connection: a century, so that adding it to a time cannot overflow.
pub const UNLIMITED_LEASE: Millis = Millis(3_155_760_000_000);

impl QueueRecord {
    /// Returns the lease length for a client that expects silent redelivery and sets no length itself.
    #[must_use]
    pub fn visibility_timeout(&self, defaults: &QueueDefaults) -> Millis {
        // Such a lease may outlive its connection, so it must end even if the consumer timeout is turned off.
        let default = match defaults.consumer_timeout {
            UNLIMITED_LEASE => CONSUMER_TIMEOUT_DEFAULT,
            timeout => timeout,
        };
        self.own_lease_length().unwrap_or(default)
    }

    fn own_lease_length(&self) -> Option<Millis> {
        // Without a minimum, a lease could expire at once and the consumer would receive the same message forever.
        self.number_argument("x-visibility-timeout")
            .map(|span| span.max(VISIBILITY_TIMEOUT_MS_MIN))
            .or_else(|| self.min_of_argument_and_policy("consumer-timeout"))
            .map(Millis)
    }

    /// Returns the lease length of the queue's consumers, and the action at its end.
    pub(crate) fn lease_timeout(&self, defaults: &QueueDefaults) -> (Millis, TimeoutAction) {
        let length = self.visibility_timeout(defaults);
        let has_own_timeout = self
            .min_of_argument_and_policy("consumer-timeout")
            .is_some();
        let is_silent = defaults.silent_consumer_timeout
            || self.has_receipts()
            || self.kind == QueueKind::Stream;
        // A program that embeds a node sets the field without the flag.
        let is_set = defaults.is_consumer_timeout_set
            || defaults.consumer_timeout != CONSUMER_TIMEOUT_DEFAULT;
        let action = match self.strict_lease() {
            Some(true) => TimeoutAction::Close,
            Some(false) => TimeoutAction::Nothing,
            None if self.number_argument("x-visibility-timeout").is_some() => {
                TimeoutAction::Nothing
            }
            None if has_own_timeout => TimeoutAction::Cancel,
            None if defaults.consumer_timeout == UNLIMITED_LEASE && !self.has_receipts() => {
                return (UNLIMITED_LEASE, TimeoutAction::Nothing);
            }
            None if is_silent => TimeoutAction::Nothing,
            None if is_set || self.kind == QueueKind::Quorum => TimeoutAction::Cancel,
            None => return (UNLIMITED_LEASE, TimeoutAction::Nothing),
        };
        (length, action)
    }
}

impl ConsumerArguments {
    /// Gives the node's `consumer_timeout` to a consumer that has asked for leases with a deadline, if its queue sets none.
    pub fn apply_defaults(&mut self, queue: &QueueRecord, defaults: &QueueDefaults) {
        let uses_leases = self.receipts || self.keep_leases;
        let queue_has_timeout = queue
            .min_of_argument_and_policy("consumer-timeout")
            .is_some();
        if uses_leases && !queue_has_timeout {
            self.timeout_action.get_or_insert(TimeoutAction::Nothing);
        }
        if self.timeout_action.is_some() && queue.lease_timeout(defaults).0 == UNLIMITED_LEASE {
            self.visibility
                .get_or_insert(queue.visibility_timeout(defaults));
        }
    }
}

#[cfg(test)]
mod test {
    use leveret_amqp::AMQPValue;
    use leveret_queue::Meta;

    use super::TimeoutAction::{Cancel, Close, Nothing};
    use super::*;
    use crate::TopologyCommand;
    use crate::test::{args, long, open, queue};
    use leveret_base::Timestamp;

    type Arguments<'a> = &'a [(&'a str, AMQPValue)];

    /// Returns the lease length in milliseconds and the timeout action that apply to a consumer.
    fn timeout(
        defaults: QueueDefaults,
        of_queue: Arguments<'_>,
        of_consumer: Arguments<'_>,
    ) -> (u64, TimeoutAction) {
        let mut topology = open();
        let declare = TopologyCommand::DeclareQueue(queue("q", args(of_queue)));
        let now = Timestamp(0);
        topology.apply(Meta { index: 1, now }, declare);
        let record = topology.queue("/", "q").unwrap();
        let mut consumer = ConsumerArguments::parse(record, &args(of_consumer)).unwrap();
        consumer.apply_defaults(record, &defaults);
        let (length, action) = record.lease_timeout(&defaults);
        let length = consumer.visibility.unwrap_or(length);
        (length.0, consumer.timeout_action.unwrap_or(action))
    }

    #[test]
    fn only_a_client_that_asked_for_it_loses_a_lease_silently() {
        let default = QueueDefaults::default();
        let set = QueueDefaults {
            is_consumer_timeout_set: true,
            ..default
        };
        let silent = QueueDefaults {
            silent_consumer_timeout: true,
            ..default
        };
        let off = QueueDefaults {
            consumer_timeout: UNLIMITED_LEASE,
            ..set
        };
        let quorum = [("x-queue-type", long("quorum"))];
        let visibility = [("x-visibility-timeout", AMQPValue::LongInt(5_000))];
        let receipts = [("x-receipt-handle", AMQPValue::Boolean(true))];
        let by_time = [("x-lease-mode", long("time"))];
        let strict = [("x-strict-lease", AMQPValue::Boolean(true))];
        let (half_an_hour, none) = (1_800_000, &[][..]);
        let table: [(QueueDefaults, Arguments<'_>, Arguments<'_>, _); 15] = [
            (off, &quorum, none, (UNLIMITED_LEASE.0, Nothing)),
            (off, &receipts, none, (half_an_hour, Nothing)),
            (off, &quorum, &by_time, (half_an_hour, Nothing)),
            (default, none, none, (UNLIMITED_LEASE.0, Nothing)),
            (default, &quorum, none, (half_an_hour, Cancel)),
            (set, none, none, (half_an_hour, Cancel)),
            (silent, none, none, (half_an_hour, Nothing)),
            (silent, &quorum, none, (half_an_hour, Nothing)),
            (set, &visibility, none, (5_000, Nothing)),
            (set, &quorum, &visibility, (5_000, Nothing)),
            (default, &receipts, none, (half_an_hour, Nothing)),
            (default, none, &receipts, (half_an_hour, Nothing)),
            (default, &quorum, &receipts, (half_an_hour, Nothing)),
            (default, none, &by_time, (half_an_hour, Nothing)),
            (default, none, &strict, (half_an_hour, Close)),
        ];
        for (row, (defaults, queue, consumer, expected)) in table.into_iter().enumerate() {
            assert_eq!(timeout(defaults, queue, consumer), expected, "row {row}");
        }
    }
}
