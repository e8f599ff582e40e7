//! Dead letters go back: message move tasks, which are shovels of the cluster.
//!
//! Shape: a task is the shovel `redrive QUEUE`, as `leveret redrive` makes it; what is answered about those that are over stands in
//! a setting of the queue they moved from. Limits: one at a time for each queue; the last [`KEPT_MAX`] are known.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};

use super::fault::{self, Fault};
use super::{Answer, Call, said};
use crate::error::uuid;
use crate::given::{kept, put, word};
use leveret_amqp::FieldTable;
use leveret_base::text::escaped;
use leveret_base::{Clock, WallClock};
use leveret_core::Direct;
use leveret_management::api;
use leveret_topology::{Permission, QueueRecord, Resource};

const KEPT_MAX: usize = 10;
const TASKS: &str = "text.MoveTasks";

/// Tasks of a queue, the last first.
fn tasks(queue: &QueueRecord) -> Vec<Value> {
    let text = word(queue, TASKS).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

fn shovel_of(queue: &QueueRecord) -> String {
    format!("redrive {}", queue.name)
}

fn not_found(what: &str) -> Fault {
    Fault::new(fault::NOT_FOUND, what)
}

impl Call {
    /// A queue by a member that is its ARN.
    fn place(&self, member: &str, arn: &str) -> Result<Arc<QueueRecord>, Fault> {
        self.queue_of(arn).map_err(|fault| match fault.kind {
            fault::NO_QUEUE => not_found(&format!(
                "The resource that you specified for the {member} parameter doesn't exist."
            )),
            _ => fault,
        })
    }

    async fn keep(&self, queue: &QueueRecord, tasks: Vec<Value>) -> Result<(), Fault> {
        let mut settings = FieldTable::default();
        put(&mut settings, TASKS, kept(&Value::Array(tasks).to_string()));
        // Whoever may move messages need not be one who configures queues.
        let direct = Direct::operator(&self.queues.node, &queue.vhost);
        direct
            .give_queue(&queue.name, settings, Default::default())
            .await?;
        Ok(())
    }

    /// The queue that `SourceArn` names, if the user may move its messages.
    fn source_of_move(&self, arn: &str) -> Result<Arc<QueueRecord>, Fault> {
        let queue = self.place("SourceArn", arn)?;
        let topology = &self.queues.node.cluster.topology;
        topology.read(|topology| {
            let queue_itself = Resource::Queue(&queue.name);
            topology.check_permission(&self.user, &queue.vhost, queue_itself, Permission::Read)?;
            let anywhere = Resource::Exchange("");
            topology.check_permission(&self.user, &queue.vhost, anywhere, Permission::Write)
        })?;
        Ok(queue)
    }

    pub async fn start_move(&self) -> Answer {
        let fields = self.fields();
        let arn = fields.need("SourceArn")?;
        let queue = self.source_of_move(arn)?;
        let rate = fields.number("MaxNumberOfMessagesPerSecond", 1..=500)?;
        let target = match fields.text("DestinationArn")? {
            Some(target) => Some(self.place("DestinationArn", target)?),
            None => None,
        };
        if target
            .as_ref()
            .is_some_and(|target| target.id == queue.id || target.vhost != queue.vhost)
        {
            let text = "The destination must be another queue of the same account.";
            return Err(Fault::new(fault::VALUE, text));
        }
        let topology = &self.queues.node.cluster.topology;
        if !topology.read(|topology| topology.queues().any(|other| sends_to(other, &queue))) {
            let text = "Source queue must be configured as a Dead Letter Queue.";
            return Err(Fault::new(fault::VALUE, text));
        }
        let name = shovel_of(&queue);
        if self.running(&queue).await.is_some() {
            let text = "There is already a task running. Only one active task is allowed for a source queue arn at a given time.";
            return Err(Fault::new(fault::UNSUPPORTED, text));
        }
        let address = format!("amqp:///{}", escaped(&queue.vhost));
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
            None => shovel["dest-home"] = json!(true),
        }
        if let Some(rate) = rate {
            shovel["rate"] = json!(rate);
        }
        let id = uuid();
        let mut task = json!({
            "id": id,
            "SourceArn": arn,
            "StartedTimestamp": WallClock.now().0,
            "ApproximateNumberOfMessagesToMove": self.queues.figures(&queue).await.ready,
        });
        if let Some(target) = &target {
            task["DestinationArn"] = json!(self.arn(&target.vhost, &target.name));
        }
        if let Some(rate) = rate {
            task["MaxNumberOfMessagesPerSecond"] = json!(rate);
        }
        let mut all = tasks(&queue);
        all.insert(0, task);
        all.truncate(KEPT_MAX);
        self.keep(&queue, all).await?;
        let started = api::start_shovel(&self.queues.api, &queue.vhost, &name, &shovel).await;
        started.map_err(|why| Fault::new(fault::INTERNAL, why))?;
        said(json!({"TaskHandle": handle(&id, arn)}))
    }

    /// How the shovel of a queue is, if there is one that has not ended.
    async fn running(&self, queue: &QueueRecord) -> Option<Value> {
        let row = api::shovel(&self.queues.api, &queue.vhost, &shovel_of(queue)).await?;
        (row["state"] != "terminated").then_some(row)
    }

    pub async fn list_moves(&self) -> Answer {
        let fields = self.fields();
        let queue = self.source_of_move(fields.need("SourceArn")?)?;
        let max = fields
            .number("MaxResults", 1..=KEPT_MAX as u64)?
            .unwrap_or(1);
        let row = api::shovel(&self.queues.api, &queue.vhost, &shovel_of(&queue)).await;
        let results = tasks(&queue).into_iter().enumerate().map(|(at, task)| {
            // Only the last can still run.
            result(task, row.as_ref().filter(|_| at == 0))
        });
        let max = usize::try_from(max).unwrap_or(1);
        said(json!({"Results": results.take(max).collect::<Vec<_>>()}))
    }

    pub async fn cancel_move(&self) -> Answer {
        let unknown = || not_found("Task does not exist.");
        let (id, arn) = read_handle(self.fields().need("TaskHandle")?).ok_or_else(unknown)?;
        let queue = self.source_of_move(&arn)?;
        let mut all = tasks(&queue);
        let at = all
            .iter()
            .position(|task| task["id"] == id)
            .ok_or_else(unknown)?;
        let running = self.running(&queue).await;
        let Some(row) = running.filter(|_| at == 0 && all[at].get("Status").is_none()) else {
            let text = "Only active tasks can be cancelled.";
            return Err(Fault::new(fault::UNSUPPORTED, text));
        };
        let moved = row["forwarded"].as_u64().unwrap_or_default();
        all[at]["Status"] = json!("CANCELLED");
        all[at]["ApproximateNumberOfMessagesMoved"] = json!(moved);
        api::stop_shovel(&self.queues.api, &queue.vhost, &shovel_of(&queue)).await;
        self.keep(&queue, all).await?;
        said(json!({"ApproximateNumberOfMessagesMoved": moved}))
    }
}

/// Whether a queue's dead letters go to another by its name.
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

fn read_handle(text: &str) -> Option<(String, String)> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let read: Map<String, Value> = serde_json::from_slice(&bytes).ok()?;
    let text = |key: &str| Some(read.get(key)?.as_str()?.to_owned());
    Some((text("taskId")?, text("sourceArn")?))
}

/// A task as it is answered. Without a shovel it has moved what was there.
fn result(mut task: Value, row: Option<&Value>) -> Value {
    let id = task["id"].as_str().unwrap_or_default().to_owned();
    let arn = task["SourceArn"].as_str().unwrap_or_default().to_owned();
    if let Some(task) = task.as_object_mut() {
        task.remove("id");
    }
    if task.get("Status").is_some() {
        return task;
    }
    let moved = |row: &Value| row["forwarded"].clone();
    match row {
        Some(row) if row["state"] == "terminated" => {
            task["Status"] = json!("FAILED");
            task["FailureReason"] = row["reason"].clone();
        }
        Some(row) => {
            task["Status"] = json!("RUNNING");
            task["TaskHandle"] = json!(handle(&id, &arn));
            task["ApproximateNumberOfMessagesMoved"] = match moved(row) {
                Value::Null => json!(0),
                moved => moved,
            };
        }
        None => {
            task["Status"] = json!("COMPLETED");
            task["ApproximateNumberOfMessagesMoved"] =
                task["ApproximateNumberOfMessagesToMove"].clone();
        }
    }
    task
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_task_is_known_by_its_handle_and_only_while_it_runs() {
        let handle = handle("1", "arn:aws:sqs:us-east-1:000000000000:dead");
        let read = read_handle(&handle).unwrap();
        assert_eq!(
            read,
            (
                "1".to_owned(),
                "arn:aws:sqs:us-east-1:000000000000:dead".to_owned()
            )
        );
        assert_eq!(read_handle("garbage"), None);
        let task = json!({"id": "1", "SourceArn": read.1, "ApproximateNumberOfMessagesToMove": 5});
        let row = json!({"state": "running", "forwarded": 2});
        let running = result(task.clone(), Some(&row));
        assert_eq!(running["Status"], "RUNNING");
        assert_eq!(running["TaskHandle"], handle);
        assert_eq!(running["ApproximateNumberOfMessagesMoved"], 2);
        let over = result(task, None);
        assert_eq!(over["Status"], "COMPLETED");
        assert_eq!(over.get("TaskHandle"), None);
    }
}
