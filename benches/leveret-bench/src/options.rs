//! The command line.

use clap::Parser;

/// The options that neither MQTT nor STOMP supports.
const AMQP_ONLY: [&str; 9] = [
    "sqs",
    "count",
    "tx",
    "get",
    "verify",
    "publish_only",
    "consume_only",
    "write_each",
    "message_ids",
];

/// The options that select another protocol than AMQP 0-9-1.
const OTHER_PROTOCOLS: [&str; 5] = ["sqs", "mqtt", "stomp", "amqp10", "stream"];

/// The options that neither AMQP 1.0 nor the stream protocol supports.
const NOT_FRAMED: [&str; 9] = [
    "sqs",
    "mqtt",
    "stomp",
    "idle",
    "tx",
    "get",
    "verify",
    "write_each",
    "message_ids",
];

/// A load generator for AMQP 0-9-1 and 1.0, MQTT, STOMP, streams and Amazon SQS: publishers and consumers, each on a connection of its own.
#[derive(Clone, Debug, Parser)]
#[command(name = "leveret-bench", version)]
pub struct Options {
    /// Broker's host
    #[arg(long, default_value = "127.0.0.1")]
    pub host: String,
    /// Broker's port
    #[arg(long, default_value_t = 5672)]
    pub port: u16,
    /// User
    #[arg(long, default_value = "guest")]
    pub user: String,
    /// Password
    #[arg(long, default_value = "guest")]
    pub pass: String,
    /// Use TLS, and trust the CAs in this PEM file
    #[arg(long, value_name = "FILE", conflicts_with_all = OTHER_PROTOCOLS)]
    pub tls: Option<std::path::PathBuf>,
    /// Speak Amazon SQS, in batches of ten; user and password are an access key's id and secret
    #[arg(long)]
    pub sqs: bool,
    /// Speak MQTT 3.1.1 at this QoS; --queues is the number of topics, and --transient selects clean sessions
    #[arg(long, value_name = "QOS", value_parser = clap::value_parser!(u8).range(0..=1), conflicts_with_all = AMQP_ONLY)]
    pub mqtt: Option<u8>,
    /// Speak STOMP 1.2, with a receipt for each message
    #[arg(long, conflicts_with_all = AMQP_ONLY, conflicts_with = "mqtt")]
    pub stomp: bool,
    /// Speak AMQP 1.0; --prefetch is the link credit
    #[arg(long, conflicts_with_all = NOT_FRAMED)]
    pub amqp10: bool,
    /// Speak the stream protocol; consumers start at the first message
    #[arg(long, conflicts_with_all = NOT_FRAMED, conflicts_with_all = ["amqp10", "arguments", "prefetch", "ack_every"])]
    pub stream: bool,
    /// Publish log lines with random trace IDs, in gzip batches of 500; --count and --confirm then count batches
    #[arg(long, requires_all = ["stream", "publish_only"], conflicts_with = "size")]
    pub gzip: bool,
    /// Virtual host
    #[arg(long, default_value = "/")]
    pub vhost: String,
    /// Publishing connections
    #[arg(long, default_value_t = 1)]
    pub publishers: u32,
    /// Consuming connections
    #[arg(long, default_value_t = 1)]
    pub consumers: u32,
    /// Connections with one channel (with MQTT, one subscription) each that are open all the while and do nothing
    #[arg(long, default_value_t = 0)]
    pub idle: u32,
    /// Queues; publishers and consumers are spread over them
    #[arg(long, default_value_t = 1)]
    pub queues: u32,
    /// Queue names are this and a number
    #[arg(long, default_value = "bench-")]
    pub queue_prefix: String,
    /// Average body size in bytes, from which each differs by up to an eighth; from 8 on the body carries a time stamp, from 20 on also publisher and number
    #[arg(long, default_value_t = 1024)]
    pub size: usize,
    /// Vary the body size between --size and this instead; give both the same value for equal sizes
    #[arg(long)]
    pub size_max: Option<usize>,
    /// Fill each body with random bytes, so that it cannot be compressed
    #[arg(long, conflicts_with_all = OTHER_PROTOCOLS)]
    pub random: bool,
    /// Give each message a random x-delay, between this many milliseconds and twice as many
    #[arg(long, conflicts_with_all = OTHER_PROTOCOLS)]
    pub delay: Option<u64>,
    /// Give each message this header, such as x-group-id or x-message-key, with a random number
    #[arg(long, conflicts_with_all = OTHER_PROTOCOLS, conflicts_with = "delay")]
    pub header: Option<String>,
    /// The number of different values of that header
    #[arg(long, requires = "header")]
    pub header_values: Option<std::num::NonZeroU64>,
    /// Let each publisher send to all queues in turn
    #[arg(long, conflicts_with_all = OTHER_PROTOCOLS)]
    pub interleave: bool,
    /// Never acknowledge, so that the messages are requeued at the end
    #[arg(long, conflicts_with_all = OTHER_PROTOCOLS, conflicts_with = "get")]
    pub requeue: bool,
    /// Publish transient messages (persistent otherwise)
    #[arg(long)]
    pub transient: bool,
    /// Give each message a message-id of its own, as long as a UUID
    #[arg(long)]
    pub message_ids: bool,
    /// Write each message and each ack by itself, as most clients do; large writes otherwise
    #[arg(long)]
    pub write_each: bool,
    /// Publishes that may wait for their confirm; 0 = no confirms
    #[arg(long, default_value_t = 1000)]
    pub confirm: u64,
    /// Publish in transactions of this many messages, instead of with confirms
    #[arg(long, default_value_t = 0)]
    pub tx: u64,
    /// Poll with basic.get, instead of subscribing
    #[arg(long)]
    pub get: bool,
    /// Ack every so many messages, with multiple; 0 = automatic acks
    #[arg(long, default_value_t = 100)]
    pub ack_every: u64,
    /// Prefetch of each consumer; 0 = unlimited
    #[arg(long, default_value_t = 1000)]
    pub prefetch: u16,
    /// Declared queue type
    #[arg(long, default_value = "classic")]
    pub queue_type: String,
    /// Further queue argument, key=value (number, true, false, or text); may be repeated
    #[arg(long = "arg", value_parser = argument)]
    pub arguments: Vec<(String, Value)>,
    /// Messages per second of each publisher; 0 = as fast as it goes
    #[arg(long, default_value_t = 0)]
    pub rate: u64,
    /// Stop after so many messages in all; 0 = by time
    #[arg(long, default_value_t = 0)]
    pub count: u64,
    /// Stop after so many seconds
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Seconds before measuring begins
    #[arg(long, default_value_t = 1)]
    pub warmup: u64,
    /// Only publish
    #[arg(long)]
    pub publish_only: bool,
    /// Only consume: until --count messages came, or none for 2 s
    #[arg(long)]
    pub consume_only: bool,
    /// Purge the queues first
    #[arg(long)]
    pub purge: bool,
    /// Delete the queues at the end
    #[arg(long)]
    pub delete: bool,
    /// Check order, losses and repeats of each publisher's messages (bodies of 20 bytes or more, one consumer a queue)
    #[arg(long)]
    pub verify: bool,
    /// Measure the CPU of this broker process; may be repeated
    #[arg(long = "pid")]
    pub pids: Vec<u32>,
    /// Print the report as one line of JSON
    #[arg(long)]
    pub json: bool,
    /// Generate no load, but serve it on --port with the fewest system calls possible, writing to this new file
    #[arg(long, value_name = "FILE")]
    pub serve_floor: Option<std::path::PathBuf>,
    /// Replicate the floor's writes to this follower. Can be repeated
    #[arg(long, value_name = "IP:PORT", requires = "serve_floor")]
    pub follower: Vec<std::net::SocketAddr>,
    /// Be such a follower
    #[arg(long, requires = "serve_floor", conflicts_with = "follower")]
    pub as_follower: bool,
}

impl Options {
    /// Whether the protocol is MQTT or STOMP.
    pub fn uses_plugin(&self) -> bool {
        self.mqtt.is_some() || self.stomp
    }

    /// The sizes of the smallest and of the largest body. Equal sizes would let Leveret merge neighbouring messages into runs.
    fn sizes(&self) -> (usize, usize) {
        // No body loses its room for the time stamp, or for the publisher and the number.
        let needed = [20, 8]
            .into_iter()
            .find(|needed| *needed <= self.size)
            .unwrap_or(0);
        let spread = (self.size / 8).min(self.size - needed);
        self.size_max
            .map_or((self.size - spread, self.size + spread), |largest| {
                (self.size, largest.max(self.size))
            })
    }

    /// The size of the largest body.
    pub fn largest_size(&self) -> usize {
        self.sizes().1
    }

    /// The size of a publisher's message with this number.
    pub fn body_size(&self, publisher: u32, number: u64) -> usize {
        let (smallest, largest) = self.sizes();
        smallest
            + (crate::run::scramble(publisher, number) >> 32) as usize % (largest - smallest + 1)
    }

    /// The queue of a publisher or consumer.
    pub fn queue(&self, number: u32) -> String {
        format!("{}{}", self.queue_prefix, number % self.queues)
    }
}

/// A queue argument's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Int(i64),
    Bool(bool),
    Text(String),
}

fn argument(text: &str) -> Result<(String, Value), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    let value = match value {
        "true" => Value::Bool(true),
        "false" => Value::Bool(false),
        value => value
            .parse()
            .map_or_else(|_| Value::Text(value.to_owned()), Value::Int),
    };
    Ok((key.to_owned(), value))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn sizes_vary_around_the_average_unless_a_range_is_given() {
        for (line, expected) in [
            ("--size 1024", (896, 1152)),
            ("--size 21", (20, 22)),
            ("--size 0", (0, 0)),
            ("--size 9 --size-max 9", (9, 9)),
        ] {
            let options = Options::parse_from(["bench"].into_iter().chain(line.split(' ')));
            let sizes = (0..10_000).map(|number| options.body_size(1, number));
            assert_eq!(
                (sizes.clone().min().unwrap(), sizes.max().unwrap()),
                expected,
                "{line}"
            );
        }
    }
}
