//! A node's effective configuration: `GET /api/leveret/configuration?node=NAME`.
//!
//! The process removes secrets before it passes the configuration to this module.

use serde_json::json;

use super::{node_query::ConfigurationQuery, peers};
use crate::api::{Context, HandlerResult};

pub async fn get_configuration(context: &Context) -> HandlerResult {
    let node = peers::requested_node(context)?;
    let rows = peers::ask_node(context, node, ConfigurationQuery {}).await?;
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}
