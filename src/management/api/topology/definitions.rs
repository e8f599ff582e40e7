//! Exports definitions: all settings and declarations, as one document.
//!
//! Exclusive queues, access keys, and the objects that the broker creates by itself are left out. Importing is in [`mod@super::import`].

use serde_json::{Map, Value, json};

use super::{bindings, exchanges, policies};
use crate::api::access::{limits, permissions, users, vhosts};
use crate::api::queue::queue_settings;
use crate::api::web::json as values;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_topology::{PolicyScope, QueueRecord, Topology};

pub async fn export(context: &Context) -> HandlerResult {
    let vhost = context.vhost();
    let names = &context.api.names;
    let mut document = context.read_topology(|topology| match vhost {
        None => cluster_definitions(topology, &names.cluster_id),
        Some(vhost) => vhost_definitions(topology, vhost),
    });
    let head = json!({
        "rabbit_version": names.version,
        "rabbitmq_version": names.version,
        "product_name": names.product,
        "product_version": names.version,
        "leveret_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_definition_format": if vhost.is_some() { "single_virtual_host" } else { "cluster" },
    });
    document.extend(head.as_object().cloned().unwrap_or_default());
    if vhost.is_none() {
        document.insert(
            "original_cluster_name".to_owned(),
            json!(context.node().cluster_name()),
        );
        document.insert("explanation".to_owned(), json!("Definitions of cluster"));
    }
    let document = Value::Object(document);
    match context.request.parameter("download") {
        Some(name) => Ok(ApiResponse::Download(document, name.to_owned())),
        None => Ok(ApiResponse::Json(document)),
    }
}

pub fn cluster_definitions(topology: &Topology, cluster_id: &str) -> Map<String, Value> {
    let mut document = objects(topology, None);
    let all_users = topology.user_table().users();
    let permission_rows = permissions::rows(topology, |_, _| true);
    let topic_permission_rows = permissions::topic_rows(topology, |_, _| true);
    let vhost_rows = topology.vhost_table().names().map(|name| {
        let settings = vhosts::settings_of(topology, name);
        let mut row = json!({
            "name": name,
            "description": settings.description,
            "tags": settings.tags,
            "limits": limits::vhost_limits(&settings),
            "metadata": vhosts::metadata(name, &settings),
        });
        if !settings.default_queue_type.is_empty() {
            row["default_queue_type"] = json!(settings.default_queue_type);
        }
        row
    });
    let lists: [(&str, Vec<Value>); 5] = [
        ("users", all_users.map(users::row).collect()),
        ("vhosts", vhost_rows.collect()),
        ("permissions", permission_rows),
        ("topic_permissions", topic_permission_rows),
        (
            "global_parameters",
            policies::global_rows(topology, cluster_id),
        ),
    ];
    document.extend(lists.map(|(key, rows)| (key.to_owned(), Value::Array(rows))));
    document
}

pub fn vhost_definitions(topology: &Topology, vhost: &str) -> Map<String, Value> {
    let mut document = objects(topology, Some(vhost));
    let settings = vhosts::settings_of(topology, vhost);
    let explanation = format!("Definitions of virtual host '{vhost}'");
    document.insert("explanation".to_owned(), json!(explanation));
    document.insert("original_vhost_name".to_owned(), json!(vhost));
    document.insert("limits".to_owned(), json!(limits::vhost_limits(&settings)));
    document.insert("metadata".to_owned(), vhosts::metadata(vhost, &settings));
    document.insert("description".to_owned(), json!(settings.description));
    document.insert(
        "default_queue_type".to_owned(),
        json!(settings.default_queue_type),
    );
    document
}

/// Returns the objects in all vhosts, or in one. For a single vhost, the rows have no `vhost` field.
fn objects(topology: &Topology, vhost: Option<&str>) -> Map<String, Value> {
    let in_scope = |name: &str| vhost.is_none_or(|vhost| vhost == name);
    let is_exported = |queue: &QueueRecord| {
        queue.exclusive.is_none() && !queue.belongs_to_exchange() && queue.held_queue().is_none()
    };
    let queues = topology
        .listed_queues()
        .filter(|queue| is_exported(queue) && in_scope(&queue.vhost));
    let queues = queues.map(|queue| {
        let mut row = json!({
            "name": queue.name,
            "vhost": &*queue.vhost,
            "type": queue.kind.name(),
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "arguments": values::from_table(&queue.arguments),
        });
        queue_settings::add_to_definition(&mut row, queue);
        row
    });
    let declared = |name: &str| !(name.is_empty() || name.starts_with("amq."));
    let exchanges = topology.vhost_table().exchanges();
    let exchanges =
        exchanges.filter(|exchange| in_scope(&exchange.vhost) && declared(&exchange.name));
    let exchanges = exchanges.map(|exchange| json!(exchanges::definition(exchange)));
    let bindings = topology.bindings().all().filter(|binding| {
        let queue = topology.queue(binding.vhost, binding.destination);
        let has_destination = !binding.to_queue || queue.is_some_and(is_exported);
        in_scope(binding.vhost) && !binding.source.is_empty() && has_destination
    });
    let bindings = bindings.map(|binding| bindings::definition(&binding));
    let user_policies = topology
        .vhost_table()
        .policies(PolicyScope::User)
        .filter(|policy| in_scope(&policy.vhost));
    let operator = topology
        .vhost_table()
        .policies(PolicyScope::Operator)
        .filter(|policy| in_scope(&policy.vhost));
    let operator = operator.map(|policy| {
        let value = policies::row(policy);
        json!({
            "component": "operator_policy",
            "vhost": policy.vhost,
            "name": policy.name,
            "value": {
                "pattern": value["pattern"],
                "definition": value["definition"],
                "priority": value["priority"],
                "apply-to": value["apply-to"],
            },
        })
    });
    let mut parameters = policies::all_parameters(topology);
    parameters.retain(|row| in_scope(&row.vhost));
    let parameters = parameters.iter().map(|row| json!(row));
    let lists: [(&str, Vec<Value>); 5] = [
        ("queues", queues.collect()),
        ("exchanges", exchanges.collect()),
        ("bindings", bindings.collect()),
        ("policies", user_policies.map(policies::row).collect()),
        ("parameters", parameters.chain(operator).collect()),
    ];
    let strip = |mut row: Value| {
        if let (Some(_), Some(row)) = (vhost, row.as_object_mut()) {
            row.remove("vhost");
        }
        row
    };
    let lists = lists.map(|(key, rows)| (key.to_owned(), rows.into_iter().map(strip).collect()));
    lists.into_iter().collect()
}
