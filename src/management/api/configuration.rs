//! What a node's configuration comes to: `GET /api/leveret/configuration?node=NAME`. Not here: who hides secrets; what the process
//! tells of itself has none.

use serde_json::{Value, json};

use super::{Api, Context, Handled, peers};

/// This node's.
pub fn own(api: &Api) -> Value {
    api.host.about(|about| about.configuration.clone())
}

pub async fn answer(context: &Context) -> Handled {
    let node = peers::wanted_node(context)?;
    let question = json!({"what": "configuration"});
    let Value::Array(rows) = peers::one(context, node, &question).await? else {
        return context.all(Vec::new());
    };
    context.all(rows)
}
