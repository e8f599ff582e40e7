//! Programs: the steps that are sent to both brokers.
//!
//! A [`Program`] is a list of [`Step`]s. Each runs on a [`ChannelRef`] and is compared before the next one is sent. A program has no
//! expected results, because the oracle supplies them.
//!
//! In a text, `~` stands for a prefix unique to the run, so that runs do not interfere. `<g0>`, `<t0>` and `<r0>` stand for the first queue
//! name, consumer tag and reply address that the broker generated.
//!
//! Any list of steps is a valid program, which allows shrinking: a step opens its channel and connection if necessary.

use std::fmt;

use raw_amqp::method::{Method, Properties};

/// A channel of one of the two connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChannelRef {
    /// 0 or 1.
    pub connection: usize,
    /// From 1.
    pub channel: u16,
}

/// Which delivery a settling step names.
#[derive(Clone, Copy, Debug)]
pub enum TagChoice {
    /// An unsettled delivery, counted from the oldest, modulo their number. An unknown tag if there is none.
    Held(usize),
    /// The one settled last.
    Settled,
    /// A tag that was never issued.
    Unknown,
    /// 0: all of them, with `multiple`.
    Zero,
}

/// How a delivery is settled.
#[derive(Clone, Copy, Debug)]
pub enum Settlement {
    /// `basic.ack`
    Ack,
    /// `basic.nack`, with its requeue bit
    Nack(bool),
    /// `basic.reject`, with its requeue bit
    Reject(bool),
}

/// The action of a step.
#[derive(Clone)]
pub enum Action {
    /// Sends any method unchanged and awaits its response, if it has one.
    Call(Method),
    /// `basic.publish` with a content.
    Publish(Method, Properties, Vec<u8>),
    /// `basic.ack`, `nack` or `reject`, and whether it has `multiple`.
    Settle(Settlement, TagChoice, bool),
    /// Closes the connection with `connection.close`.
    CloseConnection,
    /// Closes the socket without `connection.close`.
    DropConnection,
    /// Waits for this many milliseconds.
    Wait(u64),
}

/// One step.
#[derive(Clone)]
pub struct Step {
    /// The connection and channel to use.
    pub place: ChannelRef,
    /// The action to perform.
    pub action: Action,
}

impl Step {
    /// Whether messages may expire because of this step, after the 10 ms of [`super::alphabet`].
    #[must_use]
    pub fn is_short_lived(&self) -> bool {
        let text = self.to_string();
        text.contains("x-message-ttl=10") || text.contains("expiration=\"10\"")
    }
}

/// A program.
pub type Program = Vec<Step>;

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{} ", self.place.connection, self.place.channel)?;
        match &self.action {
            Action::Call(method) => write!(out, "{method}"),
            Action::Publish(method, properties, body) => {
                write!(out, "{method}{properties} {}", body_text(body))
            }
            Action::Settle(settlement, choice, multiple) => {
                let many = if *multiple { " multiple" } else { "" };
                write!(out, "settle {settlement:?} {choice:?}{many}")
            }
            Action::CloseConnection => out.write_str("close the connection"),
            Action::DropConnection => out.write_str("drop the connection"),
            Action::Wait(ms) => write!(out, "wait {ms} ms"),
        }
    }
}

/// Formats a body, or its length and checksum if it is long.
#[must_use]
pub fn body_text(body: &[u8]) -> String {
    if body.len() <= 40 {
        return format!("{:?}", String::from_utf8_lossy(body));
    }
    let sum = body.iter().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(u32::from(*byte))
    });
    format!("({} bytes, sum {sum:x})", body.len())
}

/// A program as text, one line per step.
#[must_use]
pub fn text(program: &[Step]) -> String {
    program.iter().map(|step| format!("  {step}\n")).collect()
}
