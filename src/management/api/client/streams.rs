//! The objects of AMQP 1.0 and of the stream protocol: sessions, stream connections, publishers, consumers, tracking and super streams.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{channels, connections};
use crate::api::message::history::SampleRanges;
use crate::api::node::node_query::ProtocolDetailsQuery;
use crate::api::node::peers::{self, ClientFilter, ClientKind};
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::json::{self as values, elements};
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::protocols::{
    StreamConnection, StreamConsumerRow, StreamMember, StreamPublisherRow, StreamTracking,
};
use leveret_api_types::rows::{ConnectionRow, QueueName};
use leveret_client::ChannelRequest;
use leveret_core::{StreamQuery, TrackingAction, TrackingResult};
use leveret_stream::{SUPER_STREAM_PARTITIONS_MAX, SuperStream};
use leveret_topology::{Destination, QueueKind, QueueRecord};

const STREAM_PROTOCOL: &str = "stream";

/// A connection, with the objects that its protocol defines, such as sessions or consumers.
#[derive(Default, Serialize, Deserialize)]
pub struct DetailedConnection {
    connection: ConnectionRow,
    details: Value,
}

/// Returns this node's connections of one protocol.
pub async fn local_details(
    api: &Api,
    filter: &ClientFilter,
    protocol: &str,
) -> Vec<DetailedConnection> {
    let mut clients = connections::clients(api, filter);
    clients.retain(|client| {
        client.protocol.ends_with(protocol)
            && filter
                .name
                .as_ref()
                .is_none_or(|name| *name == client.name())
    });
    let (mut rows, mut ends) = (Vec::new(), HashMap::new());
    for (client, described) in channels::describe_connections(clients).await {
        let mut details = values::from_table(&described.protocol);
        for consumer in details
            .get_mut("consumers")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let key = (client.vhost.to_string(), stream_name(consumer));
            if !ends.contains_key(&key) {
                ends.insert(key.clone(), end_of_stream(api, &key.0, &key.1).await);
            }
            // A consumer without credit does not see the stream grow.
            let position = consumer
                .as_object_mut()
                .and_then(|fields| fields.remove("position")?.as_u64());
            if let Some((end, position)) = ends[&key].zip(position) {
                consumer["offset_lag"] = end.saturating_sub(position).into();
            }
        }
        let connection = connections::row(api, &client, SampleRanges::default());
        rows.push(DetailedConnection {
            connection,
            details,
        });
    }
    rows
}

fn stream_name(member: &Value) -> String {
    member["stream"].as_str().unwrap_or_default().to_owned()
}

/// Returns the highest lag among this node's stream protocol consumers, by vhost and stream.
pub async fn highest_lags(api: &Api) -> BTreeMap<(String, String), u64> {
    let mut lags = BTreeMap::new();
    for row in local_details(api, &ClientFilter::default(), STREAM_PROTOCOL).await {
        let consumers = elements(&row.details["consumers"]);
        for consumer in consumers.filter(|consumer| consumer["active"] == true) {
            let key = (row.connection.vhost.clone(), stream_name(consumer));
            let highest = lags.entry(key).or_insert(0);
            *highest = consumer["offset_lag"].as_u64().unwrap_or(0).max(*highest);
        }
    }
    lags
}

async fn end_of_stream(api: &Api, vhost: &str, name: &str) -> Option<u64> {
    let (set, id) = api.read_topology(|topology| {
        topology
            .queue(vhost, name)
            .map(|stream| (stream.set(), stream.id))
    })?;
    Some(api.node.view_stream(set, &StreamQuery::new(id)).await?.end)
}

/// Returns [`local_details`] from all nodes, as far as the user may see them.
async fn details(context: &Context, protocol: &str, name: Option<&str>) -> Vec<DetailedConnection> {
    let filter = ClientFilter {
        name: name.map(str::to_owned),
        ..peers::visibility_filter(context, context.vhost_filter())
    };
    let protocol = protocol.to_owned();
    peers::ask_rows(context, ProtocolDetailsQuery { protocol, filter }).await
}

/// `GET connections/NAME/sessions`
pub async fn sessions_of(context: &Context, name: &str) -> HandlerResult {
    peers::find_client(context, ClientKind::Connections, name).await?;
    let mut found = details(context, "AMQP 1-0", Some(name)).await;
    let found = found.pop().unwrap_or_default();
    context.list_response(elements(&found.details["sessions"]).cloned().collect())
}

/// `GET stream/connections[/VHOST]`
pub async fn connections(context: &Context) -> HandlerResult {
    let all = details(context, STREAM_PROTOCOL, None).await;
    context.list_response(all.iter().map(|found| json!(found.connection)).collect())
}

async fn find_connection(context: &Context, name: &str) -> Result<DetailedConnection, ApiError> {
    details(context, STREAM_PROTOCOL, Some(name))
        .await
        .pop()
        .ok_or_else(ApiError::not_found)
}

/// `GET stream/connections/VHOST/NAME`
pub async fn connection(context: &Context, _vhost: &str, name: &str) -> HandlerResult {
    context.object_response(json!(find_connection(context, name).await?.connection))
}

/// Returns a connection's `publishers` or `consumers`, each with its queue and its connection.
fn members(found: &DetailedConnection, kind: &str) -> Vec<Value> {
    let connection = StreamConnection {
        name: found.connection.name.clone(),
        user: found.connection.user.clone(),
        node: found.connection.node.clone(),
        peer_host: found.connection.peer_host.clone(),
        peer_port: found.connection.peer_port,
    };
    let row = |fields: &Value| {
        let member = StreamMember {
            stream: stream_name(fields),
            queue: QueueName {
                name: stream_name(fields),
                vhost: found.connection.vhost.clone(),
            },
            node: connection.node.clone(),
            connection_details: connection.clone(),
        };
        if kind == "publishers" {
            let row = StreamPublisherRow::deserialize(fields).ok()?;
            return Some(json!(StreamPublisherRow { member, ..row }));
        }
        let row = StreamConsumerRow::deserialize(fields).ok()?;
        Some(json!(StreamConsumerRow { member, ..row }))
    };
    elements(&found.details[kind]).filter_map(row).collect()
}

/// `GET stream/connections/VHOST/NAME/publishers` and `…/consumers`
pub async fn members_of_connection(
    context: &Context,
    _vhost: &str,
    name: &str,
    kind: &str,
) -> HandlerResult {
    match kind {
        "publishers" | "consumers" => {
            context.list_response(members(&find_connection(context, name).await?, kind))
        }
        _ => Err(ApiError::not_found()),
    }
}

async fn list_members(context: &Context, kind: &str, stream: Option<&str>) -> HandlerResult {
    let all = details(context, STREAM_PROTOCOL, None).await;
    let rows = all.iter().flat_map(|found| members(found, kind));
    context.list_response(
        rows.filter(|row| stream.is_none_or(|stream| row["stream"] == stream))
            .collect(),
    )
}

/// `GET stream/publishers[/VHOST]`
pub async fn publishers(context: &Context) -> HandlerResult {
    list_members(context, "publishers", None).await
}

/// `GET stream/publishers/VHOST/STREAM`
pub async fn publishers_of(context: &Context, _vhost: &str, stream: &str) -> HandlerResult {
    list_members(context, "publishers", Some(stream)).await
}

/// `GET stream/consumers[/VHOST]`
pub async fn consumers(context: &Context) -> HandlerResult {
    list_members(context, "consumers", None).await
}

fn find_stream(context: &Context, vhost: &str, name: &str) -> Result<QueueRecord, ApiError> {
    let record = context.find_queue(vhost, name)?;
    require_found(record.kind == QueueKind::Stream)?;
    Ok(record)
}

/// `GET stream/VHOST/STREAM/tracking`
pub async fn tracking(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let stream = find_stream(context, vhost, name)?;
    let view = context
        .node()
        .view_stream(
            stream.set(),
            &StreamQuery {
                lists_tracking: true,
                ..StreamQuery::new(stream.id)
            },
        )
        .await;
    let view =
        view.ok_or_else(|| ApiError::unavailable("no replica of the stream is reachable"))?;
    Ok(ApiResponse::Json(json!(StreamTracking {
        offsets: view.offsets.into_iter().collect(),
        writers: view.publishers.into_iter().collect(),
    })))
}

/// `DELETE stream/VHOST/STREAM/tracking/REFERENCE`
pub async fn reset_offset(
    context: &Context,
    vhost: &str,
    name: &str,
    reference: &str,
) -> HandlerResult {
    match context
        .node()
        .track_stream(
            &find_stream(context, vhost, name)?,
            reference,
            TrackingAction::DeleteOffset,
        )
        .await?
    {
        TrackingResult::Done => Ok(ApiResponse::NoContent),
        _ => Err(ApiError::missing(
            "no offset is stored under this reference",
        )),
    }
}

/// Runs the requests that create or delete a super stream, with the user's permissions.
async fn run(context: &Context, vhost: &str, requests: Vec<ChannelRequest>) -> HandlerResult {
    let direct = context.direct(vhost);
    for request in requests {
        match request {
            ChannelRequest::DeclareExchange(one) => {
                direct
                    .declare_exchange(one.exchange, one.kind, [true, false, false], one.arguments)
                    .await?
            }
            ChannelRequest::DeclareQueue(one) => {
                direct
                    .declare_queue(one.queue, true, false, one.arguments)
                    .await?
            }
            ChannelRequest::BindQueue(one) => {
                direct
                    .bind(
                        one.source,
                        Destination::Queue(one.destination),
                        one.routing_key,
                        one.arguments,
                        true,
                    )
                    .await?
            }
            ChannelRequest::DeleteExchange { exchange, .. } => {
                direct.delete_exchange(exchange, false).await?
            }
            ChannelRequest::DeleteQueue { queue, .. } => {
                direct.delete_queue(&queue, false, false).await?
            }
            _ => {}
        }
    }
    Ok(ApiResponse::NoContent)
}

/// `PUT stream/super-streams/VHOST/NAME`, with `partitions` or `binding-keys`, and the `arguments` of each partition.
pub async fn put_super_stream(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let body = context.request.object()?;
    let keys: Vec<String> = match (body.integer("partitions")?, body.text("binding-keys")?) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request(
                "Specify partitions or binding-keys, not both",
            ));
        }
        (None, Some(keys)) => keys.split(',').map(|key| key.trim().to_owned()).collect(),
        (count, None) => (0..count.unwrap_or(3))
            .take(SUPER_STREAM_PARTITIONS_MAX + 1)
            .map(|index| index.to_string())
            .collect(),
    };
    let wanted = SuperStream {
        name: name.to_owned(),
        partitions: keys
            .into_iter()
            .map(|key| (format!("{name}-{key}"), key))
            .collect(),
    };
    if !wanted.is_valid() {
        return Err(ApiError::bad_request(
            "a super stream needs a valid name, and 1 to 1,000 partitions with distinct keys",
        ));
    }
    if context.read_topology(|topology| wanted.exists_partly(topology, vhost)) {
        return Err(ApiError::bad_request(format!(
            "the super stream '{name}', or one of its partitions, already exists"
        )));
    }
    let mut arguments = body.table("arguments")?;
    arguments.insert(
        "x-queue-type".into(),
        leveret_amqp::value::long_string("stream"),
    );
    let created = run(context, vhost, wanted.creation(&arguments)).await;
    if created.is_err() {
        // The first error is the one to report.
        drop(run(context, vhost, wanted.deletion()).await);
    }
    created
}

/// `DELETE stream/super-streams/VHOST/NAME`
pub async fn delete_super_stream(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let found = context
        .read_topology(|topology| SuperStream::find(topology, vhost, name))
        .ok_or_else(ApiError::not_found)?;
    for (partition, _) in &found.partitions {
        find_stream(context, vhost, partition).map_err(|_| {
            ApiError::bad_request(format!(
                "'{partition}' is bound to '{name}', and is not a stream"
            ))
        })?;
    }
    run(context, vhost, found.deletion()).await
}
