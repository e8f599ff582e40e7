//! Exchanges: list, declare, delete.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::api::message::history;
use crate::api::node::node_query::ExchangesQuery;
use crate::api::node::peers;
use crate::api::queue::queue_stats::{self, QueueLocation};
use crate::api::statistics::samples::{EXCHANGE, SampledObject};
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::request::check_short;
use crate::api::web::{json as values, list};
use crate::api::{Api, ApiResponse, Context, HandlerResult, put_response};
use leveret_api_types::rows::ExchangeRow;
use leveret_topology::{Exchange, ExchangeKind, delayed_queue};

/// Converts a path segment to an exchange name. `amq.default` means the default exchange.
pub fn name_from_path(segment: &str) -> &str {
    match segment {
        "amq.default" => "",
        name => name,
    }
}

pub async fn get(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let name = name_from_path(name);
    let known = context.read_topology(|topology| topology.exchange(vhost, name).cloned());
    let exchange = known.ok_or_else(ApiError::not_found)?;
    let mut rows = render_rows(context, &[exchange]).await;
    let mut row = rows.pop().ok_or_else(ApiError::not_found)?;
    (row.incoming, row.outgoing) = (Some(Vec::new()), Some(Vec::new()));
    context.object_response(json!(row))
}

pub async fn delete(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let name = name_from_path(name);
    require_found(exists(context, vhost, name))?;
    let if_unused = context.request.is_set("if-unused");
    let direct = context.direct(vhost);
    direct.delete_exchange(name.to_owned(), if_unused).await?;
    Ok(ApiResponse::NoContent)
}

pub fn exists(context: &Context, vhost: &str, name: &str) -> bool {
    context.read_topology(|topology| topology.exchange(vhost, name).is_some())
}

/// Returns an exchange's definition, without statistics.
pub fn definition(exchange: &Exchange) -> ExchangeRow {
    ExchangeRow {
        name: exchange.name.to_string(),
        vhost: exchange.vhost.to_string(),
        r#type: exchange.kind.name().to_owned(),
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        arguments: values::from_table(&exchange.arguments),
        ..ExchangeRow::default()
    }
}

fn row(exchange: &Exchange) -> ExchangeRow {
    let effective = exchange.effective.as_ref();
    ExchangeRow {
        policy: effective.and_then(|effective| effective.policy.clone()),
        ..definition(exchange)
    }
}

/// Renders exchanges with their message statistics summed over all nodes.
async fn render_rows(context: &Context, exchanges: &[Exchange]) -> Vec<ExchangeRow> {
    let mut rows: Vec<ExchangeRow> = exchanges.iter().map(row).collect();
    if context.request.is_set("disable_stats") {
        return rows;
    }
    add_delayed_counts(context, exchanges, &mut rows).await;
    let wanted = exchanges
        .iter()
        .map(|one| (one.vhost.to_string(), one.name.to_string()));
    let request = ExchangesQuery {
        rows: wanted.collect(),
        ranges: context.ranges,
    };
    for (.., tables) in peers::ask_all(context, request).await {
        for (row, table) in rows.iter_mut().zip(tables) {
            let sum = row.message_stats.get_or_insert_with(|| json!({}));
            history::add(sum, &Value::Object(table));
        }
    }
    rows
}

/// Adds `messages_delayed` to the rows of delayed exchanges, as RabbitMQ's plugin does. It includes the due messages that wait for a queue.
async fn add_delayed_counts(context: &Context, exchanges: &[Exchange], rows: &mut [ExchangeRow]) {
    let (rows, locations): (Vec<&mut ExchangeRow>, Vec<QueueLocation>) =
        context.read_topology(|topology| {
            let delayed = rows
                .iter_mut()
                .zip(exchanges)
                .filter(|(_, exchange)| exchange.kind == ExchangeKind::Delayed);
            let holding_queue = |exchange: &Exchange| {
                topology.queue(&exchange.vhost, &delayed_queue(&exchange.name))
            };
            delayed
                .filter_map(|(row, exchange)| {
                    Some((row, QueueLocation::from_record(holding_queue(exchange)?)))
                })
                .unzip()
        });
    if locations.is_empty() {
        return;
    }
    for (row, summary) in rows
        .into_iter()
        .zip(queue_stats::collect(context, &locations).await)
    {
        if !summary.unreachable {
            row.messages_delayed = Some(summary.stats.delayed + summary.stats.dead_letters);
        }
    }
}

/// Returns this node's message statistics for these exchanges.
pub fn local_stats(api: &Api, query: &ExchangesQuery) -> Vec<Map<String, Value>> {
    let range = query.ranges.msg_rates;
    let row = |(vhost, name): &(String, String)| {
        let meters = &api.node.meters;
        let values = meters.exchange_values(vhost, name.as_bytes());
        let values = values.unwrap_or_default();
        let object = SampledObject::Exchange(
            Arc::from(vhost.as_str()),
            Bytes::copy_from_slice(name.as_bytes()),
        );
        api.samples.table(&object, &EXCHANGE, &values, range)
    };
    query.rows.iter().map(row).collect()
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let wanted = context.vhost_filter();
    let mut rows: Vec<Exchange> = context.read_topology(|topology| {
        let exchanges = topology.vhost_table().exchanges();
        let exchanges = exchanges.filter(|exchange| {
            wanted
                .as_ref()
                .is_none_or(|vhost| **vhost == *exchange.vhost)
        });
        exchanges.cloned().collect()
    });
    rows.retain(|exchange| context.can_see_objects_in(&exchange.vhost));
    let name: fn(&Exchange) -> (&str, &str) = |exchange| (&exchange.vhost, &exchange.name);
    let chosen = list::select(&context.request, rows, name)?;
    let rows = render_rows(context, &chosen.rows).await;
    let rows = rows.iter().map(|row| json!(row)).collect();
    chosen.pending.finish(&context.request, rows)
}

pub async fn declare(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let name = name_from_path(name);
    check_short("exchange name", name)?;
    let body = context.request.object()?;
    let existed = exists(context, vhost, name);
    let kind = body.text("type")?.unwrap_or_else(|| "direct".to_owned());
    let flags = [
        body.flag("durable")?,
        body.flag("auto_delete")?,
        body.flag("internal")?,
    ];
    let arguments = body.table("arguments")?;
    let direct = context.direct(vhost);
    direct
        .declare_exchange(name.to_owned(), kind, flags, arguments)
        .await?;
    put_response(existed)
}

/// Creates or deletes `amq.rabbitmq.event`.
pub async fn set_event_exchange(context: &Context) -> HandlerResult {
    context
        .node()
        .set_event_exchange(context.is_method("PUT"))
        .await?;
    Ok(ApiResponse::NoContent)
}
