//! Reads each kind of row in a definitions document, and adds its commands to the plan.
//!
//! As in RabbitMQ, existing users and policies are replaced, while existing queues and exchanges are not declared again.

use serde_json::{Value, json};

use super::plan::{ImportChange, ImportPlanner, Row};
use crate::api::ApiError;
use crate::api::access::{permissions, users, vhosts};
use crate::api::queue::queue_settings;
use crate::api::topology::{bindings, policies};
use crate::api::web::json as values;
use crate::api::web::request::{JsonBody, check_short};
use leveret_amqp::FieldTable;
use leveret_amqp::value::{as_text, long_string};
use leveret_base::SessionId;
use leveret_queue::set::PauseState;
use leveret_topology::{
    Bind, DeclareExchange, DeclareQueue, Destination, EVENT_EXCHANGE, Exchange, PauseQueue, Policy,
    PolicyScope, QueueRecord, SettingsCommand, TopologyCommand, TopologyReply, UpdateQueue,
};

/// The parameter component under which RabbitMQ exports operator policies.
pub const OPERATOR_POLICY: &str = "operator_policy";
const RESERVED_PREFIX: &str = "amq.";
const QUEUE_TYPE: &str = "x-queue-type";

type RowResult = Result<(), ApiError>;

fn text(row: &Row<'_>, key: &str) -> Result<String, ApiError> {
    row.body.require(&[key])?;
    Ok(row.body.text(key)?.unwrap_or_default())
}

/// Checks that AMQP can carry a name or a routing key.
fn short(key: &str, text: String) -> Result<String, ApiError> {
    check_short(key, &text).map(|()| text)
}

fn name(row: &Row<'_>) -> Result<String, ApiError> {
    match text(row, "name")? {
        name if name.is_empty() => Err(ApiError::bad_request("name is empty")),
        name => short("name", name),
    }
}

fn skip(planner: &mut ImportPlanner<'_>, row: &Row<'_>, reason: &str) -> RowResult {
    planner.warn(format!("skipping {}: {reason}", row.subject));
    Ok(())
}

/// Returns whether the cluster's feature level has a command. If not, the object is imported without that part.
fn supports(planner: &mut ImportPlanner<'_>, row: &Row<'_>, command: &TopologyCommand) -> bool {
    let is_supported = planner.trial.check_supported(command).is_ok();
    if !is_supported {
        planner.warn(format!(
            "skipping settings of {} that need an upgrade of every node",
            row.subject
        ));
    }
    is_supported
}

/// Returns whether the document was exported by a RabbitMQ version before 3.6, whose password hashes are MD5.
fn before_3_6(document: &JsonBody) -> bool {
    let version = ["rabbitmq_version", "rabbit_version"];
    let version = version.iter().find_map(|key| document.get(key)?.as_str());
    let mut numbers = version.unwrap_or("4.0").split('.').map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) < (3, 6),
        _ => false,
    }
}

pub fn user(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (name, mut body) = (text(row, "name")?, JsonBody(row.body.0.clone()));
    // A user without a password is exported with an empty password or an empty hash.
    for key in ["password", "password_hash"] {
        if body.text(key)?.is_some_and(|text| text.is_empty()) {
            body.0.remove(key);
        }
    }
    if before_3_6(&row.document.body) {
        body.0.entry("hashing_algorithm").or_insert(json!("md5"));
    }
    planner.set(users::command(&planner.options.passwords, &name, &body)?)?;
    let mut limits = users::limit_commands(&name, &body)?.into_iter();
    limits.try_for_each(|limit| planner.set(limit))
}

pub fn vhost(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let name = name(row)?;
    // Exports have a setting in the row, in its metadata, or in both.
    let mut body = JsonBody::nested(row.body.get("metadata"));
    let own = row.body.0.iter().filter(|(_, value)| !value.is_null());
    body.0
        .extend(own.map(|(key, value)| (key.clone(), value.clone())));
    vhosts::check_vhost_limit(planner.options, &planner.trial, &name)?;
    let is_new = !planner.trial.has_vhost(&name);
    planner.set(SettingsCommand::PutVhost {
        name: name.clone(),
        description: body.text("description")?,
        tags: body.string_list("tags")?,
        default_queue_type: vhosts::validate_queue_type(body.text("default_queue_type")?)?,
        tracing: body.optional_flag("tracing")?,
        protected: body.optional_flag(vhosts::PROTECTED)?,
    })?;
    if is_new {
        let defaults = &planner.options.vhost_defaults;
        for command in defaults.commands(&name, &planner.trial) {
            planner.add(command)?;
        }
    }
    if let Some(account) = queue_settings::account_command(&name, &body)?
        && supports(planner, row, &account)
    {
        planner.add(account)?;
    }
    // `rabbitmqctl export_definitions` writes the limits as a list of pairs.
    let limits = match body.get("limits") {
        Some(Value::Array(list)) => list
            .iter()
            .filter_map(|row| match row {
                Value::Array(pair) => Some((pair.first()?.as_str()?, pair.get(1)?)),
                row => Some((row["name"].as_str()?, &row["value"])),
            })
            .map(|(name, value)| (name.to_owned(), value.clone()))
            .collect(),
        other => other.cloned().unwrap_or_default(),
    };
    let limits = policies::parameter_commands("vhost-limits", &name, "limits", &limits)?;
    limits.into_iter().try_for_each(|limit| planner.set(limit))
}

/// Reads the settings in the export of a single vhost. The file's objects do not depend on its account ID, so a conflict only skips that.
pub fn own_vhost(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (name, mut body) = (name(row)?, JsonBody(row.body.0.clone()));
    if let Some(TopologyCommand::SetAccount { account, .. }) =
        queue_settings::account_command(&name, &body)?
        && let Some(owner) = planner.trial.vhost_table().of_account(account)
        && owner != name
    {
        planner.warn(format!(
            "skipping the account ID of {}: it belongs to vhost '{owner}'",
            row.subject
        ));
        body.0.remove("account");
    }
    let subject = row.subject.clone();
    vhost(
        planner,
        &Row {
            subject,
            body,
            ..*row
        },
    )
}

pub fn permissions(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (user, vhost) = (text(row, "user")?, text(row, "vhost")?);
    planner.add(permissions::parse(&user, &vhost, &row.body)?)
}

pub fn topic_permissions(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (user, vhost) = (text(row, "user")?, text(row, "vhost")?);
    planner.set(permissions::parse_topic(&user, &vhost, &row.body)?)
}

pub fn global_parameter(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let name = text(row, "name")?;
    if policies::check_mutable(&name).is_err() {
        // Every export has the ID of its cluster.
        return Ok(());
    }
    let value = values::to_amqp(row.body.get("value").unwrap_or(&Value::Null))?;
    planner.set(SettingsCommand::PutGlobal { name, value })
}

pub fn parameter(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (name, component) = (text(row, "name")?, text(row, "component")?);
    let vhost = text(row, "vhost")?;
    if !policies::COMPONENTS.contains(&component.as_str()) {
        return skip(planner, row, "the component is not supported");
    }
    let value = row.body.get("value").unwrap_or(&Value::Null);
    let commands = policies::parameter_commands(&component, &vhost, &name, value)?;
    commands.into_iter().try_for_each(|one| planner.set(one))
}

/// Parses a policy. During an upgrade, it leaves out the mirroring keys (`ha-*`), and returns `None` if there are no others.
pub fn policy(
    planner: &mut ImportPlanner<'_>,
    scope: PolicyScope,
    row: &Row<'_>,
) -> Result<Option<Policy>, ApiError> {
    let (name, vhost) = (text(row, "name")?, text(row, "vhost")?);
    let mut body = match scope {
        PolicyScope::User => JsonBody(row.body.0.clone()),
        PolicyScope::Operator => JsonBody::nested(row.body.get("value")),
    };
    if let Some(definition) = body.0.get_mut("definition").and_then(Value::as_object_mut)
        && definition.keys().any(|key| key.starts_with("ha-"))
        && !planner.trial.has(leveret_base::Feature::RabbitMqPolicies)
    {
        definition.retain(|key, _| !key.starts_with("ha-"));
        planner.warn(format!(
            "ignoring the mirroring keys of {}, which need an upgrade of every node",
            row.subject
        ));
        if definition.is_empty() {
            return Ok(None);
        }
    }
    policies::parse_policy(&vhost, &name, &body).map(Some)
}

pub fn exchange(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let name = short("name", text(row, "name")?)?;
    if name.is_empty() || name.starts_with(RESERVED_PREFIX) {
        return Ok(());
    }
    let vhost = text(row, "vhost")?;
    if planner.trial.exchange(&vhost, &name).is_some() {
        return Ok(());
    }
    planner.add(TopologyCommand::DeclareExchange(DeclareExchange {
        durable: row.body.flag("durable")?,
        auto_delete: row.body.flag("auto_delete")?,
        internal: row.body.flag("internal")?,
        arguments: row.body.table("arguments")?,
        ..DeclareExchange::durable(&vhost, &name, &text(row, "type")?)
    }))?;
    // The node declares the queue for an exchange's history with the exchange, and that queue counts towards the vhost's limit.
    let exchange = planner.trial.exchange(&vhost, &name);
    if let Some((history, _)) = exchange.and_then(Exchange::history)
        && planner.trial.queue(&vhost, &history).is_none()
    {
        planner.try_command(TopologyCommand::DeclareQueue(DeclareQueue {
            server_named: true,
            ..DeclareQueue::durable(&vhost, &history, FieldTable::default())
        }))?;
    }
    Ok(())
}

fn event_exchange(planner: &mut ImportPlanner<'_>, vhost: &str) -> RowResult {
    let is_missing = planner.trial.exchange(vhost, EVENT_EXCHANGE).is_none();
    match is_missing && planner.event_vhost == Some(vhost) {
        true => planner.add(TopologyCommand::DeclareExchange(DeclareExchange::events(
            vhost,
        ))),
        false => Ok(()),
    }
}

pub fn queue(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let (name, vhost) = (name(row)?, text(row, "vhost")?);
    if let Some(record) = planner.trial.queue(&vhost, &name).cloned() {
        // An interrupted import may have declared the queue without its settings. If they do not fit, it is another queue.
        if record.exclusive.is_none()
            && !record.belongs_to_exchange()
            && let Err(error) = add_queue(planner, row, &record, None)
        {
            let (subject, reason) = (&row.subject, error.reason_text());
            planner.warn(format!("skipping settings of {subject}: {reason}"));
        }
        return Ok(());
    }
    let (durable, auto_delete) = (row.body.flag("durable")?, row.body.flag("auto_delete")?);
    // Only the client that asked for a generated name knows it, and only a lasting queue can have been meant to outlive that client.
    let server_named = name.starts_with("amq.gen-") && durable && !auto_delete;
    if name.starts_with(RESERVED_PREFIX) && !server_named {
        return skip(planner, row, "its name has the reserved prefix 'amq.'");
    }
    let mut arguments = row.body.table("arguments")?;
    let declared_type = arguments.inner().get(QUEUE_TYPE);
    if let Some(kind) = row.body.text("type")?
        && declared_type.is_none_or(|kind| matches!(as_text(kind), Some("" | "undefined")))
    {
        arguments.insert(QUEUE_TYPE.into(), long_string(&kind));
    }
    let mut declare = DeclareQueue {
        server_named,
        durable,
        auto_delete,
        ..DeclareQueue::durable(&vhost, &name, arguments)
    };
    // RabbitMQ and releases before 0.4.0 accept any value for these arguments, so their exports can contain one.
    for error in planner.trial.remove_unusable_limits(&mut declare) {
        let reason = error.text;
        planner.warn(format!(
            "importing a queue without an unusable argument: {reason}"
        ));
    }
    if let TopologyReply::Queue { record, .. } =
        planner.try_command(TopologyCommand::DeclareQueue(declare.clone()))?
    {
        add_queue(planner, row, &record, Some(declare))?;
    }
    Ok(())
}

/// Adds a queue of the trial to the plan, with the row's settings and tags if its own were never changed, and with the row's pause if it
/// was never paused. A repeated import therefore undoes nothing that an operator has done.
fn add_queue(
    planner: &mut ImportPlanner<'_>,
    row: &Row<'_>,
    record: &QueueRecord,
    declare: Option<DeclareQueue>,
) -> RowResult {
    let mut try_supported = |command| match supports(planner, row, &command) {
        true => planner.try_command(command).map(|_| true),
        false => Ok(false),
    };
    let (queue, mut update) = (record.id, None);
    let own = &record.settings;
    let is_unchanged =
        own.modified == own.created && own.values.inner().is_empty() && own.tags.is_empty();
    if is_unchanged && queue_settings::has_settings(&row.body) {
        let (values, tags) = queue_settings::parse_body(&row.body)?;
        let change = UpdateQueue {
            queue,
            values,
            tags,
        };
        update = try_supported(TopologyCommand::UpdateQueue(change.clone()))?.then_some(change);
    }
    let paused = row.body.flag("paused")? && record.pause == PauseState::INITIAL;
    let pause = TopologyCommand::PauseQueue(PauseQueue { queue, paused });
    let is_paused = paused && try_supported(pause)?;
    if declare.is_some() || update.is_some() || is_paused {
        planner.add_tried(ImportChange::Queue {
            vhost: record.vhost.to_string(),
            name: record.name.clone(),
            declare,
            update,
            is_paused,
        });
    }
    Ok(())
}

pub fn binding(planner: &mut ImportPlanner<'_>, row: &Row<'_>) -> RowResult {
    let source = text(row, "source")?;
    if source.is_empty() {
        return Ok(());
    }
    let (vhost, name) = (text(row, "vhost")?, text(row, "destination")?);
    let destination = match text(row, "destination_type")?.as_str() {
        "exchange" => Destination::Exchange(name),
        _ if name.starts_with(RESERVED_PREFIX) && planner.trial.queue(&vhost, &name).is_none() => {
            return skip(planner, row, "its queue is not imported");
        }
        _ => Destination::Queue(name),
    };
    if source == EVENT_EXCHANGE {
        event_exchange(planner, &vhost)?;
    }
    let routing_key = row.body.text("routing_key")?.unwrap_or_default();
    planner.add(TopologyCommand::Bind(Bind {
        vhost,
        source,
        destination,
        routing_key: short("routing_key", routing_key)?,
        arguments: bindings::imported_arguments(&row.body)?,
        session: SessionId::default(),
    }))
}
