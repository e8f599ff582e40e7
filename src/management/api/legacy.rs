//! The former names that a node of release 0.5.0 uses in its requests to other nodes, and reads in their responses.

use serde_json::Value;

use crate::api::node::node_query::NodeQuery;

pub fn replace_former_names(request: &mut NodeQuery) {
    if let NodeQuery::Messages(query) = request
        && let Some(state) = query
            .asked
            .get_mut("state")
            .filter(|state| *state == "kept")
    {
        "retained".clone_into(state);
    }
}

pub fn add_former_names(request: &NodeQuery, response: &mut Value) {
    let (rows, names): (_, &[_]) = match request {
        NodeQuery::Doctor(_) => (
            &mut response["findings"],
            &[
                ("subject", "about"),
                ("problem", "what"),
                ("action", "next"),
            ],
        ),
        NodeQuery::Shovels(_) => (response, &[("examined", "looked_at")]),
        NodeQuery::EndedShovels(_) => (response, &[("skipped", "stayed")]),
        _ => return,
    };
    for row in rows.as_array_mut().into_iter().flatten() {
        for (name, former) in names {
            if let Some(value) = row.get(name).cloned() {
                row[former] = value;
            }
        }
    }
}
