//! Finds the definitions that can be copied, but would mean something else in this cluster.

use serde_json::Value;

use super::report;
use crate::definitions::describe_row;
use crate::source::{SourceQueue, rows, text};

const PLUGIN_KEY: &str = "message-deduplication";

/// `has_plugin` says whether the source has the deduplication plugin.
pub(super) fn find(
    document: &Value,
    queues: &[&SourceQueue],
    has_plugin: bool,
    warnings: &mut Vec<String>,
) {
    let mut activated = Vec::new();
    for queue in queues {
        let names = queue.0["arguments"]
            .as_object()
            .into_iter()
            .flat_map(|arguments| arguments.keys());
        let extensions = names.filter(|name| leveret_topology::is_extension_argument(name));
        activated.extend(extensions.map(|name| format!("{name} of {}", queue.title())));
    }
    report(
        warnings,
        "RabbitMQ ignores these queue arguments, but Leveret acts on them",
        activated,
    );
    let has_switch = |queue: &SourceQueue| {
        let by_policy = &queue.0["effective_policy_definition"][format!("x-{PLUGIN_KEY}")];
        queue.has(PLUGIN_KEY) || !(by_policy.is_null() || *by_policy == false)
    };
    // The plugin supports only classic queues.
    let deduplicated = queues.iter().filter(|queue| {
        has_switch(queue) && !queue.is_stream() && !(has_plugin && queue.0["type"] == "classic")
    });
    report(
        warnings,
        "x-message-deduplication has no effect at the source. Here all stored messages arrive, but later duplicates are refused, in",
        deduplicated.map(|queue| queue.title()),
    );
    let has_void = |row: &&Value| {
        row["arguments"]
            .as_object()
            .is_some_and(|arguments| arguments.values().any(Value::is_null))
    };
    report(
        warnings,
        "The source shows a void argument and the text 'undefined' alike. It is copied as void, which matches any value of its header, in",
        rows(&document["bindings"])
            .iter()
            .filter(has_void)
            .map(|row| describe_row("bindings", row)),
    );
    let hashed = rows(&document["exchanges"])
        .iter()
        .filter(|row| text(row, "type").ends_with("-hash"));
    report(
        warnings,
        "Keys are hashed to other queues here. To keep each key's order, drain the queues before moving publishers of",
        hashed.map(|row| describe_row("exchanges", row)),
    );
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_that_take_effect_only_here_are_named() {
        let warnings = |kind, arguments: Value, has_plugin| {
            let queue = SourceQueue(
                json!({"vhost": "/", "name": "q", "type": kind, "arguments": arguments}),
            );
            let mut warnings = Vec::new();
            find(&Value::Null, &[&queue], has_plugin, &mut warnings);
            warnings.join("\n")
        };
        let switch = || json!({"x-message-deduplication": true});
        assert_eq!(warnings("classic", switch(), true), "");
        assert_eq!(
            warnings(
                "quorum",
                json!({"x-delivery-limit": 5, "x-of-the-application": 1}),
                false
            ),
            ""
        );
        assert!(warnings("quorum", switch(), true).contains("duplicates are refused, in: 'q'"));
        assert!(warnings("classic", switch(), false).contains("duplicates are refused, in: 'q'"));
        assert!(
            warnings("classic", json!({"x-retention": 60_000}), false)
                .ends_with("x-retention of 'q' in vhost '/'")
        );
    }
}
