//! What CMQ says when something is wrong: a code, which clients go by, and a finer one at the head of the text.

use serde_json::{Map, Value};

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_core::Refused;
use leveret_pubsub::topics::TopicError;

/// Both codes; without a finer one it is 0.
pub type Kind = (u16, u16);

pub const INVALID: Kind = (4000, 10000);
pub const QUEUE_NAME: Kind = (4000, 10020);
pub const EMPTY: Kind = (4000, 10120);
pub const RANGE: Kind = (4000, 10350);
pub const TYPE: Kind = (4000, 10360);
pub const BATCH: Kind = (4000, 10370);
pub const GAP: Kind = (4000, 10380);
pub const MISSING: Kind = (4000, 10390);
pub const LARGE: Kind = (4000, 10420);
pub const ACTION: Kind = (4000, 10430);
pub const SECRET_ID: Kind = (4000, 10450);
pub const DENIED: Kind = (4000, 10461);
pub const HANDLE: Kind = (4000, 10470);
pub const ENDPOINT: Kind = (4000, 10500);
pub const PROTOCOL: Kind = (4000, 10510);
pub const STRATEGY: Kind = (4000, 10520);
pub const FORMAT: Kind = (4000, 10530);
pub const SUBSCRIBED: Kind = (4000, 10540);
pub const REWIND_TIME: Kind = (4000, 10680);
pub const DELAY: Kind = (4000, 10692);
pub const REWIND_SECONDS: Kind = (4000, 10700);
pub const NO_KEY_GIVEN: Kind = (4000, 10700);
pub const NO_BINDING: Kind = (4000, 10710);
pub const SIGNATURE: Kind = (4100, 10030);
pub const NO_KEY: Kind = (4100, 10270);
pub const TOO_LONG: Kind = (4400, 10230);
pub const FULL: Kind = (4410, 10240);
pub const SLOWER: Kind = (4420, 10250);
pub const HANDLE_OVER: Kind = (4430, 10260);
pub const NO_QUEUE: Kind = (4440, 10100);
pub const NO_TOPIC: Kind = (4440, 10600);
pub const NO_SUBSCRIPTION: Kind = (4440, 0);
pub const QUEUES_MAX: Kind = (4450, 10220);
pub const QUEUE_EXISTS: Kind = (4460, 0);
pub const TOPIC_EXISTS: Kind = (4460, 10550);
pub const BATCH_TOO_LONG: Kind = (4470, 10300);
pub const SUBSCRIPTION_EXISTS: Kind = (4490, 10470);
pub const SUBSCRIPTIONS_MAX: Kind = (4500, 10480);
pub const INTERNAL: Kind = (6000, 10050);
pub const SOME_FAILED: Kind = (6010, 10150);
pub const ALL_FAILED: Kind = (6020, 10290);
pub const NOBODY: Kind = (6030, 10650);
pub const NO_MATCH: Kind = (6030, 10730);
pub const NO_REWIND: Kind = (6050, 10670);
pub const NO_MESSAGE: Kind = (7000, 10200);

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    text: String,
    /// What else is answered.
    more: Option<(&'static str, Value)>,
}

impl Fault {
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            more: None,
        }
    }

    /// With a member more in its answer.
    pub fn with(mut self, name: &'static str, value: Value) -> Self {
        self.more = Some((name, value));
        self
    }

    /// What its answer has beside code and text.
    pub fn members(&self) -> Map<String, Value> {
        let more = self.more.iter().cloned();
        more.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    pub fn missing(parameter: &str) -> Self {
        let text = format!("lacked of required parameter {parameter}");
        Self::new(MISSING, text)
    }

    /// A parameter is not of its type.
    pub fn kind(parameter: &str) -> Self {
        Self::new(TYPE, format!("parameter {parameter} error type"))
    }

    pub fn range(parameter: &str, why: &str) -> Self {
        let text = format!("parameter {parameter} value or length is out of range: {why}");
        Self::new(RANGE, text)
    }

    pub fn no_queue() -> Self {
        Self::new(NO_QUEUE, "queue is not existed, or deleted")
    }

    /// As it is answered.
    pub fn message(&self) -> String {
        match self.kind {
            (_, 0) => self.text.clone(),
            (_, finer) => format!("({finer}){}", self.text),
        }
    }
}

impl From<ProtocolError> for Fault {
    fn from(error: ProtocolError) -> Self {
        let kind = match error.code {
            ReplyCode::NotFound => return Self::no_queue(),
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => DENIED,
            ReplyCode::PreconditionFailed
            | ReplyCode::ResourceLocked
            | ReplyCode::NotImplemented => INVALID,
            // Clients slow down for this code, and try again.
            ReplyCode::ResourceError => SLOWER,
            _ => INTERNAL,
        };
        Self::new(kind, error.text)
    }
}

impl From<TopicError> for Fault {
    fn from(error: TopicError) -> Self {
        let (kind, text) = match error {
            TopicError::Refused(error) => return error.into(),
            TopicError::NoQueue(_) => return Self::no_queue(),
            TopicError::NoTopic => (NO_TOPIC, "topic is not existed, or deleted"),
            TopicError::NoSubscription => {
                (NO_SUBSCRIPTION, "subscription is not existed, or deleted")
            }
            TopicError::TopicExists(_) => (TOPIC_EXISTS, "topic is already existed"),
            TopicError::SubscriptionExists(_) => {
                (SUBSCRIPTION_EXISTS, "subscribtion is already existed")
            }
            TopicError::NoOrder => return Self::new(PROTOCOL, error.to_string()),
            TopicError::HasSubscriptions => (
                SUBSCRIBED,
                "there exists subscriptions under this topic, delete them first",
            ),
            TopicError::TooManySubscriptions => (
                SUBSCRIPTIONS_MAX,
                "number of subscription has reached the limit",
            ),
        };
        Self::new(kind, text)
    }
}

impl From<Refused> for Fault {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Error(error) => error.into(),
            Refused::Nack => Self::new(FULL, "reach maximum retention number of message"),
            Refused::Timeout(text) => Self::new(INTERNAL, text),
        }
    }
}
