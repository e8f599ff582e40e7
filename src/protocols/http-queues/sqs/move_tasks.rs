//! Message move tasks, which redrive dead letters. Each task is a shovel.
//!
//! A task is the shovel `redrive QUEUE`, the same one that `leveret redrive` creates. The task history is stored in a setting of the source
//! queue. Each queue can have one running task, and keeps its last [`TASKS_MAX`] tasks.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};

use super::error::{self, SqsError};
use super::{ActionResult, SqsCall, respond_with};
use crate::error::uuid;
use crate::legacy;
use crate::settings::{text_setting, text_value};
use leveret_amqp::value::table;
use leveret_base::text::percent_encode;
use leveret_base::{Clock, WallClock};
use leveret_core::DirectClient;
use leveret_http::ShovelResult;
use leveret_topology::{Permission, QueueRecord, Resource};

const TASKS_MAX: usize = 10;
/// The allowance for the clock of the node that ran a task's shovel.
const CLOCK_SKEW_MS_MAX: u64 = 1000;
const MOVED: &str = "ApproximateNumberOfMessagesMoved";
const TASKS: &str = "text.MoveTasks";

/// Returns a queue's tasks, newest first.
fn tasks(queue: &QueueRecord) -> Vec<Value> {
    let text = text_setting(queue, TASKS).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

fn shovel_name(queue: &QueueRecord) -> String {
    format!("redrive {}", queue.name)
}

fn not_found(message: &str) -> SqsError {
    SqsError::new(error::NOT_FOUND, message)
}

impl SqsCall {
    /// Looks up the queue whose ARN is in the field `member`.
    fn queue_by_arn(&self, member: &str, arn: &str) -> Result<Arc<QueueRecord>, SqsError> {
        self.queue_in_arn(arn).map_err(|error| match error.kind {
            error::NO_QUEUE => not_found(&format!(
                "The resource that you specified for the {member} parameter doesn't exist."
            )),
            _ => error,
        })
    }

    async fn store_tasks(&self, queue: &QueueRecord, tasks: Vec<Value>) -> Result<(), SqsError> {
        let settings = table([(TASKS, text_value(&Value::Array(tasks).to_string()))]);
        // A user who may move messages does not need the configure permission.
        let direct = DirectClient::operator(&self.queues.node, &queue.vhost);
        direct
            .update_queue_settings(&queue.name, settings, Default::default())
            .await?;
        Ok(())
    }

    /// The queue that `SourceArn` names, if the user may move its messages.
    fn source_of_move(&self, arn: &str) -> Result<Arc<QueueRecord>, SqsError> {
        let queue = self.queue_by_arn("SourceArn", arn)?;
        let topology = self.queues.node.topology();
        topology.read(|topology| {
            let access = topology.access(&self.user);
            let source = Resource::Queue(&queue.name);
            access.check_permission(&queue.vhost, source, Permission::Read)?;
            let default_exchange = Resource::Exchange("");
            access.check_permission(&queue.vhost, default_exchange, Permission::Write)
        })?;
        Ok(queue)
    }

    pub async fn start_move(&self) -> ActionResult {
        let fields = self.fields();
        let arn = fields.require("SourceArn")?;
        let queue = self.source_of_move(arn)?;
        let rate = fields.number("MaxNumberOfMessagesPerSecond", 1..=500)?;
        let target = match fields.text("DestinationArn")? {
            Some(target) => Some(self.queue_by_arn("DestinationArn", target)?),
            None => None,
        };
        if target
            .as_ref()
            .is_some_and(|target| target.id == queue.id || target.vhost != queue.vhost)
        {
            let text = "The destination must be another queue of the same account.";
            return Err(SqsError::new(error::VALUE, text));
        }
        let topology = self.queues.node.topology();
        if !topology.read(|topology| topology.queues().any(|other| sends_to(other, &queue))) {
            let text = "Source queue must be configured as a Dead Letter Queue.";
            return Err(SqsError::new(error::VALUE, text));
        }
        let name = shovel_name(&queue);
        if self.running_shovel(&queue).await.is_some() {
            let text = "There is already a task running. Only one active task is allowed for a source queue arn at a given time.";
            return Err(SqsError::new(error::UNSUPPORTED, text));
        }
        let address = format!("amqp:///{}", percent_encode(&queue.vhost));
        let mut shovel = json!({
            "src-uri": address,
            "dest-uri": address,
            "src-queue": queue.name,
            "src-delete-after": "queue-length",
            "src-predeclared": true,
            "dest-predeclared": true,
        });
        match &target {
            Some(target) => shovel["dest-queue"] = json!(target.name),
            None => shovel["dest-original-queue"] = json!(true),
        }
        let id = uuid();
        let mut task = json!({
            "id": id,
            "SourceArn": arn,
            "StartedTimestamp": WallClock.now().0,
            "ApproximateNumberOfMessagesToMove": self.queues.queue_stats(&queue).await.ready,
        });
        if let Some(target) = &target {
            task["DestinationArn"] = json!(self.arn(&target.vhost, &target.name));
        }
        if let Some(rate) = rate {
            shovel["rate"] = json!(rate);
            task["MaxNumberOfMessagesPerSecond"] = json!(rate);
        }
        let mut all = self.current_tasks(&queue).await;
        all.insert(0, task);
        all.truncate(TASKS_MAX);
        self.store_tasks(&queue, all).await?;
        let started = self
            .queues
            .services
            .start_shovel(&queue.vhost, &name, &shovel)
            .await;
        started.map_err(|failure| SqsError::new(error::INTERNAL, failure.0))?;
        respond_with(json!({"TaskHandle": handle(&id, arn)}))
    }

    /// Returns the status of a queue's redrive shovel, if it exists and has not terminated.
    async fn running_shovel(&self, queue: &QueueRecord) -> Option<Value> {
        let row = self
            .queues
            .services
            .shovel_status(&queue.vhost, &shovel_name(queue))
            .await?;
        (row["state"] != "terminated").then_some(row)
    }

    /// Returns a queue's tasks, with the status of the newest brought up to date. The first call after a task has ended stores its
    /// result, because the node that ran the shovel keeps that only in memory.
    async fn current_tasks(&self, queue: &QueueRecord) -> Vec<Value> {
        let mut all = tasks(queue);
        let Some(task) = all.first_mut().filter(|task| task.get("Status").is_none()) else {
            return all;
        };
        let (services, name) = (&self.queues.services, shovel_name(queue));
        if let Some(row) = services.shovel_status(&queue.vhost, &name).await {
            record_progress(task, &row);
            return all;
        }
        let started_at = task["StartedTimestamp"].as_u64().unwrap_or_default();
        let result = services.shovel_result(&queue.vhost, &name).await;
        let result = result.filter(|result| result.ended_at.0 + CLOCK_SKEW_MS_MAX >= started_at);
        record_result(task, result);
        // The shovel of a task that is only just starting is not defined yet. A result that cannot be stored now is stored later.
        let unchanged = self
            .find_queue(&queue.vhost, &queue.name)
            .is_ok_and(|now| tasks(&now) == tasks(queue));
        if unchanged && result.is_some_and(|result| result.ended_at.0 >= started_at) {
            drop(self.store_tasks(queue, all.clone()).await);
        }
        all
    }

    pub async fn list_moves(&self) -> ActionResult {
        let fields = self.fields();
        let queue = self.source_of_move(fields.require("SourceArn")?)?;
        let max = fields
            .number("MaxResults", 1..=TASKS_MAX as u64)?
            .unwrap_or(1);
        let results = self
            .current_tasks(&queue)
            .await
            .into_iter()
            .map(render_task);
        let max = usize::try_from(max).unwrap_or(1);
        respond_with(json!({"Results": results.take(max).collect::<Vec<_>>()}))
    }

    pub async fn cancel_move(&self) -> ActionResult {
        let unknown = || not_found("Task does not exist.");
        let (id, arn) = parse_handle(self.fields().require("TaskHandle")?).ok_or_else(unknown)?;
        let queue = self.source_of_move(&arn)?;
        let mut all = tasks(&queue);
        let at = all
            .iter()
            .position(|task| task["id"] == id)
            .ok_or_else(unknown)?;
        let running = self.running_shovel(&queue).await;
        let Some(row) = running.filter(|_| at == 0 && all[at].get("Status").is_none()) else {
            let text = "Only active tasks can be cancelled.";
            return Err(SqsError::new(error::UNSUPPORTED, text));
        };
        let moved = row["forwarded"].as_u64().unwrap_or_default();
        all[at]["Status"] = json!("CANCELLED");
        all[at][MOVED] = json!(moved);
        self.queues
            .services
            .stop_shovel(&queue.vhost, &shovel_name(&queue))
            .await;
        self.store_tasks(&queue, all).await?;
        respond_with(json!({MOVED: moved}))
    }
}

/// Whether `other` is the dead-letter queue of `queue`.
pub fn sends_to(queue: &QueueRecord, other: &QueueRecord) -> bool {
    let target = queue
        .dead_letter
        .as_ref()
        .filter(|target| target.exchange.is_empty());
    let name = target.and_then(|target| target.routing_key.as_deref());
    queue.vhost == other.vhost && name == Some(other.name.as_str())
}

fn handle(id: &str, arn: &str) -> String {
    URL_SAFE_NO_PAD.encode(json!({"taskId": id, "sourceArn": arn}).to_string())
}

fn parse_handle(text: &str) -> Option<(String, String)> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let read: Map<String, Value> = serde_json::from_slice(&bytes).ok()?;
    let text = |key: &str| Some(read.get(key)?.as_str()?.to_owned());
    Some((text("taskId")?, text("sourceArn")?))
}

/// Sets a task's status from its shovel, which is still defined.
fn record_progress(task: &mut Value, shovel: &Value) {
    task[MOVED] = json!(shovel["forwarded"].as_u64().unwrap_or_default());
    if shovel["state"] == "terminated" {
        task["Status"] = json!("FAILED");
        task["FailureReason"] = shovel["reason"].clone();
    } else {
        task["Status"] = json!("RUNNING");
    }
}

/// Sets a task's status from the result of its shovel. If the result was lost in a restart, the number of moved messages stays unknown.
fn record_result(task: &mut Value, result: Option<ShovelResult>) {
    task["Status"] = json!("COMPLETED");
    let Some(result) = result else {
        return;
    };
    task[MOVED] = json!(result.forwarded);
    if result.stopped {
        task["Status"] = json!("CANCELLED");
    } else if result.skipped > 0 {
        task["Status"] = json!("FAILED");
        task["FailureReason"] = json!("CouldNotDetermineMessageSource");
    }
}

/// Converts a stored task to its form in a response.
fn render_task(mut task: Value) -> Value {
    legacy::add_move_status(&mut task);
    let id = task.as_object_mut().and_then(|task| task.remove("id"));
    if task["Status"] == "RUNNING" {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        task["TaskHandle"] = json!(handle(
            &text(&id.unwrap_or_default()),
            &text(&task["SourceArn"])
        ));
    }
    task
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn task_handle_round_trips_and_is_shown_only_while_running() {
        let handle = handle("1", "arn:aws:sqs:us-east-1:000000000000:dead");
        let read = parse_handle(&handle).unwrap();
        assert_eq!(
            read,
            (
                "1".to_owned(),
                "arn:aws:sqs:us-east-1:000000000000:dead".to_owned()
            )
        );
        assert_eq!(parse_handle("garbage"), None);
        let task = json!({"id": "1", "SourceArn": read.1, "ApproximateNumberOfMessagesToMove": 5});
        let row = json!({"state": "running", "forwarded": 2});
        let (mut running, mut completed) = (task.clone(), task);
        record_progress(&mut running, &row);
        let running = render_task(running);
        assert_eq!(running["Status"], "RUNNING");
        assert_eq!(running["TaskHandle"], handle);
        assert_eq!(running["ApproximateNumberOfMessagesMoved"], 2);
        record_result(&mut completed, None);
        let completed = render_task(completed);
        assert_eq!(completed["Status"], "COMPLETED");
        assert_eq!(completed.get("TaskHandle"), None);
    }
}
