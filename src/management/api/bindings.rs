//! Bindings: list, make, and remove by their properties key.
//!
//! The key is the routing key, quoted, and for bindings with arguments a hash of those; clients take it from listings.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::error::ApiError;
use super::exchanges::named;
use super::request::quote;
use super::{ApiResponse, Context, Handled, json as values};
use leveret_amqp::FieldTable;
use leveret_topology::{BindingRef, Destination, Topology};

/// Largest body of a new binding, as in RabbitMQ.
const BODY_BYTES_MAX: usize = 5_000;

/// Names a binding among those of the same two ends.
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

/// A binding as it was made.
pub fn definition(binding: &BindingRef<'_>) -> Value {
    json!({
        "source": binding.source,
        "vhost": binding.vhost,
        "destination": binding.destination,
        "destination_type": if binding.to_queue { "queue" } else { "exchange" },
        "routing_key": binding.routing_key,
        "arguments": binding.arguments.map_or_else(|| json!({}), values::from_table),
    })
}

/// A binding as listings show it.
fn row(binding: &BindingRef<'_>) -> Value {
    let none = FieldTable::default();
    let arguments = binding.arguments.unwrap_or(&none);
    let mut row = definition(binding);
    row["properties_key"] = json!(properties_key(binding.routing_key, arguments));
    row
}

fn rows(context: &Context, wanted: impl Fn(&BindingRef<'_>) -> bool) -> Vec<Value> {
    let topology = &context.node().cluster.topology;
    topology.read(|topology| {
        let bindings = topology.bindings().filter(|binding| wanted(binding));
        bindings.map(|binding| row(&binding)).collect()
    })
}

/// RabbitMQ asks for the vhost alone: what is not there has no bindings.
fn in_vhost(context: &Context, vhost: &str) -> Result<(), ApiError> {
    let topology = &context.node().cluster.topology;
    match topology.read(|topology| topology.vhost_settings(vhost).is_some()) {
        true => Ok(()),
        false => Err(ApiError::not_found()),
    }
}

/// Bindings that start or end at an exchange.
pub async fn of_exchange(context: &Context, vhost: &str, exchange: &str, end: &str) -> Handled {
    let name = named(exchange);
    in_vhost(context, vhost)?;
    context.all(match end {
        "source" => rows(context, |binding| {
            binding.vhost == vhost && binding.source == name
        }),
        "destination" => rows(context, |binding| {
            binding.vhost == vhost && !binding.to_queue && binding.destination == name
        }),
        _ => return Err(ApiError::not_found()),
    })
}

/// Bindings that end at a queue.
pub async fn of_queue(context: &Context, vhost: &str, queue: &str) -> Handled {
    in_vhost(context, vhost)?;
    context.all(rows(context, |binding| {
        binding.vhost == vhost && binding.to_queue && binding.destination == queue
    }))
}

pub async fn all(context: &Context) -> Handled {
    let wanted = context.wanted_vhost();
    let mut rows = rows(context, |binding| {
        wanted.as_ref().is_none_or(|vhost| vhost == binding.vhost)
    });
    rows.retain(|row| {
        row["vhost"]
            .as_str()
            .is_some_and(|vhost| context.sees(vhost))
    });
    context.all(rows)
}

/// Bindings from an exchange to a queue or exchange.
pub async fn between(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
) -> Handled {
    let ends = Ends::of(vhost, source, kind, destination)?;
    // What is not there has no bindings, as with RabbitMQ.
    context.all(rows(context, |binding| ends.are(binding)))
}

/// Makes one.
pub async fn bind(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
) -> Handled {
    let ends = Ends::of(vhost, source, kind, destination)?;
    let topology = &context.node().cluster.topology;
    match topology.read(|topology| ends.exist(topology)) {
        true => ends.make(context).await,
        false => Err(ApiError::missing("no such exchange or queue")),
    }
}

/// The one of a properties key.
pub async fn one(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
    key: &str,
) -> Handled {
    let ends = Ends::of(vhost, source, kind, destination)?;
    let (_, _, row) = ends.find(context, key)?;
    context.one(row)
}

/// Removes it.
pub async fn unbind(
    context: &Context,
    vhost: &str,
    source: &str,
    kind: &str,
    destination: &str,
    key: &str,
) -> Handled {
    let ends = Ends::of(vhost, source, kind, destination)?;
    let (routing_key, arguments, _) = ends.find(context, key)?;
    let source = ends.source.to_owned();
    let direct = context.direct(vhost);
    direct
        .bind(source, ends.target(), routing_key, arguments, false)
        .await?;
    Ok(ApiResponse::Done)
}

struct Ends<'a> {
    vhost: &'a str,
    source: &'a str,
    queue: bool,
    destination: &'a str,
}

impl<'a> Ends<'a> {
    fn of(
        vhost: &'a str,
        source: &'a str,
        kind: &str,
        destination: &'a str,
    ) -> Result<Self, ApiError> {
        let (queue, destination) = match kind {
            "q" => (true, destination),
            "e" => (false, named(destination)),
            _ => return Err(ApiError::not_found()),
        };
        Ok(Self {
            vhost,
            source: named(source),
            queue,
            destination,
        })
    }

    fn exist(&self, topology: &Topology) -> bool {
        let destination = match self.queue {
            true => topology.queue(self.vhost, self.destination).is_some(),
            false => topology.exchange(self.vhost, self.destination).is_some(),
        };
        destination && topology.exchange(self.vhost, self.source).is_some()
    }

    fn are(&self, binding: &BindingRef<'_>) -> bool {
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

    /// Routing key and arguments of the one that a properties key names, and its row.
    fn find(&self, context: &Context, key: &str) -> Result<(String, FieldTable, Value), ApiError> {
        let topology = &context.node().cluster.topology;
        let found = topology.read(|topology| {
            let mut bindings = topology.bindings().filter(|binding| self.are(binding));
            let none = FieldTable::default();
            let binding = bindings.find(|binding| {
                let arguments = binding.arguments.unwrap_or(&none);
                let own = properties_key(binding.routing_key, arguments);
                own == key || own == quote(key)
            })?;
            let arguments = binding.arguments.cloned().unwrap_or_default();
            Some((binding.routing_key.to_owned(), arguments, row(&binding)))
        });
        found.ok_or_else(ApiError::not_found)
    }

    async fn make(&self, context: &Context) -> Handled {
        if context.request.body.len() > BODY_BYTES_MAX {
            return Err(ApiError::bad_request("Payload size limit exceeded"));
        }
        let body = context.request.object()?;
        let routing_key = body.text("routing_key")?.unwrap_or_default();
        if routing_key.len() > 255 {
            return Err(ApiError::bad_request(
                "routing key is longer than 255 bytes",
            ));
        }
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
