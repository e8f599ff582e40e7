//! What the rest of this floor asks of the API: figures of a queue, and shovels.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::auth::Who;
use super::figures::{self, Where};
use super::history::Ranges;
use super::request::ApiRequest;
use super::{Api, Context, look, peers, policies};
use leveret_base::{Millis, QueueId};
use leveret_queue::set::QueueStats;
use leveret_shovel::COMPONENT;
use leveret_topology::{QueueRecord, SettingsCommand, TopologyCommand};

/// For what is asked without a request.
pub(super) fn context(api: &Arc<Api>, who: Who) -> Context {
    Context {
        api: Arc::clone(api),
        request: ApiRequest {
            method: axum::http::Method::GET,
            path: Vec::new(),
            query: Default::default(),
            headers: Default::default(),
            body: Vec::new(),
        },
        vhost: None,
        who,
        peer: std::net::Ipv4Addr::LOCALHOST.into(),
        ranges: Ranges::default(),
        silent: Default::default(),
    }
}

/// What queues are like now, wherever they live, in their order. A part that does not answer counts as empty.
pub async fn figures_of(api: &Arc<Api>, queues: &[QueueRecord]) -> Vec<QueueStats> {
    let places: Vec<Where> = queues.iter().map(Where::of).collect();
    let figures = figures::of(&context(api, Who::operator()), &places).await;
    figures.into_iter().map(|figures| figures.stats).collect()
}

/// Since when a queue has the oldest of its ready messages; `None` if it has none, or nobody answers.
pub async fn oldest_of(api: &Arc<Api>, queue: &QueueRecord) -> Option<Millis> {
    look::oldest(&context(api, Who::operator()), queue).await
}

/// Tells the other nodes what was received here and may be asked for again there. Nobody waits for that.
pub fn tell_attempt(api: &Arc<Api>, queue: QueueId, attempt: &str, given: Vec<u8>) {
    if api.node.cluster.others().is_empty() {
        return;
    }
    let question = json!({"what": "attempt", "queue": queue.0, "name": attempt, "given": STANDARD.encode(given)});
    let node = Arc::clone(&api.node);
    api.node.supervisor.spawn("attempt", async move {
        let asked = node.cluster.ask_figures(question.to_string().into(), None);
        tokio::select! {
            _ = asked => {}
            () = node.supervisor.stopping() => {}
        }
    });
}

/// Another node's [`tell_attempt`] comes here.
pub(super) fn learn_attempt(api: &Api, question: &Value) -> Value {
    let text = |key: &str| question[key].as_str();
    let given = text("given").and_then(|given| STANDARD.decode(given).ok());
    if let (Some(queue), Some(name), Some(given)) =
        (question["queue"].as_u64(), text("name"), given)
    {
        api.node.attempts.learn(QueueId(queue), name, &given);
    }
    Value::Null
}

/// Defines a shovel, which starts; one that has ended under this name begins anew.
///
/// # Errors
/// Why it cannot be.
pub async fn start_shovel(
    api: &Arc<Api>,
    vhost: &str,
    name: &str,
    value: &Value,
) -> Result<(), String> {
    let context = context(api, Who::operator());
    let topology = &context.node().cluster.topology;
    let defined = || topology.read(|topology| topology.parameter(COMPONENT, vhost, name).cloned());
    let before = defined();
    let commands = policies::parameter_commands(COMPONENT, vhost, name, value);
    let commands = commands.map_err(|error| error.reason.to_string())?;
    for command in commands {
        let done = context.change(TopologyCommand::Settings(command)).await;
        done.map_err(|error| error.reason.to_string())?;
    }
    if before.is_some() && before == defined() {
        // What is new or has changed starts by itself, and may have taken messages already.
        let question = json!({"what": "restart shovel", "vhost": vhost, "name": name});
        peers::all(&context, &question).await;
    }
    Ok(())
}

/// How a shovel is; `None` if there is none.
pub async fn shovel(api: &Arc<Api>, vhost: &str, name: &str) -> Option<Value> {
    let context = context(api, Who::operator());
    let topology = &context.node().cluster.topology;
    topology.read(|topology| topology.parameter(COMPONENT, vhost, name).map(drop))?;
    let told = peers::all(&context, &json!({"what": "shovels"})).await;
    let mut rows = told
        .into_iter()
        .flat_map(|(.., rows)| match rows {
            Value::Array(rows) => rows,
            _ => Vec::new(),
        })
        .filter(|row| row["vhost"] == vhost && row["name"] == name);
    // Between its definition and its start it is in no list.
    Some(rows.next().unwrap_or_else(|| json!({"state": "starting"})))
}

/// Ends a shovel for good.
pub async fn stop_shovel(api: &Arc<Api>, vhost: &str, name: &str) {
    let delete = SettingsCommand::DeleteParameter {
        component: COMPONENT.to_owned(),
        vhost: vhost.to_owned(),
        name: name.to_owned(),
    };
    let deleted = context(api, Who::operator())
        .change(TopologyCommand::Settings(delete))
        .await;
    if deleted.is_err() {
        tracing::warn!(
            vhost,
            name,
            "could not delete a shovel; it is still defined"
        );
    }
}
