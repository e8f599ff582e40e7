//! The stored data of earlier releases.

use serde_json::Value;

/// Gives a move task of release 0.2.0 its status. That release stored none for a task that had completed.
pub fn add_move_status(task: &mut Value) {
    if task.get("Status").is_none() {
        task["Status"] = "COMPLETED".into();
    }
}
