//! Lists and creates bindings, and deletes them by their properties key.
//!
//! The key is the quoted routing key, followed by a hash of the arguments if there are any. Clients take it from listings.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::exchanges::name_from_path;
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::json as values;
use crate::api::web::request::{JsonBody, quote};
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_amqp::FieldTable;
use leveret_amqp::value::{table_from_bytes, table_to_bytes};
use leveret_api_types::rows::BindingRow;
use leveret_topology::{BindingRef, Destination, Topology};

/// Largest body of a new binding, as in RabbitMQ.
const BODY_BYTES_MAX: usize = 5_000;

/// The field of an exported binding that has its arguments as an AMQP table in base64.
const EXACT_ARGUMENTS: &str = "leveret_arguments";

/// Returns the key that distinguishes bindings with the same source and destination.
fn properties_key(routing_key: &str, arguments: &FieldTable) -> String {
    if arguments.inner().is_empty() {
        return match routing_key {
            "" => "~".to_owned(),
            key => quote(key),
        };
    }
    let text = values::from_table(arguments).to_string();
    let hash = crc32fast::hash(text.as_bytes());
    let hash = URL_SAFE_NO_PAD.encode(hash.to_be_bytes());
    format!("{}~{hash}", quote(routing_key))
}

/// Returns a binding as it appears in exported definitions. The types of its arguments decide which headers match and which request
/// unbinds it, so arguments that JSON cannot represent are also exported in AMQP's encoding.
pub fn definition(binding: &BindingRef<'_>) -> Value {
    let (row, arguments) = (fields(binding), binding.arguments());
    let read = row.arguments.as_object().map(values::to_table);
    let mut row = json!(row);
    if read.and_then(Result::ok).as_ref() != Some(&arguments)
        && let Ok(bytes) = table_to_bytes(&arguments)
    {
        row[EXACT_ARGUMENTS] = json!(URL_SAFE_NO_PAD.encode(bytes));
    }
    row
}

/// Returns the arguments of an imported binding. Their exact form is ignored if `arguments` has been edited since the export.
pub fn imported_arguments(row: &JsonBody) -> Result<FieldTable, ApiError> {
    let exact = row.text(EXACT_ARGUMENTS)?;
    let exact = exact.and_then(|text| table_from_bytes(&URL_SAFE_NO_PAD.decode(text).ok()?).ok());
    match exact.filter(|exact| row.get("arguments") == Some(&values::from_table(exact))) {
        Some(exact) => Ok(exact),
        None => row.table("arguments"),
    }
}

fn fields(binding: &BindingRef<'_>) -> BindingRow {
    let kind = if binding.to_queue {
        "queue"
    } else {
        "exchange"
    };
    BindingRow {
        source: binding.source.to_owned(),
        vhost: binding.vhost.to_owned(),
        destination: binding.destination.to_owned(),
        destination_type: kind.to_owned(),
        routing_key: binding.routing_key.to_owned(),
        arguments: values::from_table(&binding.arguments()),
        properties_key: None,
    }
}

/// Returns a binding as it appears in listings.
fn row(binding: &BindingRef<'_>) -> Value {
    json!(BindingRow {
        properties_key: Some(properties_key(binding.routing_key, &binding.arguments())),
        ..fields(binding)
    })
}

fn rows(context: &Context, keep: impl Fn(&BindingRef<'_>) -> bool) -> Vec<Value> {
    context.read_topology(|topology| {
        let bindings = topology.bindings().all().filter(|binding| keep(binding));
        bindings.map(|binding| row(&binding)).collect()
    })
}

/// Checks that the vhost exists. RabbitMQ checks nothing else, so a missing queue or exchange simply has no bindings.
fn require_vhost(context: &Context, vhost: &str) -> Result<(), ApiError> {
    require_found(context.has_vhost(vhost))
}

/// Lists the bindings that have an exchange as their source or destination.
pub async fn list_for_exchange(
    context: &Context,
    vhost: &str,
    exchange: &str,
    end: &str,
) -> HandlerResult {
    let name = name_from_path(exchange);
    require_vhost(context, vhost)?;
    context.list_response(match end {
        "source" => rows(context, |binding| {
            binding.vhost == vhost && binding.source == name
        }),
        "destination" => rows(context, |binding| {
            binding.vhost == vhost && !binding.to_queue && binding.destination == name
        }),
        _ => return Err(ApiError::not_found()),
    })
}

/// Lists the bindings of a queue.
pub async fn list_for_queue(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    require_vhost(context, vhost)?;
    context.list_response(rows(context, |binding| {
        binding.vhost == vhost && binding.to_queue && binding.destination == queue
    }))
}

pub async fn all(context: &Context) -> HandlerResult {
    let vhost_filter = context.vhost_filter();
    let mut rows = rows(context, |binding| {
        vhost_filter
            .as_ref()
            .is_none_or(|vhost| vhost == binding.vhost)
    });
    rows.retain(|row| {
        row["vhost"]
            .as_str()
            .is_some_and(|vhost| context.can_see_objects_in(vhost))
    });
    context.list_response(rows)
}

/// Lists the bindings from an exchange to a queue or exchange.
pub async fn list_between(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
) -> HandlerResult {
    let endpoints = BindingEndpoints::from_path(vhost, source, kind, destination)?;
    // As in RabbitMQ, a missing source or destination yields an empty list.
    context.list_response(rows(context, |binding| endpoints.matches(binding)))
}

/// Creates a binding.
pub async fn bind(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
) -> HandlerResult {
    let endpoints = BindingEndpoints::from_path(vhost, source, kind, destination)?;
    context.read_topology(|topology| endpoints.check_existence(topology))?;
    endpoints.create_binding(context).await
}

/// Returns the binding with this properties key.
pub async fn one(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
    key: &str,
) -> HandlerResult {
    let endpoints = BindingEndpoints::from_path(vhost, source, kind, destination)?;
    let (_, _, row) = endpoints.find(context, key)?;
    context.object_response(row)
}

/// Deletes the binding with this properties key.
pub async fn unbind(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
    key: &str,
) -> HandlerResult {
    let endpoints = BindingEndpoints::from_path(vhost, source, kind, destination)?;
    let (routing_key, arguments, _) = endpoints.find(context, key)?;
    let source = endpoints.source.to_owned();
    let direct = context.direct(vhost);
    direct
        .bind(source, endpoints.target(), routing_key, arguments, false)
        .await?;
    Ok(ApiResponse::NoContent)
}

struct BindingEndpoints<'a> {
    vhost: &'a str,
    source: &'a str,
    queue: bool,
    destination: &'a str,
}

impl<'a> BindingEndpoints<'a> {
    fn from_path(
        vhost: &'a str,
        source: &'a str,
        kind: &str,
        destination: &'a str,
    ) -> Result<Self, ApiError> {
        let (queue, destination) = match kind {
            "q" => (true, destination),
            "e" => (false, name_from_path(destination)),
            _ => return Err(ApiError::not_found()),
        };
        Ok(Self {
            vhost,
            source: name_from_path(source),
            queue,
            destination,
        })
    }

    fn check_existence(&self, topology: &Topology) -> Result<(), ApiError> {
        let vhost = self.vhost;
        let (kind, name) = match self.queue {
            _ if topology.exchange(vhost, self.source).is_none() => ("exchange", self.source),
            true if topology.queue(vhost, self.destination).is_none() => {
                ("queue", self.destination)
            }
            false if topology.exchange(vhost, self.destination).is_none() => {
                ("exchange", self.destination)
            }
            _ => return Ok(()),
        };
        Err(ApiError::missing(&format!(
            "no {kind} '{name}' in vhost '{vhost}'"
        )))
    }

    fn matches(&self, binding: &BindingRef<'_>) -> bool {
        binding.vhost == self.vhost
            && binding.source == self.source
            && binding.to_queue == self.queue
            && binding.destination == self.destination
    }

    fn target(&self) -> Destination {
        match self.queue {
            true => Destination::Queue(self.destination.to_owned()),
            false => Destination::Exchange(self.destination.to_owned()),
        }
    }

    /// Returns the routing key, arguments and row of the binding with this properties key.
    fn find(&self, context: &Context, key: &str) -> Result<(String, FieldTable, Value), ApiError> {
        let found = context.read_topology(|topology| {
            let mut bindings = topology
                .bindings()
                .all()
                .filter(|binding| self.matches(binding));

            let binding = bindings.find(|binding| {
                let arguments = &binding.arguments();
                let binding_key = properties_key(binding.routing_key, arguments);
                binding_key == key || binding_key == quote(key)
            })?;
            let arguments = binding.arguments();
            Some((binding.routing_key.to_owned(), arguments, row(&binding)))
        });
        found.ok_or_else(ApiError::not_found)
    }

    async fn create_binding(&self, context: &Context) -> HandlerResult {
        if context.request.body.len() > BODY_BYTES_MAX {
            return Err(ApiError::bad_request("Payload size limit exceeded"));
        }
        let body = context.request.object()?;
        let routing_key = body.routing_key()?;
        let arguments = body.table("arguments")?;
        let key = properties_key(&routing_key, &arguments);
        let location = format!(
            "{}/{}",
            quote(self.destination),
            quote(&key).replace("%7E", "~")
        );
        let source = self.source.to_owned();
        let direct = context.direct(self.vhost);
        direct
            .bind(source, self.target(), routing_key, arguments, true)
            .await?;
        Ok(ApiResponse::Created(Some(location)))
    }
}
