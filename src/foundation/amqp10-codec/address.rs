//! RabbitMQ's addresses of targets and sources, in versions 1 and 2.

use leveret_base::text::percent_encode;

const NAME_BYTES_MAX: usize = 255;

/// The place to which a link or a message is addressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// An exchange and a routing key. Without a key, it is each message's subject.
    Exchange(String, Option<String>),
    /// A queue that must exist.
    Queue(String),
    /// A queue that is declared if it does not exist (version 1).
    DeclaredQueue(String),
}

/// Decodes a segment of an address. Returns `None` if it is not UTF-8.
pub fn percent_decode(text: &str) -> Option<String> {
    percent_encoding::percent_decode_str(text)
        .decode_utf8()
        .ok()
        .map(Into::into)
}

/// Returns the address of a queue, in version 2.
pub fn queue_address(queue: &str) -> String {
    format!("/queues/{}", percent_encode(queue))
}

impl Address {
    /// Parses an address of version 2.
    pub fn parse_v2(address: &str) -> Option<Self> {
        let name = |text: &str| percent_decode(text).filter(|name| name.len() <= NAME_BYTES_MAX);
        let exchange =
            |text: &str| name(text).filter(|name| !name.is_empty() && name != "amq.default");
        match address.split('/').collect::<Vec<_>>()[..] {
            ["", "exchanges", x] => Some(Self::Exchange(exchange(x)?, Some(String::new()))),
            ["", "exchanges", x, key] => Some(Self::Exchange(exchange(x)?, Some(name(key)?))),
            ["", "queues", queue] if !queue.is_empty() => name(queue).map(Self::Queue),
            _ => None,
        }
    }

    /// Parses the address of a target, or else of a source. An exchange as a source needs version 1.
    pub fn parse(address: &str, is_target: bool) -> Option<Self> {
        if address.starts_with("/exchanges/") || address.starts_with("/queues/") {
            return Self::parse_v2(address)
                .filter(|parsed| is_target || matches!(parsed, Self::Queue(_)));
        }
        let name =
            |text: &str| Some(text.replace("%2F", "/")).filter(|name| name.len() <= NAME_BYTES_MAX);
        let queue = |text: &str| name(text).filter(|name| !name.is_empty());
        match address.split('/').collect::<Vec<_>>()[..] {
            ["", "exchange", x] => Some(Self::Exchange(name(x)?, None)),
            ["", "exchange", x, key] => Some(Self::Exchange(name(x)?, Some(name(key)?))),
            ["", "topic", key] => Some(Self::Exchange("amq.topic".to_owned(), Some(name(key)?))),
            ["", "amq", "queue", q] => queue(q).map(Self::Queue),
            ["", "queue"] if is_target => Some(Self::Exchange(String::new(), None)),
            ["", "queue", q] | [q] => queue(q).map(Self::DeclaredQueue),
            _ => None,
        }
    }

    /// Returns the name, if this is a queue.
    pub fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(name) | Self::DeclaredQueue(name) => Some(name),
            Self::Exchange(..) => None,
        }
    }

    /// Returns the exchange and the routing key of a message to this address.
    pub fn route(&self) -> (&str, Option<&str>) {
        match self {
            Self::Exchange(exchange, key) => (exchange, key.as_deref()),
            _ => ("", self.queue()),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn addresses_are_read_as_in_rabbitmq() {
        let exchange = |name: &str, key: Option<&str>| {
            Some(Address::Exchange(name.into(), key.map(Into::into)))
        };
        assert_eq!(
            Address::parse("/exchanges/a%2Fb/c+d", true),
            exchange("a/b", Some("c+d"))
        );
        assert_eq!(Address::parse("/exchange/x", false), exchange("x", None));
        assert_eq!(
            Address::parse("a%20b", false),
            Some(Address::DeclaredQueue("a%20b".into()))
        );
        for (address, is_target) in [
            ("/exchanges/x", false),
            ("/exchanges/amq.default/k", true),
            ("/queues/", true),
            ("/queues/a/b", true),
            ("", true),
        ] {
            assert_eq!(Address::parse(address, is_target), None, "{address}");
        }
    }
}
