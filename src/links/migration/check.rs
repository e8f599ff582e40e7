//! The dry run: finds what prevents a migration, and what will differ afterwards. It changes nothing on either side.

mod meanings;
mod obstacles;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;

use leveret_api_types::migration::{MigrationCheck, MigrationRequest};
use leveret_api_types::rabbitmq::BUILT_IN_PLUGINS;
use leveret_core::Broker;
use leveret_topology::QueueRecord;

use super::MigrationHost;
use super::definitions::{self, SECTIONS, describe_row, is_paused};
use super::source::{Source, SourceQueue, describe_client, rows, text, title_of};

/// The number of objects that one warning names.
const NAMES_MAX: usize = 10;

/// Adds one line for all objects to which a finding applies.
fn report(lines: &mut Vec<String>, finding: &str, names: impl IntoIterator<Item = String>) {
    let names: BTreeSet<String> = names.into_iter().collect();
    let more = match names.len().saturating_sub(NAMES_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let shown: Vec<String> = names.into_iter().take(NAMES_MAX).collect();
    if !shown.is_empty() {
        lines.push(format!("{finding}: {}{more}", shown.join(", ")));
    }
}

pub(crate) async fn check(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    source: &Source,
) -> Result<MigrationCheck, String> {
    let request = &source.request;
    let (overview, queues) = (source.get("overview").await?, source.queues().await?);
    let (document, clients) = (
        definitions::read(source, &queues).await?,
        source.clients(Vec::new()).await?,
    );
    let moved = || {
        queues.iter().filter(|queue| {
            queue.skip_reason().is_none() && (request.streams || !queue.is_stream())
        })
    };
    let sum = |key| moved().map(|queue| queue.number(key)).sum::<u64>();
    let (version, bytes) = (text(&overview, "rabbitmq_version"), sum("message_bytes"));
    let (name, messages, count) = (
        text(&overview, "cluster_name"),
        sum("messages_ready") + sum("messages_unacknowledged"),
        moved().count(),
    );
    let summary = format!(
        "RabbitMQ {version}, cluster '{name}': {count} queues, {messages} messages ({} MiB), {} clients",
        bytes >> 20,
        clients.len()
    );
    let mut check = MigrationCheck {
        summary,
        ..MigrationCheck::default()
    };
    let own_id = node
        .topology()
        .read(|topology| format!("rabbitmq-cluster-id-{:016x}", topology.members().cluster()));
    if rows(&document["global_parameters"])
        .iter()
        .any(|row| row["value"] == own_id)
    {
        check.errors.push("The source is this cluster".to_owned());
    }
    let mut numbers = version
        .split('.')
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let release = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if release < (3, 10) {
        check
            .warnings
            .push("Migration from a RabbitMQ older than 3.10 has not been tested".to_owned());
    }
    if bytes > host.disk_room() {
        check.errors.push(format!(
            "The messages need {} MiB, and this node's disk has room for {} MiB",
            bytes >> 20,
            host.disk_room() >> 20
        ));
    }
    let size_max = node.access.load().max_message_size;
    if size_max
        < if release < (4, 0) {
            128 << 20
        } else {
            16 << 20
        }
    {
        check.warnings.push(format!(
            "The source accepts larger messages by default than max_message_size here ({size_max} bytes). Stored messages of any size \
             are moved, but publishers of larger ones will be refused"
        ));
    }
    obstacles::find(
        (node, host),
        source,
        &document,
        &moved().collect::<Vec<_>>(),
        &mut check,
    )
    .await;
    // A Leveret source has subscriptions of its own, which are copied with their queues.
    let has_subscriptions = rows(&document["parameters"])
        .iter()
        .any(|row| row["component"] == "topic-subscription");
    let reserved =
        moved().filter(|queue| !has_subscriptions && QueueRecord::is_internal_name(&queue.key().1));
    report(
        &mut check.errors,
        "Leveret reserves the names of these queues; move their messages to other queues and delete them first",
        reserved.map(SourceQueue::title),
    );
    check_definitions(node, host, &document, &mut check.warnings);
    check_queues(&queues, request, &mut check.warnings);
    let largest = moved().filter(|queue| {
        queue.number("message_bytes") > size_max.saturating_mul(queue.counts().messages())
    });
    report(
        &mut check.warnings,
        "These queues hold messages above max_message_size; raise it for their publishers",
        largest.map(SourceQueue::title),
    );
    let nodes = source.get("nodes?columns=enabled_plugins").await?;
    let plugins = rows(&nodes)
        .iter()
        .flat_map(|node| rows(&node["enabled_plugins"]));
    let plugins: Vec<&str> = plugins.filter_map(Value::as_str).collect();
    if !source.is_leveret().await? {
        let copied: Vec<_> = queues
            .iter()
            .filter(|queue| queue.skip_reason().is_none())
            .collect();
        meanings::find(
            &document,
            &copied,
            plugins.contains(&"rabbitmq_message_deduplication"),
            &mut check.warnings,
        );
    }
    report(
        &mut check.warnings,
        "RabbitMQ counts delayed messages for each node. The migration ends only after \
         --no-delayed-messages has confirmed that none are on",
        source.delayed_messages(&queues).await?.uncounted_nodes,
    );
    check_clients(source, &document, (&clients, &plugins), &mut check.warnings).await?;
    Ok(check)
}

fn check_definitions(
    node: &Broker,
    host: &dyn MigrationHost,
    document: &Value,
    warnings: &mut Vec<String>,
) {
    let mut no_effect = Vec::new();
    for section in SECTIONS {
        for row in rows(&document[section]) {
            let title = describe_row(section, row);
            match host.validate(section, row) {
                Ok(settings) => {
                    no_effect.extend(settings.iter().map(|one| format!("{one} of {title}")))
                }
                Err(error) => warnings.push(format!("The {title} cannot be copied: {error}")),
            }
        }
    }
    report(warnings, "These settings have no effect here", no_effect);
    let mut report_rows = |finding: &str, section: &str, applies: &dyn Fn(&Value) -> bool| {
        let found = rows(&document[section]).iter().filter(|row| applies(row));
        let titles = found.map(|row| describe_row(section, row));
        report(warnings, finding, titles);
    };
    let topology = node.topology();
    report_rows(
        "These users exist here, and get the source's password and tags",
        "users",
        &|row| topology.read(|topology| topology.user_table().user(text(row, "name")).is_some()),
    );
    report_rows(
        "These queues exist here, and keep their type and arguments",
        "queues",
        &|row| {
            let (vhost, name) = (text(row, "vhost"), text(row, "name"));
            topology.read(|topology| topology.queue(vhost, name).is_some())
        },
    );
    report_rows(
        "These start here only when the migration has finished; delete them at the source then",
        "parameters",
        &|row| is_paused("parameters", row),
    );
    report_rows(
        "The cluster name is not copied. Set it before the end, so that these find their upstream queues again",
        "parameters",
        &|row| row["component"] == "federation-upstream",
    );
    report_rows(
        "Delayed messages move only when they are due, so the migration lasts for the longest delay in",
        "exchanges",
        &|row| row["type"] == "x-delayed-message",
    );
}

fn check_queues(queues: &[SourceQueue], request: &MigrationRequest, warnings: &mut Vec<String>) {
    let skipped = queues
        .iter()
        .filter_map(|queue| Some(format!("{} ({})", queue.title(), queue.skip_reason()?)));
    report(
        warnings,
        "These queues and their messages stay at the source; their clients declare them again here",
        skipped,
    );
    let streams = match request.streams {
        true => {
            "Messages get new offsets and times here, and the report shows the difference, in the streams"
        }
        false => "Without --streams, these streams are created empty",
    };
    let findings: [(&str, &dyn Fn(&SourceQueue) -> bool); 9] = [
        (
            "These queues are unavailable at the source, and the migration waits for them",
            &SourceQueue::is_unavailable,
        ),
        (
            "If all their messages have TTLs of their own, these expire at the source unless a consumer here wants them, in",
            &|queue| {
                queue.has("dead-letter-exchange")
                    && !queue.is_delay_queue()
                    && queue.counts().consumers == 0
            },
        ),
        (streams, &SourceQueue::is_stream),
        (
            "Messages expire at the source, unless a consumer here wants them, in",
            &SourceQueue::is_delay_queue,
        ),
        ("The TTL of a moved message starts again in", &|queue| {
            queue.has("message-ttl") && !queue.is_delay_queue()
        }),
        (
            "Delivery counts start again in the quorum queues",
            &|queue| queue.0["type"] == "quorum",
        ),
        (
            "Messages move only after the last consumer has left the source, in",
            &|queue| queue.has("single-active-consumer"),
        ),
        (
            "Messages move only while there is room below the length limit, in",
            &|queue| queue.has("max-length") || queue.has("max-length-bytes"),
        ),
        (
            "These queues do not expire here until the migration has ended",
            &|queue| queue.has("expires"),
        ),
    ];
    for (finding, applies) in findings {
        report(
            warnings,
            finding,
            queues
                .iter()
                .filter(|queue| queue.skip_reason().is_none() && applies(queue))
                .map(SourceQueue::title),
        );
    }
}

async fn check_clients(
    source: &Source,
    document: &Value,
    (clients, plugins): (&[Value], &[&str]),
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    let mut report_plugins = |finding: &str, applies: fn(&str) -> bool| {
        let found = plugins.iter().copied().filter(|name| applies(name));
        report(warnings, finding, found.map(str::to_owned));
    };
    report_plugins("Leveret does not have these plugins", |name| {
        !BUILT_IN_PLUGINS.iter().any(|(known, _)| *known == name)
    });
    report_plugins(
        "Only the source's own users are copied; copy the configuration of these login backends to Leveret yourself",
        |name| name.contains("auth_backend"),
    );
    report_plugins(
        "Enable these plugins in Leveret too; retained MQTT messages are not copied",
        |name| {
            ["_mqtt", "_stomp", "_web_amqp"]
                .iter()
                .any(|end| name.ends_with(end))
        },
    );
    report_plugins(
        "Enable this plugin in Leveret too; stored offsets and publisher sequences are not copied",
        |name| name == "rabbitmq_stream",
    );
    let other_protocol = |row: &&Value| {
        let protocol = text(row, "protocol");
        !(["", "AMQP 0-9-1", "AMQP 0-9", "stream"].contains(&protocol)
            || protocol.contains("AMQP 1")
            || protocol.contains("MQTT")
            || protocol.contains("STOMP"))
    };
    let unsupported = clients
        .iter()
        .filter(other_protocol)
        .map(|row| format!("{} over {}", describe_client(row), text(row, "protocol")));
    report(
        warnings,
        "These clients use a protocol that Leveret does not support",
        unsupported,
    );
    let is_known = |client: &&Value| {
        rows(&document["users"])
            .iter()
            .any(|user| user["name"] == client["user"])
    };
    report(
        warnings,
        "These clients have no user in the source's definitions",
        clients
            .iter()
            .filter(|row| !is_known(row))
            .map(describe_client),
    );
    let consumers = source.get("consumers").await.unwrap_or_default();
    let exclusive = rows(&consumers)
        .iter()
        .filter(|row| row["exclusive"] == true);
    report(
        warnings,
        "Messages move only after the exclusive consumer has left the source, in",
        exclusive.map(|row| title_of(&row["queue"])),
    );
    let owners = source.get("queues?columns=owner_pid_details").await?;
    let owns_queue = |client: &&Value| {
        rows(&owners)
            .iter()
            .any(|queue| queue["owner_pid_details"]["name"] == client["name"])
    };
    report(
        warnings,
        "These clients have exclusive queues; move them together with their publishers",
        clients.iter().filter(owns_queue).map(describe_client),
    );
    warnings.push(
        "Direct reply-to does not cross the bridge: move requesters and their responders together"
            .to_owned(),
    );
    Ok(())
}
