//! Copies the source's definitions. Only rows that have changed at the source are imported, and nothing is deleted.
//!
//! Shovels and federation upstreams would move messages twice while the source runs them too. They are stored under another component
//! until the migration has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use leveret_amqp::value::{as_text, long_string};
use leveret_core::Broker;
use leveret_topology::SettingsCommand;

use super::MigrationHost;
use super::record::change_setting;
use super::source::{Source, SourceQueue, rows, text};

/// The sections of a definitions document, in the order of import.
pub(crate) const SECTIONS: [&str; 10] = [
    "users",
    "vhosts",
    "permissions",
    "exchanges",
    "topic_permissions",
    "global_parameters",
    "policies",
    "parameters",
    "queues",
    "bindings",
];
const PAUSED: &str = "leveret-migration-paused";

pub(crate) fn is_paused(section: &str, row: &Value) -> bool {
    section == "parameters" && ["shovel", "federation-upstream"].contains(&text(row, "component"))
}

/// Describes a row without its values, which may be secret.
pub(crate) fn describe_row(section: &str, row: &Value) -> String {
    let kind = match section {
        "bindings" => {
            return format!(
                "binding from '{}' to '{}' in vhost '{}'",
                text(row, "source"),
                text(row, "destination"),
                text(row, "vhost")
            );
        }
        "parameters" => text(row, "component").to_owned(),
        "policies" => "policy".to_owned(),
        _ => section.trim_end_matches('s').replace('_', " "),
    };
    let vhost = row["vhost"]
        .as_str()
        .map(|vhost| format!(" in vhost '{vhost}'"));
    format!(
        "{kind} '{}'{}",
        row["name"].as_str().unwrap_or(text(row, "user")),
        vhost.unwrap_or_default()
    )
}

/// Reads the source's definitions, without what must not be copied, and with the types that the source's defaults imply.
pub(crate) async fn read(source: &Source, queues: &[SourceQueue]) -> Result<Value, String> {
    let (mut document, vhosts) = (
        source.get("definitions").await?,
        source.get("vhosts").await?,
    );
    if !document.is_object() {
        return Err(format!("{} sent no definitions", source.address));
    }
    let queues: BTreeMap<_, _> = queues
        .iter()
        .filter(|queue| queue.skip_reason().is_none())
        .map(|queue| (queue.key(), queue))
        .collect();
    let queue_of =
        |row: &Value, key| queues.get(&(text(row, "vhost").to_owned(), text(row, key).to_owned()));
    let exchanges = rows(&document["exchanges"])
        .iter()
        .filter(|row| !row["arguments"]["x-internal-purpose"].is_null());
    let internal: BTreeSet<_> = exchanges
        .map(|row| (text(row, "vhost").to_owned(), text(row, "name").to_owned()))
        .collect();
    let is_internal = |row: &Value, key| {
        internal.contains(&(text(row, "vhost").to_owned(), text(row, key).to_owned()))
    };
    for section in SECTIONS {
        let Some(list) = document[section].as_array_mut() else {
            continue;
        };
        list.retain_mut(|row| match section {
            _ if !row.is_object() => false,
            "vhosts" => {
                let found = rows(&vhosts)
                    .iter()
                    .find(|one| one["name"] == row["name"])
                    .unwrap_or(&Value::Null);
                for key in ["description", "tags", "default_queue_type"]
                    .into_iter()
                    .filter(|key| !found[key].is_null())
                {
                    row[key] = if found[key] == "undefined" {
                        Value::Null
                    } else {
                        found[key].clone()
                    };
                }
                if let Some(metadata) = row["metadata"].as_object_mut() {
                    metadata.retain(|_, value| value != "undefined");
                }
                true
            }
            "queues" => queue_of(row, "name")
                .map(|queue| row["type"] = queue.0["type"].clone())
                .is_some(),
            "exchanges" => !is_internal(row, "name"),
            "bindings" if row["destination_type"] == "queue" => {
                queue_of(row, "destination").is_some()
            }
            "bindings" => !is_internal(row, "destination"),
            // The source keeps its name while it runs, and the state of its federation links.
            "global_parameters" => row["name"] != "cluster_name",
            "parameters" => row["component"] != "federation",
            _ => true,
        });
    }
    Ok(document)
}

/// The rows that were copied, and those that could not be.
#[derive(Default)]
pub(crate) struct DefinitionCopier {
    copied: BTreeSet<String>,
    pub problems: Vec<String>,
}

impl DefinitionCopier {
    pub async fn copy(
        &mut self,
        node: &Arc<Broker>,
        host: &dyn MigrationHost,
        document: &Value,
    ) -> Result<(), String> {
        let (mut copied, mut problems) = (BTreeSet::new(), Vec::new());
        for section in SECTIONS {
            let is_missing = |row: &Value| {
                node.topology().read(|topology| {
                    topology
                        .queue(text(row, "vhost"), text(row, "name"))
                        .is_none()
                })
            };
            let mut changed = Vec::new();
            for row in rows(&document[section])
                .iter()
                .filter(|row| row["name"] != "internal_cluster_id")
            {
                let identity = format!("{section} {row}");
                if self.copied.contains(&identity) && !(section == "queues" && is_missing(row)) {
                    copied.insert(identity);
                } else if is_paused(section, row) {
                    let (vhost, name) = (
                        text(row, "vhost").to_owned(),
                        format!("{} {}", text(row, "component"), text(row, "name")),
                    );
                    let value = long_string(&row.to_string());
                    change_setting(
                        node,
                        SettingsCommand::PutParameter {
                            component: PAUSED.to_owned(),
                            vhost,
                            name,
                            value,
                        },
                    )
                    .await?;
                    copied.insert(identity);
                } else {
                    changed.push((identity, row));
                }
            }
            let all: Vec<_> = changed.iter().map(|(_, row)| row).collect();
            let is_imported = all.is_empty() || host.import(&json!({section: all})).await.is_ok();
            for (identity, row) in changed {
                // The import stops at the first invalid row, so each is tried alone after a failure.
                match if is_imported {
                    Ok(())
                } else {
                    host.import(&json!({section: [row]})).await
                } {
                    Ok(()) => drop(copied.insert(identity)),
                    Err(error) => problems.push(error),
                }
            }
        }
        for problem in problems
            .iter()
            .filter(|problem| !self.problems.contains(problem))
        {
            tracing::warn!(problem, "the migration could not copy a definition");
        }
        (self.copied, self.problems) = (copied, problems);
        Ok(())
    }

    /// Removes the paused shovels and upstreams, and with `start` defines them first.
    pub async fn end_pause(
        &mut self,
        node: &Arc<Broker>,
        host: &dyn MigrationHost,
        start: bool,
    ) -> Result<(), String> {
        let paused: Vec<_> = node.topology().read(|topology| {
            topology
                .parameters_of(PAUSED)
                .map(|(key, row)| (key.clone(), row.clone()))
                .collect()
        });
        for ((component, vhost, name), row) in paused {
            if let Some(row) = as_text(&row)
                .and_then(|row| serde_json::from_str::<Value>(row).ok())
                .filter(|_| start)
            {
                self.problems
                    .extend(host.import(&json!({"parameters": [row]})).await.err());
            }
            change_setting(
                node,
                SettingsCommand::DeleteParameter {
                    component,
                    vhost,
                    name,
                },
            )
            .await?;
        }
        Ok(())
    }
}
