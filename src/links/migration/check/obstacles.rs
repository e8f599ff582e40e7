//! Finds what would keep a migration from finishing, or make it copy a stream twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use leveret_api_types::migration::MigrationCheck;
use leveret_core::Broker;
use leveret_endpoint::{BrokerUri, Endpoint};
use leveret_topology::Pattern;

use super::report;
use crate::MigrationHost;
use crate::bridge::RETURN_EXCHANGE;
use crate::source::{CONNECTION_NAME, Source, SourceQueue, rows, text, user_of};

/// `moved` has the queues whose messages are to move.
pub(super) async fn find(
    (node, host): (&Arc<Broker>, &dyn MigrationHost),
    source: &Source,
    document: &Value,
    moved: &[&SourceQueue],
    check: &mut MigrationCheck,
) {
    let mut by_vhost = BTreeMap::<String, Vec<&SourceQueue>>::new();
    for queue in moved {
        by_vhost.entry(queue.key().0).or_default().push(queue);
    }
    let invalid: Vec<_> = rows(&document["queues"])
        .iter()
        .filter(|row| host.validate("queues", row).is_err())
        .collect();
    let is_invalid = |queue: &SourceQueue| {
        invalid
            .iter()
            .any(|row| ["vhost", "name"].iter().all(|key| row[key] == queue.0[key]))
    };
    let stuck = moved.iter().filter(|queue| {
        queue.counts().messages() > 0 && is_invalid(queue) && queue.local_record(node).is_none()
    });
    report(
        &mut check.errors,
        "These queues have messages and cannot be copied; declare them here first",
        stuck.map(|queue| queue.title()),
    );
    check_streams(node, host, moved, check).await;
    let uri = match source.amqp_uri().await {
        Ok(uri) => uri,
        Err(error) => return check.errors.push(error),
    };
    for (vhost, queues) in by_vhost {
        check_queue_limit(
            document,
            &vhost,
            queues
                .iter()
                .filter(|queue| source.is_ordered(queue))
                .count(),
            check,
        );
        check_permissions(document, (user_of(&uri), &vhost), &queues, check);
        let uri = BrokerUri {
            vhost: vhost.clone(),
            ..uri.clone()
        };
        match Endpoint::connect(node, "source", &uri, CONNECTION_NAME).await {
            // The next connection could otherwise exceed a limit.
            Ok(endpoint) => drop(endpoint.close().await),
            Err(error) => {
                let remedy = "give the user all permissions there, or check --amqp";
                return check.errors.push(format!(
                    "Cannot connect to vhost '{vhost}'; {remedy}: {error}"
                ));
            }
        }
    }
}

async fn check_streams(
    node: &Broker,
    host: &dyn MigrationHost,
    moved: &[&SourceQueue],
    check: &mut MigrationCheck,
) {
    if crate::status(node).is_some_and(|earlier| earlier.phase.has_ended()) {
        let streams: Vec<_> = moved
            .iter()
            .filter(|queue| queue.is_stream())
            .filter_map(|queue| queue.local_record(node))
            .collect();
        let stats = host.queue_stats(&streams).await.unwrap_or_default();
        let filled = streams
            .iter()
            .enumerate()
            .filter(|(at, _)| stats.get(*at).is_none_or(|stats| stats.ready > 0));
        report(
            &mut check.errors,
            "An earlier migration may have copied these streams already; delete them here, or leave out --streams",
            filled.map(|(_, stream)| stream.title()),
        );
    }
}

fn check_queue_limit(document: &Value, vhost: &str, ordered: usize, check: &mut MigrationCheck) {
    let of_vhost = |section: &str| {
        rows(&document[section])
            .iter()
            .filter(|row| row["vhost"] == vhost)
    };
    let limit = of_vhost("parameters")
        .find(|row| row["component"] == "vhost-limits")
        .and_then(|row| row["value"]["max-queues"].as_u64());
    let needed = (of_vhost("queues").count() + ordered) as u64;
    if limit.is_some_and(|limit| limit < needed) {
        check.errors.push(format!("Raise max-queues of vhost '{vhost}' to {needed}; each ordered queue needs a holding queue"));
    }
}

fn check_permissions(
    document: &Value,
    (user, vhost): (&str, &str),
    queues: &[&SourceQueue],
    check: &mut MigrationCheck,
) {
    let Some(entry) = rows(&document["permissions"])
        .iter()
        .find(|row| row["user"] == user && row["vhost"] == vhost)
    else {
        let advice = "that user must be able to read every queue";
        return check.warnings.push(format!(
            "The source lists no permissions of user '{user}' in vhost '{vhost}'; {advice}"
        ));
    };
    let [configure, write, read] = ["configure", "write", "read"].map(|kind| {
        // In RabbitMQ, an empty pattern allows nothing.
        Pattern::new(
            Some(text(entry, kind))
                .filter(|pattern| !pattern.is_empty())
                .unwrap_or("^$")
                .to_owned(),
        )
    });
    let denied = |pattern: &Pattern| {
        Vec::from_iter(
            queues
                .iter()
                .filter(|queue| !pattern.search(&queue.key().1))
                .map(|queue| queue.title()),
        )
    };
    report(
        &mut check.errors,
        &format!("User '{user}' may not read the queues"),
        denied(&read),
    );
    let exchange = format!("{RETURN_EXCHANGE}1");
    if !denied(&write).is_empty()
        || [configure, write, read]
            .iter()
            .any(|pattern| !pattern.search(&exchange))
    {
        check.warnings.push(format!("An abort can return messages only if user '{user}' gets all permissions in vhost '{vhost}'"));
    }
}
