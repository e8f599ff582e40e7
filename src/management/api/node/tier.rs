//! `/api/leveret/tier`: the state of tiered storage, and an operator's actions. Each node answers for the broker sets that it leads.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{node_query::TierQuery, peers};
use crate::api::web::error::ApiError;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::tier::{DiscardedObject, NodeTierStatus, RECALL_PARAMETER, TierReport};

/// A request to every node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TierRequest {
    Status,
    Check,
    Claim,
    Discard(String),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum TierResponse {
    Failed {
        error: String,
    },
    Discarded {
        /// `None` if the node does not have the object. The key is required, so that a status does not match this variant.
        #[serde(deserialize_with = "Option::deserialize")]
        messages: Option<u64>,
    },
    Status(NodeTierStatus),
}

pub async fn handle_local(api: &Api, request: &TierRequest) -> TierResponse {
    let cluster = &api.node.cluster;
    if matches!(request, TierRequest::Check) {
        cluster.tier().start_check();
    }
    let name = api.names.node.clone();
    let named = |status| TierResponse::Status(NodeTierStatus { name, ..status });
    let result = match request {
        TierRequest::Status | TierRequest::Check => Ok(named(cluster.tier().status())),
        TierRequest::Claim => cluster.tiering().claim_objects().await.map(named),
        TierRequest::Discard(key) => {
            let discarded = cluster.tier().discard(key).await;
            discarded.map(|messages| TierResponse::Discarded { messages })
        }
    };
    result.unwrap_or_else(|error| TierResponse::Failed {
        error: error.to_string(),
    })
}

async fn ask_nodes(context: &Context, request: TierRequest) -> Result<Vec<TierResponse>, ApiError> {
    let responses = peers::ask_all(context, TierQuery { request }).await;
    let checked = responses.into_iter().map(|(_, node, one)| match one {
        TierResponse::Failed { error } => Err(ApiError::bad_request(format!("{node}: {error}"))),
        response => Ok(response),
    });
    checked.collect()
}

async fn report(context: &Context, request: TierRequest) -> HandlerResult {
    let mut nodes: Vec<NodeTierStatus> = Vec::new();
    for response in ask_nodes(context, request).await? {
        if let TierResponse::Status(status) = response {
            nodes.push(status);
        }
    }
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
    let found = responses.into_iter().find_map(|one| match one {
        TierResponse::Discarded { messages } => messages,
        _ => None,
    });
    let messages = found.ok_or_else(ApiError::not_found)?;
    Ok(ApiResponse::Json(json!(DiscardedObject { messages })))
}
