//! Orders the rows of definitions documents, and tries their commands on a copy of the topology. [`super::rows`] reads each kind of row.
//!
//! The topology's own rules therefore validate an import, and no I/O is involved. The order has these properties:
//!
//! - An object comes after those that it refers to.
//! - Whatever starts a shovel or a federation link comes last, because links declare the queues and exchanges that they lack.
//! - Policies come in descending priority, so that a broad policy never trims a queue before the one that overrides it has arrived.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde_json::{Value, json};

use super::rows;
use crate::api::topology::no_effect;
use crate::api::web::json as values;
use crate::api::web::request::JsonBody;
use crate::api::{ApiError, ApiOptions};
use leveret_base::{BrokerError, Timestamp};
use leveret_federation::{UPSTREAM_SETS, UPSTREAMS, upstreams_of};
use leveret_migration::describe_row;
use leveret_queue::Meta;
use leveret_topology::{
    DeclareQueue, LimitKind, Policy, PolicyScope, SettingsCommand, Topology, TopologyCommand,
    TopologyReply, UpdateQueue,
};

/// A definitions document.
pub struct Document {
    /// The prefix of its errors, which names its file.
    origin: String,
    pub(super) body: JsonBody,
}

impl Document {
    pub(super) fn unnamed(body: JsonBody) -> Self {
        let origin = String::new();
        Self { origin, body }
    }

    pub(crate) fn of_file(path: &Path, body: JsonBody) -> Self {
        let origin = format!("{}: ", path.file_name().unwrap_or_default().display());
        Self { origin, body }
    }
}

/// An object in one of a document's lists.
pub(super) struct Row<'a> {
    pub document: &'a Document,
    /// Its position in the list, from 0.
    pub index: usize,
    /// Names the object in errors.
    pub subject: String,
    pub body: JsonBody,
}

#[derive(Clone)]
pub(super) enum ImportChange {
    Command(TopologyCommand),
    /// A queue's settings and pause refer to it by an ID that only the declaration reveals.
    Queue {
        vhost: String,
        name: String,
        /// `None` if the queue exists.
        declare: Option<DeclareQueue>,
        update: Option<UpdateQueue>,
        is_paused: bool,
    },
}

pub(super) struct ImportStep {
    pub subject: String,
    pub change: ImportChange,
}

/// An invalid row.
pub(crate) struct RefusedRow {
    /// The row's position in its list, from 0.
    pub index: usize,
    subject: String,
    pub(super) error: ApiError,
}

impl fmt::Display for RefusedRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.error.reason_line())
    }
}

#[derive(Default)]
pub(super) struct Plan {
    /// The steps of the valid rows. A stage begins when the previous one is complete.
    pub stages: Vec<Vec<ImportStep>>,
    /// The invalid rows. Later ones may be consequences of earlier ones.
    pub refusals: Vec<RefusedRow>,
    /// What is skipped, or will have no effect.
    pub warnings: Vec<String>,
}

pub(super) struct ImportPlanner<'a> {
    /// The topology as the steps so far would leave it.
    pub trial: Topology,
    pub options: &'a ApiOptions,
    /// The vhost that may have the event exchange.
    pub event_vhost: Option<&'a str>,
    /// The vhost that receives all rows, if they do not name their own.
    vhost: Option<&'a str>,
    /// The changes of the current row.
    changes: Vec<ImportChange>,
    /// The queue limits that wait until the queues exist.
    queue_limits: BTreeMap<String, Option<i64>>,
    plan: Plan,
}

impl<'a> ImportPlanner<'a> {
    pub fn new(
        trial: Topology,
        options: &'a ApiOptions,
        event_vhost: Option<&'a str>,
        vhost: Option<&'a str>,
    ) -> Self {
        Self {
            trial,
            options,
            event_vhost,
            vhost,
            changes: Vec::new(),
            queue_limits: BTreeMap::new(),
            plan: Plan::default(),
        }
    }

    /// Returns the plan, and the topology that it would produce.
    ///
    /// # Errors
    /// 400 if a section is not a list of objects.
    pub fn plan(mut self, documents: &[Document]) -> Result<(Plan, Topology), ApiError> {
        let vhost = self.vhost;
        let section = |key| section(documents, key, vhost);
        if let Some(vhost) = vhost {
            let own = documents.iter().filter_map(|one| own_vhost_row(one, vhost));
            self.stage(own, rows::own_vhost);
        } else {
            self.stage(section("users")?, rows::user);
            self.stage(section("vhosts")?, rows::vhost);
            self.stage(section("permissions")?, rows::permissions);
            self.stage(section("topic_permissions")?, rows::topic_permissions);
            self.stage(section("global_parameters")?, rows::global_parameter);
        }
        let mut parameters = section("parameters")?;
        let mut take = |components: &[&str]| -> Vec<Row<'_>> {
            let is_wanted = |row: &mut Row<'_>| components.contains(&component(row));
            parameters.extract_if(.., is_wanted).collect()
        };
        let links = take(&[leveret_shovel::COMPONENT, UPSTREAMS, UPSTREAM_SETS]);
        self.stage(take(&["vhost-limits"]), rows::parameter);
        let policies = section("policies")?.into_iter();
        let policies = policies.map(|row| (PolicyScope::User, row));
        let operator = take(&[rows::OPERATOR_POLICY]).into_iter();
        let policies = policies.chain(operator.map(|row| (PolicyScope::Operator, row)));
        let [policies, federating] = self.order_policies(policies);
        self.policy_stage(policies);
        self.stage(section("exchanges")?, rows::exchange);
        self.stage(section("queues")?, rows::queue);
        self.queue_limit_stage()?;
        // The broker deletes a subscription's queue if it has a binding and no parameter.
        self.stage(parameters, rows::parameter);
        self.stage(section("bindings")?, rows::binding);
        self.policy_stage(federating);
        self.stage(links, rows::parameter);
        self.warn_of_no_effect();
        Ok((self.plan, self.trial))
    }

    fn stage<'d>(
        &mut self,
        rows: impl IntoIterator<Item = Row<'d>>,
        read: fn(&mut Self, &Row<'d>) -> Result<(), ApiError>,
    ) {
        self.plan.stages.push(Vec::new());
        for row in rows {
            let result = read(self, &row);
            self.finish_row(&row, result);
        }
    }

    fn finish_row(&mut self, row: &Row<'_>, result: Result<(), ApiError>) {
        match result {
            Ok(()) => self.add_steps(&row.subject),
            Err(error) => {
                self.changes.clear();
                self.plan.refusals.push(RefusedRow {
                    index: row.index,
                    subject: row.subject.clone(),
                    error,
                });
            }
        }
    }

    fn add_steps(&mut self, subject: &str) {
        let steps = self.changes.drain(..).map(|change| ImportStep {
            subject: subject.to_owned(),
            change,
        });
        if let Some(stage) = self.plan.stages.last_mut() {
            stage.extend(steps);
        }
    }

    /// Returns the policies that precede the queues and exchanges, and those that follow them. The latter begin, in each vhost, with the
    /// first policy that selects an existing upstream.
    fn order_policies<'d>(
        &mut self,
        rows: impl Iterator<Item = (PolicyScope, Row<'d>)>,
    ) -> [Vec<(Row<'d>, PolicyScope, Policy)>; 2] {
        let mut by_name = BTreeMap::new();
        for (scope, row) in rows {
            match rows::policy(self, scope, &row) {
                Ok(None) => {}
                // Of several rows with one name, the last counts.
                Ok(Some(policy)) => {
                    let is_operator = scope == PolicyScope::Operator;
                    let key = (is_operator, policy.vhost.clone(), policy.name.clone());
                    by_name.insert(key, (row, scope, policy));
                }
                Err(error) => self.finish_row(&row, Err(error)),
            }
        }
        let mut policies: Vec<_> = by_name.into_values().collect();
        policies.sort_by_key(|(.., policy)| Reverse(policy.priority));
        let mut federated = BTreeSet::new();
        let later = policies.extract_if(.., |(_, scope, policy)| {
            if !upstreams_of(&self.trial, &policy.vhost, &policy.definition).is_empty() {
                federated.insert(policy.vhost.clone());
            }
            *scope == PolicyScope::User && federated.contains(&policy.vhost)
        });
        let later = later.collect();
        [policies, later]
    }

    fn policy_stage(&mut self, policies: Vec<(Row<'_>, PolicyScope, Policy)>) {
        self.plan.stages.push(Vec::new());
        for (row, scope, policy) in policies {
            let result = self.set(SettingsCommand::PutPolicy { scope, policy });
            self.finish_row(&row, result);
        }
    }

    /// Sets the queue limits that [`Self::set`] has postponed.
    fn queue_limit_stage(&mut self) -> Result<(), ApiError> {
        self.plan.stages.push(Vec::new());
        for (vhost, value) in std::mem::take(&mut self.queue_limits) {
            let subject = format!("the queue limit of vhost '{vhost}'");
            self.add(TopologyCommand::Settings(SettingsCommand::SetVhostLimit {
                vhost,
                limit: LimitKind::Queues,
                value,
            }))?;
            self.add_steps(&subject);
        }
        Ok(())
    }

    /// Judges the imported policies and parameters once all of them are in the trial, because they refer to each other.
    fn warn_of_no_effect(&mut self) {
        for step in self.plan.stages.iter().flatten() {
            let ImportChange::Command(TopologyCommand::Settings(command)) = &step.change else {
                continue;
            };
            self.plan.warnings.extend(match command {
                SettingsCommand::PutPolicy { policy, .. } => {
                    no_effect::policy_warnings(&self.trial, policy)
                }
                SettingsCommand::PutParameter {
                    component,
                    vhost,
                    name,
                    value,
                } => {
                    let value = values::from_amqp(value);
                    no_effect::parameter_warnings(&self.trial, component, vhost, name, &value)
                }
                _ => continue,
            });
        }
    }

    /// Applies a command to the trial only.
    pub fn try_command(&mut self, command: TopologyCommand) -> Result<TopologyReply, ApiError> {
        let refused = |error: BrokerError| ApiError::bad_request(error.text);
        self.trial.check_supported(&command).map_err(refused)?;
        let (index, now) = (0, Timestamp(0));
        match self.trial.apply(Meta { index, now }, command) {
            TopologyReply::Failed(error) => Err(refused(error)),
            reply => Ok(reply),
        }
    }

    /// Adds a command to the plan, if the trial accepts it.
    pub fn add(&mut self, command: TopologyCommand) -> Result<(), ApiError> {
        self.try_command(command.clone())?;
        self.add_tried(ImportChange::Command(command));
        Ok(())
    }

    pub fn add_tried(&mut self, change: ImportChange) {
        self.changes.push(change);
    }

    /// Adds a setting. A vhost can have more queues than its limit allows, so a limit precedes the queues only if it makes room for them.
    pub fn set(&mut self, command: SettingsCommand) -> Result<(), ApiError> {
        if let SettingsCommand::SetVhostLimit {
            vhost,
            limit: LimitKind::Queues,
            value,
        } = &command
            && let Some(settings) = self.trial.vhost_table().settings(vhost)
        {
            let room = |limit: Option<i64>| limit.filter(|most| *most >= 0).unwrap_or(i64::MAX);
            if room(*value) < room(settings.max_queues) {
                self.queue_limits.insert(vhost.clone(), *value);
                return Ok(());
            }
            self.queue_limits.remove(vhost);
        }
        self.add(TopologyCommand::Settings(command))
    }

    pub fn warn(&mut self, warning: String) {
        self.plan.warnings.push(warning);
    }
}

fn component<'r>(row: &'r Row<'_>) -> &'r str {
    let component = row.body.get("component").and_then(Value::as_str);
    component.unwrap_or_default()
}

/// Returns the rows of one section of all documents. `vhost` replaces each row's own.
fn section<'d>(
    documents: &'d [Document],
    key: &str,
    vhost: Option<&str>,
) -> Result<Vec<Row<'d>>, ApiError> {
    let mut rows = Vec::new();
    for document in documents {
        let origin = &document.origin;
        let invalid = || ApiError::bad_request(format!("{origin}{key} must be a list of objects"));
        let Some(list) = document.body.get(key) else {
            continue;
        };
        for (index, row) in list.as_array().ok_or_else(invalid)?.iter().enumerate() {
            let mut body = row.as_object().cloned().ok_or_else(invalid)?;
            body.extend(vhost.map(|vhost| ("vhost".to_owned(), json!(vhost))));
            let is_named = |key: &&str| row[*key].is_string();
            let subject = match ["name", "user", "source"].iter().any(is_named) {
                true => describe_row(key, &Value::Object(body.clone())),
                false => format!("entry {} of {key}", index + 1),
            };
            rows.push(Row {
                document,
                index,
                subject: format!("{origin}{subject}"),
                body: JsonBody(body),
            });
        }
    }
    Ok(rows)
}

/// Returns the vhost's own settings in the export of a single vhost, unless it is imported into a vhost with another name. It omits
/// the values that an export has for a setting that was never made, because they would reset that setting.
fn own_vhost_row<'d>(document: &'d Document, vhost: &str) -> Option<Row<'d>> {
    let mut row = document.body.get("metadata")?.as_object()?.clone();
    let unset = [json!(""), json!([]), json!(false), json!("undefined")];
    row.retain(|key, value| {
        !(unset.contains(value) || key == "default_queue_type" && *value == "classic")
    });
    row.insert("name".to_owned(), json!(vhost));
    (document.body.get("original_vhost_name")? == vhost).then(|| Row {
        document,
        index: 0,
        subject: format!("vhost '{vhost}'"),
        body: JsonBody(row),
    })
}
