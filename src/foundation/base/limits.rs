//! Limits that clients or several layers depend on, and what happens when each is reached.

use crate::Limit;

/// Size at which a batch is closed without waiting for the proposer, so that a burst of large messages does not become one entry.
pub const BATCH_SPLIT_BYTES: Limit<usize> = Limit::new(8 * 1024 * 1024, 256);
/// Maximum number of commands in one Raft entry.
pub const ENTRY_COMMANDS_MAX: Limit<usize> = Limit::new(64 * 1024, 4);
/// Maximum bytes waiting in one broker set's outbox. Above it, the sockets that feed the outbox are not read.
pub const OUTBOX_BYTES_MAX: Limit<usize> = Limit::new(2 * 1024 * 1024, 512);
/// The number of batches that a node may have in flight to one broker set, unless the set's commits take long.
pub const ENTRIES_IN_FLIGHT_MAX: Limit<usize> = Limit::new(4, 1);
/// Largest body size that a content header may declare, as in RabbitMQ. A larger one is connection error 501.
pub const BODY_SIZE_CEILING_BYTES: u64 = 536_870_912;
/// Default of `max_message_size`. A larger message is channel error 406.
pub const MESSAGE_SIZE_MAX_BYTES_DEFAULT: u64 = 16 * 1024 * 1024;
/// Maximum nesting depth of AMQP tables and arrays. Deeper nesting is a decode error.
pub const TABLE_DEPTH_MAX: usize = 32;
/// Maximum number of decoded stream pages (about 128 KiB each) that a broker set caches. The least recently read is evicted.
pub const STREAM_PAGES_HOT_MAX: Limit<usize> = Limit::new(32, 1);
/// Maximum number of deadlines that fire in one apply step. The leader proposes further ticks for the rest.
pub const DEADLINES_PER_APPLY_MAX: Limit<usize> = Limit::new(512, 2);
/// Maximum number of messages delivered but not yet written to the socket, for a consumer without a prefetch limit.
pub const WINDOW_MESSAGES: Limit<u32> = Limit::new(16 * 1024, 8);
/// Maximum number of unsettled messages per consumer. At the limit, deliveries pause until it settles some.
pub const LEASES_PER_CONSUMER_MAX: u64 = 4_000_000;
/// Maximum number of messages that releases 0.2 and 0.3 lease to a consumer beyond its prefetch.
pub const LEASES_AHEAD_MAX: u32 = 128;
/// Maximum number of a queue's messages that are reserved for one node, which hands them to the clients that become free.
pub const POOLED_MESSAGES_MAX: Limit<u32> = Limit::new(1024, 4);
/// Maximum number of messages in one connectionless receive. Larger requests are capped.
pub const RECEIVE_BATCH_MAX: u32 = 1_000;
/// Maximum number of messages removed from the middle of a queue that its head has not yet passed. At the limit, no more can be removed.
pub const REMOVED_AHEAD_MAX: usize = 100_000;
/// Maximum number of messages that a queue with `x-message-groups` skips because their group is busy (SQS's limit). At the limit, later
/// messages wait too.
pub const GROUP_BLOCKED_MAX: usize = 20_000;
/// Maximum number of skipped messages while a receive searches for more messages of the same group.
pub const GROUP_LOOKAHEAD_MAX: usize = 1_000;
/// The most groups of a queue whose recent deliveries count towards their rate. The queue waits while it has this many.
pub const RATE_LIMITED_GROUPS_MAX: u64 = 500_000;
/// The highest value of `max-in-flight`, `max-delivery-rate` and `delivery-burst`.
pub const DELIVERY_LIMIT_MAX: u64 = 1_000_000_000;
/// The longest `delivery-rate-period`, which is one day.
pub const DELIVERY_PERIOD_MS_MAX: u64 = 86_400_000;
/// The most messages with the same key that one publish or request affects.
pub const MESSAGES_PER_KEY_MAX: usize = 1_000;
/// The highest `x-max-priority` of a queue with fair queuing, which is also the highest priority in a quorum queue.
pub const FAIR_PRIORITY_MAX: u8 = 31;
/// Largest `x-receive-limit` (CMQ's and SQS's bound).
pub const RECEIVE_LIMIT_MAX: u64 = 1_000;
/// Maximum number of keys (about 100 bytes each) that a queue with `x-deduplication` remembers. The oldest is evicted.
pub const DEDUPLICATION_KEYS_MAX: usize = 1_000_000;
/// Deduplication keys that one command copies when a queue moves, about 25 bytes each.
pub const DEDUPLICATION_KEYS_PER_COMMAND: Limit<usize> = Limit::new(4_096, 8);
/// Longest time, in milliseconds, that a queue withholds deliveries while a node returns the messages of its lease pool.
pub const RECALL_WAIT_MS: u64 = 2_000;
/// Time, in milliseconds, for which each node may have its own lease pool after gets on two nodes have overlapped.
pub const SHARED_GETS_MS: u64 = 1_000;
/// Time, in milliseconds, after which a lease pool without a claim is no longer filled. A running node has closed it by then.
pub const POOL_IDLE_MS: u64 = 300;
/// A lease pool holds at most one of this many parts of its queue's length limit, which does not count pooled messages.
pub const POOL_SHARES_OF_LIMIT: u64 = 32;
/// Maximum number of access keys per user.
pub const KEYS_PER_USER_MAX: usize = 100;
/// Minimum `x-retention`, in milliseconds (CMQ: 60 s).
pub const RETENTION_MS_MIN: u64 = 60_000;
/// Maximum `x-retention` and `x-rewind`, in milliseconds (CMQ: 15 days).
pub const RETENTION_MS_MAX: u64 = 1_296_000_000;
/// Maximum of a queue's `delay` setting and of CMQ's `delaySeconds`, in milliseconds (CMQ: 15 days).
pub const DELAY_MS_MAX: u64 = 1_296_000_000;
/// Minimum `x-visibility-timeout`, in milliseconds (CMQ: 1 s).
pub const VISIBILITY_TIMEOUT_MS_MIN: u64 = 1_000;
/// Maximum `x-visibility-timeout`, in milliseconds (CMQ: 12 h).
pub const VISIBILITY_TIMEOUT_MS_MAX: u64 = 43_200_000;
/// The smallest number that is read as a Unix timestamp in milliseconds (March 1973). Smaller ones are seconds (up to the year 5138).
pub const TIME_MS_FROM: u64 = 100_000_000_000;
/// The smallest number that is read as a Unix timestamp in seconds (September 2001). Smaller ones are durations (31 years).
pub const TIME_SECONDS_FROM: u64 = 1_000_000_000;
/// Maximum TTL or expiry, in milliseconds: ten years, as in RabbitMQ.
pub const TTL_MS_MAX: u64 = 315_360_000_000;
/// Maximum delay from `x-delay` or `x-deliver-at`, in milliseconds: ten years. A publish with a longer delay is refused.
pub const MESSAGE_DELAY_MS_MAX: u64 = TTL_MS_MAX;
/// Maximum number of partitions of one queue.
pub const PARTS_MAX: u64 = 64;

/// Returns how soon to check a disk with `headroom` bytes above its alarm's limit. Publishers at 2 GB/s cannot use them up unnoticed.
#[must_use]
pub fn disk_check_interval(headroom: u64) -> std::time::Duration {
    std::time::Duration::from_millis((headroom / 2_000_000).clamp(20, 60_000))
}
