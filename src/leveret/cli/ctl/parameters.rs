//! Commands for policies, operator policies, parameters, the cluster name and feature flags.

use leveret_api_types::overview::FeatureFlag;
use leveret_api_types::rows::{ExchangeRow, GlobalParameterRow, ParameterRow, PolicyRow, QueueRow};
use serde_json::{Value, json};

use super::accounts::check_vhost;
use super::call::{Invocation, decode_body};
use super::client::api_path;
use super::listing::columns;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{BOTH, CTL, CommandSpec, spec};

const POLICY: &str = "name pattern definition";
const POLICY_OPTIONS: &str = "priority= apply-to=";

pub static COMMANDS: &[CommandSpec] = &[
    spec(CTL, "set_policy", "Sets or updates a policy", |call| {
        set(call, &USER, "policy")
    })
    .args(POLICY)
    .options(POLICY_OPTIONS),
    spec(CTL, "clear_policy", "Removes a policy", |call| {
        clear(call, &USER)
    })
    .args("name"),
    spec(BOTH, "list_policies", "Lists policies of a vhost", |call| {
        list(call, &USER)
    }),
    spec(
        CTL,
        "set_operator_policy",
        "Sets an operator policy, which limits users' policies",
        |call| set(call, &OPERATOR, "operator policy override"),
    )
    .args(POLICY)
    .options(POLICY_OPTIONS),
    spec(
        CTL,
        "clear_operator_policy",
        "Removes an operator policy",
        |call| clear(call, &OPERATOR),
    )
    .args("name"),
    spec(
        BOTH,
        "list_operator_policies",
        "Lists operator policies of a vhost",
        |call| list(call, &OPERATOR),
    ),
    spec(
        BOTH,
        "list_policies_that_match",
        "Lists the policies that match a queue or exchange",
        list_policies_that_match,
    )
    .args("name")
    .options("object-type="),
    spec(
        CTL,
        "set_parameter",
        "Sets a parameter of a vhost",
        set_parameter,
    )
    .args("component name value"),
    spec(
        CTL,
        "clear_parameter",
        "Removes a parameter",
        clear_parameter,
    )
    .args("component name"),
    spec(
        BOTH,
        "list_parameters",
        "Lists parameters of a vhost",
        list_parameters,
    ),
    spec(
        CTL,
        "set_global_parameter",
        "Sets a parameter of the cluster",
        set_global_parameter,
    )
    .args("name value"),
    spec(
        CTL,
        "clear_global_parameter",
        "Removes a parameter of the cluster",
        clear_global_parameter,
    )
    .args("name"),
    spec(
        BOTH,
        "list_global_parameters",
        "Lists parameters of the cluster",
        list_global_parameters,
    ),
    spec(
        CTL,
        "set_cluster_name",
        "Sets the cluster name",
        set_cluster_name,
    )
    .args("name"),
    spec(
        BOTH,
        "list_feature_flags",
        "Lists feature flags",
        list_feature_flags,
    )
    .args("column*")
    .options("detailed"),
    spec(
        CTL,
        "enable_feature_flag",
        "Raises the cluster's feature level after an upgrade, without the usual wait",
        enable_feature_flag,
    )
    .args("feature_flag")
    .options("opt-in experimental"),
    spec(
        BOTH,
        "list_deprecated_features",
        "Lists deprecated features",
        list_deprecated_features,
    )
    .args("column*")
    .options("used"),
];

/// The API path and display names of one kind of policy.
struct PolicyKind {
    path: &'static str,
    title: &'static str,
    plural_title: &'static str,
}

const USER: PolicyKind = PolicyKind {
    path: "policies",
    title: "policy",
    plural_title: "policies",
};
const OPERATOR: PolicyKind = PolicyKind {
    path: "operator-policies",
    title: "operator policy",
    plural_title: "operator policy overrides",
};

fn parse_json(text: &str) -> Result<Value, CommandFailure> {
    let parsed = serde_json::from_str(text);
    parsed.map_err(|error| {
        let text = format!("JSON decoding error. Reason: {error}");
        CommandFailure::unavailable(text)
    })
}

fn set(call: &Invocation, kind: &PolicyKind, title: &str) -> Result<CommandOutput, CommandFailure> {
    let (vhost, name) = (call.vhost(), call.arg("name"));
    let (pattern, definition) = (call.arg("pattern"), call.arg("definition"));
    let priority = call.optional_arg("priority").unwrap_or("0");
    call.banner(format!(
        "Setting {title} \"{name}\" for pattern \"{pattern}\" to \"{definition}\" with priority \"{priority}\" for vhost \"{vhost}\" ..."
    ));
    let number: i64 = priority.parse().map_err(|_| {
        CommandFailure::usage(format!(
            "Invalid options for this command:\n--priority : {priority}"
        ))
    })?;
    check_vhost(call, vhost)?;
    let body = json!({
        "pattern": pattern,
        "definition": parse_json(definition)?,
        "priority": number,
        "apply-to": call.optional_arg("apply-to").unwrap_or("all"),
    });
    call.put(&api_path(&[kind.path, vhost, name]), &body)?;
    Ok(CommandOutput::Nothing)
}

/// Deletes a resource, and fails if it does not exist.
fn delete_existing(call: &Invocation, path: &str) -> Result<CommandOutput, CommandFailure> {
    let deleted = call.send_if_found("DELETE", path)?;
    deleted.ok_or_else(|| CommandFailure::unavailable("Parameter does not exist"))?;
    Ok(CommandOutput::Nothing)
}

fn clear(call: &Invocation, kind: &PolicyKind) -> Result<CommandOutput, CommandFailure> {
    let (vhost, name, title) = (call.vhost(), call.arg("name"), kind.title);
    call.banner(format!(
        "Clearing {title} \"{name}\" on vhost \"{vhost}\" ..."
    ));
    check_vhost(call, vhost)?;
    delete_existing(call, &api_path(&[kind.path, vhost, name]))
}

const POLICY_COLUMNS: [&str; 6] = [
    "vhost",
    "name",
    "pattern",
    "apply-to",
    "definition",
    "priority",
];

/// Lists policies. As in RabbitMQ, a definition is printed as JSON text.
fn policy_table(policies: Vec<PolicyRow>) -> CommandOutput {
    let rows = policies.into_iter().map(|mut policy| {
        policy.definition = policy.definition.to_string().into();
        json!(policy)
    });
    CommandOutput::rows(&POLICY_COLUMNS, rows)
}

fn list(call: &Invocation, kind: &PolicyKind) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    call.banner(format!(
        "Listing {} for vhost \"{vhost}\" ...",
        kind.plural_title
    ));
    check_vhost(call, vhost)?;
    Ok(policy_table(call.get_as(&api_path(&[kind.path, vhost]))?))
}

fn list_policies_that_match(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, name) = (call.vhost(), call.arg("name"));
    call.banner(format!(
        "Listing policies that match queue '{name}' in vhost '{vhost}' ..."
    ));
    check_vhost(call, vhost)?;
    let kind = match call.optional_arg("object-type") {
        Some("exchange") => "exchanges",
        _ => "queues",
    };
    let object = call.find(&api_path(&[kind, vhost, name]))?;
    let object = object
        .ok_or_else(|| CommandFailure::error(exit::DATA, format!("no such object: {name}")))?;
    let applied = match kind {
        "exchanges" => decode_body::<ExchangeRow>(&object)?.policy,
        _ => decode_body::<QueueRow>(&object)?.policy,
    };
    let mut rows: Vec<PolicyRow> = call.get_as(&api_path(&["policies", vhost]))?;
    rows.retain(|policy| applied.as_ref() == Some(&policy.name));
    Ok(policy_table(rows))
}

fn set_parameter(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, component) = (call.vhost(), call.arg("component"));
    let (name, value) = (call.arg("name"), call.arg("value"));
    call.banner(format!(
        "Setting runtime parameter \"{name}\" for component \"{component}\" to \"{value}\" in vhost \"{vhost}\" ..."
    ));
    check_vhost(call, vhost)?;
    let body = json!({"value": parse_json(value)?});
    call.put(&api_path(&["parameters", component, vhost, name]), &body)?;
    Ok(CommandOutput::Nothing)
}

fn clear_parameter(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, component, name) = (call.vhost(), call.arg("component"), call.arg("name"));
    call.banner(format!(
        "Clearing runtime parameter \"{name}\" for component \"{component}\" on vhost \"{vhost}\" ..."
    ));
    check_vhost(call, vhost)?;
    delete_existing(call, &api_path(&["parameters", component, vhost, name]))
}

fn list_parameters(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    call.banner(format!(
        "Listing runtime parameters for vhost \"{vhost}\" ..."
    ));
    check_vhost(call, vhost)?;
    let mut rows: Vec<ParameterRow> = call.get_as("/api/parameters")?;
    rows.retain(|row| row.vhost == vhost);
    let row = |row: ParameterRow| json!({"component": row.component, "name": row.name, "value": row.value.to_string()});
    let rows = rows.into_iter().map(row);
    Ok(CommandOutput::rows(&["component", "name", "value"], rows))
}

fn set_global_parameter(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (name, value) = (call.arg("name"), call.arg("value"));
    call.banner(format!(
        "Setting global runtime parameter \"{name}\" to \"{value}\" ..."
    ));
    let body = json!({"value": parse_json(value)?});
    call.put(&api_path(&["global-parameters", name]), &body)?;
    Ok(CommandOutput::Nothing)
}

fn clear_global_parameter(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("name");
    call.banner(format!("Clearing global runtime parameter \"{name}\" ..."));
    delete_existing(call, &api_path(&["global-parameters", name]))
}

fn list_global_parameters(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner("Listing global runtime parameters ...");
    let rows: Vec<GlobalParameterRow> = call.get_as("/api/global-parameters")?;
    let row = |row: GlobalParameterRow| json!({"name": row.name, "value": row.value.to_string()});
    let rows = rows.into_iter().map(row);
    Ok(CommandOutput::rows(&["name", "value"], rows))
}

fn set_cluster_name(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("name");
    call.banner(format!("Setting cluster name to {name} ..."));
    call.put("/api/cluster-name", &json!({"name": name}))?;
    Ok(CommandOutput::Nothing)
}

const FLAG_COLUMNS: [&str; 6] = [
    "name",
    "state",
    "stability",
    "provided_by",
    "desc",
    "doc_url",
];

fn list_feature_flags(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let wanted = columns(call, &FLAG_COLUMNS, &["name", "state"])?;
    call.banner("Listing feature flags ...");
    let mut flags: Vec<FeatureFlag> = call.get_as("/api/feature-flags")?;
    flags.sort_by(|one, other| one.name.cmp(&other.name));
    let rows = flags.iter().map(|flag| json!(flag));
    Ok(CommandOutput::rows(&wanted, rows))
}

fn enable_feature_flag(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let name = call.arg("feature_flag");
    call.banner(match name {
        "all" => "Enabling all feature flags ...".to_owned(),
        _ => format!("Enabling feature flag \"{name}\" ..."),
    });
    let reply = call.request(
        "PUT",
        &api_path(&["feature-flags", name, "enable"]),
        Some(&json!({})),
    )?;
    if reply.is_success() {
        return Ok(CommandOutput::Nothing);
    }
    let flags: Vec<FeatureFlag> = call.get_as("/api/feature-flags")?;
    let is_known = name == "all" || flags.iter().any(|flag| flag.name == name);
    Err(match is_known {
        false => CommandFailure::error(
            exit::USAGE,
            format!("Feature flag '{name}' is not supported"),
        ),
        true => CommandFailure::unavailable(reply.reason()),
    })
}

fn list_deprecated_features(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let known = [
        "name",
        "deprecation_phase",
        "provided_by",
        "desc",
        "doc_url",
    ];
    let wanted = columns(call, &known, &["name", "deprecation_phase"])?;
    call.banner("Listing deprecated features ...");
    let path = match call.is_set("used") {
        true => "/api/deprecated-features/used",
        false => "/api/deprecated-features",
    };
    Ok(CommandOutput::rows(&wanted, call.list(path)?))
}
