//! A node's effective configuration: `GET /api/leveret/configuration?node=NAME`.
//!
//! The process removes secrets before it passes the configuration to this module.

use serde_json::Value;

use super::node_query::NodeQuery;
use super::peers;
use crate::api::{Api, Context, HandlerResult};

/// Returns this node's configuration.
pub fn local_configuration(api: &Api) -> Value {
    api.host.info(|about| about.configuration.clone())
}

pub async fn get_configuration(context: &Context) -> HandlerResult {
    let node = peers::requested_node(context)?;
    let request = NodeQuery::Configuration;
    let Value::Array(rows) = peers::query_node(context, node, &request).await? else {
        return context.list_response(Vec::new());
    };
    context.list_response(rows)
}
