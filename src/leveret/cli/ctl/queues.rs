//! Commands that act on queues and connections, including those of `rabbitmq-queues` and `rabbitmq-streams`.

use leveret_api_types::messages::MessagePage;
use leveret_api_types::node::QueueHealth;
use leveret_api_types::rows::{ConnectionRow, QueueRow};
use serde_json::json;

use super::accounts::check_vhost;
use super::call::{Invocation, api_failure, decode_body, no_vhost};
use super::client::api_path;
use super::listing::{self, running_nodes};
use super::output::{CommandFailure, CommandOutput, check_failed, check_passed, exit};
use super::spec::{CTL, CommandSpec, DIAG, QUEUES, STREAMS, spec};
use crate::cli::message::no_queue;

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "purge_queue",
        "Removes all ready messages from a queue, and with --delayed also its delayed messages",
        purge_queue,
    )
    .args("queue")
    .options("delayed"),
    spec(CTL, "pause_queue", "Stops a queue's deliveries", |call| {
        change_deliveries(call, "pause", "Pausing")
    })
    .args("queue"),
    spec(
        CTL,
        "resume_queue",
        "Restarts the deliveries of a paused queue",
        |call| change_deliveries(call, "resume", "Resuming"),
    )
    .args("queue"),
    spec(CTL, "delete_queue", "Deletes a queue", delete_queue)
        .args("queue")
        .options("if-empty if-unused force"),
    spec(
        CTL,
        "close_connection",
        "Closes a connection, named by its pid or name",
        close_connection,
    )
    .args("connection_pid reason"),
    spec(
        CTL,
        "close_all_connections",
        "Closes all connections of a vhost, or with --global of the node",
        close_all_connections,
    )
    .args("reason")
    .options("global per-connection-delay= limit="),
    spec(
        CTL,
        "close_all_user_connections",
        "Closes all connections of a user",
        close_all_user_connections,
    )
    .args("username reason"),
    spec(
        QUEUES | DIAG,
        "quorum_status",
        "Shows the replicas of a queue",
        quorum_status,
    )
    .args("queue"),
    spec(
        DIAG | QUEUES,
        "check_for_quorum_queues_without_an_elected_leader",
        "Checks that the matching queues of a vhost have a leader",
        check_leaders,
    )
    .args("pattern?")
    .options("across-all-vhosts"),
    spec(
        QUEUES,
        "rebalance",
        "Has no effect: leaders are balanced automatically",
        rebalance,
    )
    .args("type")
    .options("vhost-pattern= queue-pattern="),
    placement(QUEUES, "grow")
        .args("member selector")
        .options("vhost-pattern= queue-pattern= errors-only membership="),
    placement(QUEUES, "transfer_leadership").args("queue member"),
    spec(
        QUEUES,
        "shrink",
        "Not supported: see `leveret cluster forget`",
        unsupported_placement,
    )
    .args("member")
    .options("errors-only"),
    placement(QUEUES, "add_member")
        .args("queue member")
        .options("membership="),
    placement(QUEUES, "delete_member").args("queue member"),
    spec(
        QUEUES,
        "peek",
        "Shows a message of a queue without consuming it",
        peek,
    )
    .args("queue position"),
    spec(
        STREAMS | DIAG | QUEUES,
        "stream_status",
        "Shows the replicas of a stream",
        quorum_status,
    )
    .args("stream")
    .options("tracking"),
    placement(STREAMS, "add_replica").args("stream member"),
    placement(STREAMS, "delete_replica").args("stream member"),
];

fn purge_queue(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, queue) = (call.vhost(), call.arg("queue"));
    call.banner(format!("Purging queue '{queue}' in vhost '{vhost}' ..."));
    let delayed = call.is_set("delayed");
    let path = api_path(&["queues", vhost, queue, "contents"]);
    let purged = call.send_if_found("DELETE", &format!("{path}?delayed={delayed}"))?;
    purged.ok_or_else(|| CommandFailure::unavailable("not_found"))?;
    let has_delayed_messages = || {
        let path = api_path(&["leveret", "queues", vhost, queue, "messages"]);
        let page = call.get_as::<MessagePage>(&format!("{path}?state=delayed&count=1&truncate=0"));
        page.is_ok_and(|page| !page.items.is_empty())
    };
    if has_delayed_messages() {
        call.warn(match delayed {
            true => "the queue has new delayed messages",
            false => "the queue still has delayed messages; add --delayed to delete them too",
        });
    }
    Ok(CommandOutput::Nothing)
}

fn change_deliveries(
    call: &Invocation,
    action: &str,
    banner: &str,
) -> Result<CommandOutput, CommandFailure> {
    let (vhost, queue) = (call.vhost(), call.arg("queue"));
    call.banner(format!("{banner} queue '{queue}' in vhost '{vhost}' ..."));
    let changed = call.send_if_found("PUT", &api_path(&["queues", vhost, queue, action]))?;
    changed.ok_or_else(|| CommandFailure::unavailable(no_queue(vhost, queue)))?;
    Ok(CommandOutput::Nothing)
}

fn delete_queue(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, queue) = (call.vhost(), call.arg("queue"));
    let (empty, unused) = (call.is_set("if-empty"), call.is_set("if-unused"));
    let condition = match (empty, unused) {
        (true, true) => "if queue is empty and unused ",
        (true, false) => "if queue is empty ",
        (false, true) => "if queue is unused ",
        (false, false) => "",
    };
    call.banner(format!(
        "Deleting queue '{queue}' on vhost '{vhost}' {condition}..."
    ));
    let path = api_path(&["queues", vhost, queue]);
    let known = call.find(&path)?;
    let known = known.ok_or_else(|| CommandFailure::error(exit::USAGE, "Queue not found"))?;
    let query = format!("{path}?if-empty={empty}&if-unused={unused}");
    call.send("DELETE", &query, None)?;
    let counts = decode_body::<QueueRow>(&known)?.counts.unwrap_or_default();
    let messages = counts.messages;
    let delayed = Some(counts.messages_delayed).filter(|count| *count > 0);
    let delayed = delayed.map_or_else(String::new, |count| format!(" and {count} delayed ones"));
    let text = format!("Queue was successfully deleted with {messages} ready messages{delayed}");
    let value = json!({"message": text});
    Ok(CommandOutput::Notice(text, value))
}

/// Closes connections by name, and returns how many were closed.
fn close(call: &Invocation, names: &[String], reason: &str) -> Result<usize, CommandFailure> {
    let delay_ms = call.number("per-connection-delay")?.unwrap_or(0);
    let mut closed = 0;
    for name in names {
        if closed > 0 {
            std::thread::sleep(std::time::Duration::from_millis(delay_ms.into()));
        }
        let path = api_path(&["connections", name]);
        let response = call
            .client
            .request_with_reason("DELETE", &path, b"", Some(reason));
        // A connection that has closed in the meantime is neither counted nor an error.
        closed += usize::from(response.is_ok_and(|reply| reply.is_success()));
    }
    Ok(closed)
}

/// Returns the names of the connections that match `predicate`.
fn names(
    call: &Invocation,
    predicate: impl Fn(&ConnectionRow) -> bool,
) -> Result<Vec<String>, CommandFailure> {
    let rows: Vec<ConnectionRow> = call.get_as("/api/connections")?;
    let matching = rows.into_iter().filter(predicate);
    Ok(matching.map(|row| row.name).collect())
}

fn close_connection(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (pid, reason) = (call.arg("connection_pid"), call.arg("reason"));
    call.banner(format!("Closing connection {pid}, reason: {reason}..."));
    let chosen = names(call, |row| {
        listing::pid(&row.node, &row.name, 0) == pid || row.name == pid
    })?;
    match close(call, &chosen, reason)? {
        0 => Err(CommandFailure::unavailable(format!("no connection {pid}"))),
        _ => Ok(CommandOutput::Nothing),
    }
}

fn close_all_connections(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, reason) = (call.vhost(), call.arg("reason"));
    let global = call.is_set("global");
    match global {
        true => call.banner(format!(
            "Closing all connections to node {} (across all vhosts), reason: {reason}...",
            call.node()
        )),
        false => call.banner(format!(
            "Closing all connections in vhost {vhost}, reason: {reason}..."
        )),
    }
    let mut chosen = names(call, |row| global || row.vhost == vhost)?;
    if let Some(limit) = call.number("limit")?.filter(|limit| *limit > 0) {
        chosen.truncate(limit as usize);
    }
    let closed = close(call, &chosen, reason)?;
    Ok(CommandOutput::Text(format!("Closed {closed} connections")))
}

fn close_all_user_connections(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (user, reason) = (call.arg("username"), call.arg("reason"));
    call.banner(format!(
        "Closing all connections of user {user}, reason: {reason}..."
    ));
    let chosen = names(call, |row| row.user == user)?;
    close(call, &chosen, reason)?;
    Ok(CommandOutput::Nothing)
}

fn quorum_status(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let vhost = call.vhost();
    let (kind, queue) = match call.name {
        "stream_status" => ("stream", call.arg("stream")),
        _ => ("quorum queue", call.arg("queue")),
    };
    call.banner(format!(
        "Status of {kind} {queue} on node {} ...",
        call.node()
    ));
    check_vhost(call, vhost)?;
    let row = call.find(&api_path(&["queues", vhost, queue]))?;
    let row = row.ok_or_else(|| CommandFailure::unavailable("not_found"))?;
    let row: QueueRow = decode_body(&row)?;
    if row.r#type == "classic" {
        return Err(CommandFailure::unavailable(
            "Cannot get quorum status of a classic queue",
        ));
    }
    let replicas = row.replicas.unwrap_or_default();
    let running = running_nodes(call)?;
    let rows = replicas.members.iter().map(|member| {
        let state = match running.contains(member) {
            false => "noproc",
            true if Some(member) == replicas.leader.as_ref() => "leader",
            true => "follower",
        };
        json!({
            "Node Name": member,
            "Raft State": state,
            "Membership": "voter",
        })
    });
    let columns = ["Node Name", "Raft State", "Membership"];
    Ok(CommandOutput::rows(&columns, rows))
}

fn check_leaders(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, vhost) = (call.node(), call.vhost());
    let pattern = call.optional_arg("pattern").unwrap_or(".*");
    let path = ["health", "checks", "quorum-queues-without-elected-leaders"];
    let (scope, place) = match call.is_set("across-all-vhosts") {
        true => (vec!["all-vhosts"], "all vhosts".to_owned()),
        false => (vec!["vhost", vhost], format!("vhost {vhost}")),
    };
    call.begin_on_node(format!(
        "Checking leader replicas of quorum queues matching '{pattern}' in {place} ..."
    ))?;
    let path = api_path(&[&path[..], &scope, &["pattern", pattern]].concat());
    let reply = call.request("GET", &path, None)?;
    match reply.status {
        404 => return Err(no_vhost(vhost)),
        503 => {}
        _ if reply.is_success() => {
            let text = format!(
                "Node {node} reported all quorum queue as having responsive leader replicas"
            );
            return check_passed(text);
        }
        _ => return Err(api_failure(&reply)),
    }
    let QueueHealth { queues, .. } = decode_body(&reply.value)?;
    let lines = queues.iter().flatten().map(|queue| {
        let name = &queue.readable_name;
        format!("{name} does not have an elected leader replica or the replica was unresponsive")
    });
    let text = lines.collect::<Vec<_>>().join("\n");
    let message = format!(
        "Node {node} reported quorum queues with a missing (not elected) or unresponsive leader replica"
    );
    let value = json!({"result": "error", "queues": queues, "message": message});
    check_failed(text, value)
}

fn rebalance(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let kind = call.arg("type");
    if !matches!(kind, "all" | "classic" | "quorum" | "stream") {
        return Err(CommandFailure::usage(format!(
            "type {kind} is not supported. Try one of all, classic, quorum, stream."
        )));
    }
    call.banner(format!("Re-balancing leaders of {kind} queues..."));
    call.send("POST", "/api/rebalance/queues", Some(&json!({})))?;
    let columns = ["Node name", "Number of quorum queue leaders"];
    Ok(CommandOutput::rows(&columns, []))
}

/// Builds the row of a command that would place the replicas of one queue.
const fn placement(tools: u8, name: &'static str) -> CommandSpec {
    let about = "Not supported: replicas are placed by broker set";
    spec(tools, name, about, unsupported_placement)
}

fn unsupported_placement(_: &Invocation) -> Result<CommandOutput, CommandFailure> {
    Err(CommandFailure::error(
        exit::SOFTWARE,
        "queues share the replicas of their broker set here: see `leveret cluster status`, `move`, `spread`, `drain` and `forget`",
    ))
}

fn peek(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (vhost, queue) = (call.vhost(), call.arg("queue"));
    let position: usize = call
        .arg("position")
        .parse()
        .ok()
        .filter(|position| (1..=1000).contains(position))
        .ok_or_else(|| CommandFailure::usage("position must be a number from 1 to 1000"))?;
    call.banner(format!(
        "Peeking at queue {queue} at position {position} ..."
    ));
    let body = json!({"count": position, "ackmode": "ack_requeue_true", "encoding": "auto", "truncate": 50_000});
    let path = api_path(&["queues", vhost, queue, "get"]);
    let messages = call.send("POST", &path, Some(&body))?;
    match messages.get(position - 1) {
        Some(message) => Ok(CommandOutput::Json(message.clone())),
        None => Err(CommandFailure::error(
            exit::DATA,
            format!("no message at position {position}"),
        )),
    }
}
