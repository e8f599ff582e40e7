//! The `x-` arguments of queues and exchanges that have no effect. As in RabbitMQ, a declaration may have any.

use leveret_amqp::FieldTable;

use crate::queue::arguments::is_known;
use crate::{Exchange, ExchangeKind, QueueRecord};

/// Federation links mark their queues and exchanges with this.
const MARKER: &str = "x-internal-purpose";

/// Returns the name of each unknown argument, and a warning about it.
fn unknown(
    arguments: &FieldTable,
    is_known: impl Fn(&str) -> bool,
    title: impl Fn() -> String,
) -> Vec<(String, String)> {
    let names = arguments.inner().keys().map(|name| name.as_str());
    let names = names.filter(|name| name.starts_with("x-") && *name != MARKER && !is_known(name));
    let warning = |name: &str| {
        format!(
            "the argument `{name}` of {} has no effect: Leveret does not support it",
            title()
        )
        .replace(char::is_control, " ")
    };
    names.map(|name| (name.to_owned(), warning(name))).collect()
}

impl QueueRecord {
    /// Returns the name of each argument that has no effect, and a warning about it.
    #[must_use]
    pub fn unknown_arguments(&self) -> Vec<(String, String)> {
        unknown(&self.arguments, is_known, || self.title())
    }
}

impl Exchange {
    /// Returns the name of each argument that has no effect, and a warning about it.
    #[must_use]
    pub fn unknown_arguments(&self) -> Vec<(String, String)> {
        let is_known = |name: &str| match name {
            "x-super-stream" | "x-trace" => true,
            "x-delayed-type" => self.kind == ExchangeKind::Delayed,
            "x-recent-history-length" => self.kind == ExchangeKind::RecentHistory,
            "x-max-hops" | "x-downstream-name" | "x-downstream-vhost" => {
                self.kind == ExchangeKind::FederationUpstream
            }
            _ => false,
        };
        unknown(&self.arguments, is_known, || {
            format!("exchange '{}' in vhost '{}'", self.name, self.vhost)
        })
    }
}
