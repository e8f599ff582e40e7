//! `/api/leveret/tier`: the state of tiered storage, and an operator's actions. Each node answers for the broker sets that it leads.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::node_query::NodeQuery;
use super::peers;
use crate::api::web::error::ApiError;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::tier::{NodeTierStatus, RECALL_PARAMETER, TierReport};

/// A request to every node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TierRequest {
    Status,
    Check,
    Claim,
    Discard(String),
}

pub async fn handle_local(api: &Api, request: &TierRequest) -> Value {
    let cluster = &api.node.cluster;
    if matches!(request, TierRequest::Check) {
        cluster.tier().start_check();
    }
    let named = |status| {
        json!(NodeTierStatus {
            name: api.names.node.clone(),
            ..status
        })
    };
    let result = match request {
        TierRequest::Status | TierRequest::Check => Ok(named(cluster.tier().status())),
        TierRequest::Claim => cluster.tiering().claim_objects().await.map(named),
        TierRequest::Discard(key) => cluster
            .tier()
            .discard(key)
            .await
            .map(|messages| json!({"messages": messages})),
    };
    result.unwrap_or_else(|error| json!({"error": error.to_string()}))
}

async fn ask_nodes(context: &Context, request: TierRequest) -> Result<Vec<Value>, ApiError> {
    let responses = peers::query_all(context, &NodeQuery::Tier { request })
        .await
        .into_iter();
    let checked = responses.map(|(_, node, response)| match response["error"].as_str() {
        Some(error) => Err(ApiError::bad_request(format!("{node}: {error}"))),
        None => Ok(response),
    });
    checked.collect()
}

async fn report(context: &Context, request: TierRequest) -> HandlerResult {
    let nodes: Vec<_> = ask_nodes(context, request)
        .await?
        .iter()
        .filter_map(|node| NodeTierStatus::deserialize(node).ok())
        .collect();
    let is_unknown = |id: &u32| {
        nodes.iter().any(|node| node.location.is_some())
            && nodes
                .iter()
                .flat_map(|node| &node.sets)
                .all(|set| set.set != *id)
    };
    let (recalling, unknown_sets) = context.read_topology(|topology| {
        let sets = topology.members().sets().map(|set| set.id.0);
        (
            topology
                .parameter_table()
                .global(RECALL_PARAMETER)
                .is_some(),
            sets.filter(is_unknown).collect(),
        )
    });
    Ok(ApiResponse::Json(json!(TierReport {
        recalling,
        nodes,
        unknown_sets
    })))
}

pub async fn get_report(context: &Context) -> HandlerResult {
    report(context, TierRequest::Status).await
}

pub async fn start_check(context: &Context) -> HandlerResult {
    report(context, TierRequest::Check).await
}

pub async fn claim(context: &Context) -> HandlerResult {
    report(context, TierRequest::Claim).await
}

pub async fn discard(context: &Context, key: &str) -> HandlerResult {
    let responses = ask_nodes(context, TierRequest::Discard(key.to_owned())).await?;
    responses
        .into_iter()
        .find(|response| response["messages"].is_u64())
        .map(ApiResponse::Json)
        .ok_or_else(ApiError::not_found)
}
