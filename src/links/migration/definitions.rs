//! Copies the source's definitions. Only rows that have changed at the source are imported, and nothing is deleted.
//!
//! The topology has a digest of each row that was copied. A job that resumes therefore does not undo what an administrator has changed in
//! this cluster meanwhile.
//!
//! Shovels and federation upstreams would move messages twice while the source runs them too. They are stored under another component
//! until the migration has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

use leveret_amqp::value::{as_text, long_string};
use leveret_api_types::migration::MigrationStatus;
use leveret_base::Digest;
use leveret_core::Broker;

use super::MigrationHost;
use super::record::{copied_rows, parameters_of, set_parameter, store_copied_rows};
use super::source::{Source, SourceQueue, is_session_queue, key_of, rows, text};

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

/// Describes a row of a definitions document without its values, which may be secret.
#[must_use]
pub fn describe_row(section: &str, row: &Value) -> String {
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
        .filter(|queue| queue.skip_reason().is_none() || queue.has_ended_here())
        .map(|queue| (queue.key(), queue))
        .collect();
    let queue_of = |row: &Value, column| queues.get(&key_of(row, column));
    let exchanges = rows(&document["exchanges"])
        .iter()
        .filter(|row| !row["arguments"]["x-internal-purpose"].is_null());
    let internal: BTreeSet<_> = exchanges.map(|row| key_of(row, "name")).collect();
    let is_internal = |row: &Value, column| internal.contains(&key_of(row, column));
    // RabbitMQ shows a void value, such as that of Spring's `where("tenant").exists()`, as the text "undefined".
    let source_hides_void = !source.is_leveret().await?;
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
        if section == "bindings" && source_hides_void {
            let arguments = list
                .iter_mut()
                .filter_map(|row| row["arguments"].as_object_mut());
            let values = arguments.flat_map(|arguments| arguments.values_mut());
            values
                .filter(|value| *value == "undefined")
                .for_each(|value| *value = Value::Null);
        }
    }
    Ok(document)
}

/// The digest is stored, so it must not change between releases. The keys of a JSON object are written in sorted order.
fn digest(row: &Value) -> u64 {
    let mut digest = Digest::default();
    digest.bytes(row.to_string().as_bytes());
    digest.value()
}

/// Returns whether this cluster lacks the queue that a row defines or binds. Such a queue is declared again, because the source's messages
/// need it. That does not apply to a session, which only its client ends.
fn lacks_queue(node: &Broker, section: &str, row: &Value) -> bool {
    let key = match section {
        "queues" => "name",
        "bindings" if row["destination_type"] == "queue" => "destination",
        _ => return false,
    };
    let (vhost, name) = (text(row, "vhost"), text(row, key));
    !is_session_queue(name)
        && node
            .topology()
            .read(|topology| topology.queue(vhost, name).is_none())
}

/// Returns whether importing a row could replace a setting of this cluster, or grant access.
fn may_overwrite(node: &Broker, section: &str, row: &Value) -> bool {
    match section {
        "exchanges" | "queues" | "bindings" => false,
        "vhosts" => node
            .topology()
            .read(|topology| topology.vhost_table().settings(text(row, "name")).is_some()),
        _ => true,
    }
}

/// Returns why a paused shovel or upstream must not be defined when the migration finishes.
fn reason_not_to_start(node: &Broker, row: &Value) -> Option<&'static str> {
    let [component, vhost, name] = ["component", "vhost", "name"].map(|key| text(row, key));
    if node.topology().read(|topology| {
        topology
            .parameter_table()
            .parameter(component, vhost, name)
            .is_some()
    }) {
        return Some("this cluster has its own");
    }
    let limits = ["src-delete-after", "delete-after"].map(|key| &row["value"][key]);
    let runs_once = limits
        .iter()
        .any(|limit| !limit.is_null() && **limit != "never");
    runs_once.then_some("it has src-delete-after and has already run at the source")
}

/// What decides the outcome of a section's import.
#[derive(PartialEq)]
struct ImportAttempt {
    topology_version: u64,
    digests: Vec<u64>,
}

/// The rows that were copied, and those that could not be.
pub(crate) struct DefinitionCopier {
    started_at: u64,
    /// The digests of the copied rows, as the topology has them.
    copied: BTreeMap<&'static str, BTreeSet<u64>>,
    /// Whether an earlier job has copied the definitions. If that job ran in release 0.3.0, it has stored no digests.
    has_copied: bool,
    /// Each section's last import of which every row was refused, and the reasons. It is not repeated, because it copies the topology.
    refused: BTreeMap<&'static str, (ImportAttempt, Vec<String>)>,
    /// Each stored status raises the topology's version by one, but cannot make a row valid.
    pub statuses_stored: u64,
    pub problems: Vec<String>,
}

impl DefinitionCopier {
    pub fn resume(node: &Broker, status: &MigrationStatus) -> Self {
        let stored = |section| Some((section, copied_rows(node, status.started_at, section)?));
        Self {
            started_at: status.started_at,
            copied: SECTIONS.into_iter().filter_map(stored).collect(),
            // Every complete round leaves one of these.
            has_copied: !status.queues.is_empty()
                || !status.clients.is_empty()
                || status.delayed > 0
                || status.ends_at.is_some(),
            refused: BTreeMap::new(),
            statuses_stored: 0,
            problems: status.problems.clone(),
        }
    }

    /// Records that nothing was copied yet, unless an earlier job has. This tells later jobs that the digests are complete.
    pub async fn begin(&mut self, node: &Arc<Broker>) -> Result<(), String> {
        for section in SECTIONS {
            if !self.has_copied && !self.copied.contains_key(section) {
                self.record(node, section, BTreeSet::new()).await?;
            }
        }
        Ok(())
    }

    async fn record(
        &mut self,
        node: &Arc<Broker>,
        section: &'static str,
        digests: BTreeSet<u64>,
    ) -> Result<(), String> {
        if self.copied.get(section) != Some(&digests) {
            store_copied_rows(node, self.started_at, section, &digests).await?;
            self.copied.insert(section, digests);
        }
        Ok(())
    }

    /// Imports the rows of one section that were not copied yet. Returns the digests of all that are copied then.
    async fn copy_section(
        &mut self,
        node: &Arc<Broker>,
        host: &dyn MigrationHost,
        (section, list): (&'static str, &[Value]),
        problems: &mut Vec<String>,
    ) -> Result<BTreeSet<u64>, String> {
        let (mut copied, mut changed) = (BTreeSet::new(), Vec::new());
        for row in list
            .iter()
            .filter(|row| row["name"] != "internal_cluster_id")
        {
            let digest = digest(row);
            let was_copied = match self.copied.get(section) {
                Some(digests) => digests.contains(&digest),
                // Without digests, a row that differs here may have been changed here.
                None => may_overwrite(node, section, row),
            };
            if was_copied && !lacks_queue(node, section, row) {
                copied.insert(digest);
            } else if is_paused(section, row) {
                let name = format!("{} {}", text(row, "component"), text(row, "name"));
                let key = (PAUSED.to_owned(), text(row, "vhost").to_owned(), name);
                set_parameter(node, key, Some(long_string(&row.to_string()))).await?;
                copied.insert(digest);
            } else {
                changed.push((digest, row));
            }
        }
        if changed.is_empty() {
            return Ok(copied);
        }
        let attempt = ImportAttempt {
            topology_version: node.topology().version().wrapping_sub(self.statuses_stored),
            digests: changed.iter().map(|(digest, _)| *digest).collect(),
        };
        if let Some((last, reasons)) = self.refused.get(section)
            && *last == attempt
        {
            problems.extend_from_slice(reasons);
            return Ok(copied);
        }
        let all = changed.iter().map(|(_, row)| (*row).clone()).collect();
        match host.import(section, all).await {
            Err(error) => problems.push(error),
            Ok(refused) => {
                if refused.len() == changed.len() {
                    let reasons = refused.values().cloned().collect();
                    self.refused.insert(section, (attempt, reasons));
                }
                let imported = (0..)
                    .zip(changed)
                    .filter(|(at, _)| !refused.contains_key(at));
                copied.extend(imported.map(|(_, (digest, _))| digest));
                problems.extend(refused.into_values());
            }
        }
        Ok(copied)
    }

    pub async fn copy(
        &mut self,
        node: &Arc<Broker>,
        host: &dyn MigrationHost,
        document: &Value,
    ) -> Result<(), String> {
        // A missing queue has lost its bindings. This is recorded before the queue is declared again, in case the job is interrupted.
        if let Some(mut bindings) = self.copied.get("bindings").cloned() {
            for row in rows(&document["bindings"]) {
                if lacks_queue(node, "bindings", row) {
                    bindings.remove(&digest(row));
                }
            }
            self.record(node, "bindings", bindings).await?;
        }
        let mut problems = Vec::new();
        for section in SECTIONS {
            let copied = match document[section].as_array() {
                Some(list) => {
                    self.copy_section(node, host, (section, list), &mut problems)
                        .await?
                }
                // A section that the source has left out is unknown, not empty.
                None => self.copied.get(section).cloned().unwrap_or_default(),
            };
            self.record(node, section, copied).await?;
        }
        for problem in problems
            .iter()
            .filter(|problem| !self.problems.contains(problem))
        {
            tracing::warn!(problem, "the migration could not copy a definition");
        }
        self.problems = problems;
        Ok(())
    }

    /// Removes the paused shovels and upstreams, and with `start` defines them first.
    pub async fn end_pause(
        &mut self,
        node: &Arc<Broker>,
        host: &dyn MigrationHost,
        start: bool,
    ) -> Result<(), String> {
        for (key, row) in parameters_of(node, PAUSED) {
            if let Some(row) = as_text(&row)
                .and_then(|row| serde_json::from_str::<Value>(row).ok())
                .filter(|_| start)
            {
                let problem = match reason_not_to_start(node, &row) {
                    Some(reason) => Some(format!(
                        "{} was not copied, because {reason}",
                        describe_row("parameters", &row)
                    )),
                    None => match host.import("parameters", vec![row]).await {
                        Ok(refused) => refused.into_values().next(),
                        Err(error) => Some(error),
                    },
                };
                self.problems.extend(problem);
            }
            set_parameter(node, key, None).await?;
        }
        Ok(())
    }
}
