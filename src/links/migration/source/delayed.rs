//! Counts the messages in the source's delayed-message exchanges.
//!
//! RabbitMQ's plugin keeps a message on the node through which it was published. The management API counts only those on the node that
//! responds, and the migration knows no address of the others. A Leveret source counts them all, in its queues.

use serde_json::Value;

use super::{Source, SourceQueue, text};

/// The delayed messages at the source.
pub(crate) struct DelayedMessages {
    pub counted: u64,
    /// The nodes that may have more.
    pub uncounted_nodes: Vec<String>,
}

impl Source {
    pub async fn delayed_messages(
        &self,
        queues: &[SourceQueue],
    ) -> Result<DelayedMessages, String> {
        let exchanges = self.list("exchanges?columns=type,messages_delayed").await?;
        let delayed: Vec<_> = exchanges
            .iter()
            .filter(|row| row["type"] == "x-delayed-message")
            .collect();
        let mut all: Vec<&Value> = queues.iter().map(|queue| &queue.0).collect();
        let mut uncounted = Vec::new();
        // A Leveret exchange repeats the count of its holding queue.
        if !(delayed.is_empty() || self.is_leveret().await?) {
            uncounted = uncounted_nodes(&delayed, &self.list("nodes?columns=name").await?);
            all.extend(delayed);
        }
        Ok(DelayedMessages {
            counted: all
                .iter()
                .filter_map(|row| row["messages_delayed"].as_u64())
                .sum(),
            uncounted_nodes: uncounted,
        })
    }
}

/// Behind a load balancer, another node may respond to each request. So no node of a cluster counts as known.
fn uncounted_nodes(exchanges: &[&Value], nodes: &[Value]) -> Vec<String> {
    match nodes {
        [] => vec!["the source's nodes".to_owned()],
        [_] if exchanges.iter().all(|row| row["messages_delayed"].is_u64()) => Vec::new(),
        nodes => nodes
            .iter()
            .map(|node| text(node, "name").to_owned())
            .collect(),
    }
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_single_node_with_statistics_counts_all_delayed_messages() {
        let (counted, nodes) = (
            json!({"messages_delayed": 0}),
            [json!({"name": "a"}), json!({"name": "b"})],
        );
        assert!(uncounted_nodes(&[&counted], &nodes[..1]).is_empty());
        assert_eq!(uncounted_nodes(&[&counted], &nodes), ["a", "b"]);
        assert_eq!(uncounted_nodes(&[&json!({})], &nodes[..1]), ["a"]);
        assert_eq!(uncounted_nodes(&[&counted], &[]).len(), 1);
    }
}
