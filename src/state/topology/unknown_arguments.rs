//! The `x-` arguments of queues and exchanges that have no effect. As in RabbitMQ, a declaration may have any.

use leveret_amqp::FieldTable;
use leveret_base::limits::DEDUPLICATION_KEYS_MAX;

use crate::queue::arguments::is_known;
use crate::queue::delivery_limits::PLUGIN_SWITCH;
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
        let has_effect = |name: &str| {
            (is_known(name) && (name != PLUGIN_SWITCH || self.kind != crate::QueueKind::Stream))
                || (name == "x-ha-policy" && !self.is_local())
        };
        unknown(&self.arguments, has_effect, || self.title())
    }
}

impl Exchange {
    /// Returns the name of each argument that has no effect, and a warning about it.
    #[must_use]
    pub fn unknown_arguments(&self) -> Vec<(String, String)> {
        let is_known = |name: &str| match name {
            "x-super-stream" | "x-trace" => true,
            "x-cache-size" | "x-cache-ttl" | "x-cache-persistence" => self.deduplicates(),
            "x-delayed-type" => self.kind == ExchangeKind::Delayed,
            "x-recent-history-length" => self.kind == ExchangeKind::RecentHistory,
            "x-max-hops" | "x-downstream-name" | "x-downstream-vhost" => {
                self.kind == ExchangeKind::FederationUpstream
            }
            _ => false,
        };
        let title = || format!("exchange '{}' in vhost '{}'", self.name, self.vhost);
        let mut found = unknown(&self.arguments, is_known, title);
        if self
            .cache()
            .is_some_and(|cache| cache.size as usize > DEDUPLICATION_KEYS_MAX)
        {
            let warning = format!(
                "the argument `x-cache-size` of {} has no effect above {DEDUPLICATION_KEYS_MAX}",
                title()
            );
            found.push((
                "x-cache-size".to_owned(),
                warning.replace(char::is_control, " "),
            ));
        }
        found
    }
}
