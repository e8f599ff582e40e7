//! The time limit for requests that arrive over HTTP or the control socket.
//!
//! Without a quorum a replicated command gets no reply, so a listener runs every handler through [`Broker::run_request`]. The limit
//! applies to time without progress: each completed replicated step restarts it, and a long poll adds its wait time.
//!
//! At the deadline the handler is dropped, which withdraws the commands it waits for. The exception is a handler that has already
//! changed the topology. It finishes in the background, because dropping it would leave a half-made object such as an SQS queue
//! without its attributes.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use leveret_base::{BrokerError, ErrorCode, NodeId, SetId};

use crate::node::Broker;

/// Time without progress that a request still gets after its client has disconnected. A client that sends a request and does not
/// wait for the response is served by a healthy cluster.
const DISCONNECT_GRACE: Duration = Duration::from_secs(2);

tokio::task_local! {
    static REQUEST: Arc<Mutex<Tracker>>;
}

/// The state of the request that the current task serves.
#[derive(Clone, Copy)]
struct Tracker {
    limit: Duration,
    deadline: Instant,
    changed_topology: bool,
    timed_out: bool,
}

impl Tracker {
    fn extend(&mut self, wait: Duration) {
        self.deadline = self.deadline.max(Instant::now() + wait + self.limit);
    }
}

/// Returns `None` outside a request, for example on an AMQP connection.
fn with_request<T>(update: impl FnOnce(&mut Tracker) -> T) -> Option<T> {
    REQUEST.try_with(|tracker| update(&mut tracker.lock())).ok()
}

/// Adds the time for which the current request is about to wait on purpose, as a long poll does.
pub fn allow_wait(wait: Duration) {
    with_request(|request| request.extend(wait));
}

/// Restarts the time limit of the current request, which has completed one of its steps.
pub(crate) fn record_progress() {
    allow_wait(Duration::ZERO);
}

/// Records that the current request has changed the topology and must not be dropped half-way.
pub fn record_topology_change() {
    with_request(|request| {
        request.changed_topology = true;
        request.extend(Duration::ZERO);
    });
}

/// Whether the current request has already failed with a timeout. A bulk operation must not start on another object then.
#[must_use]
pub fn has_timed_out() -> bool {
    with_request(|request| request.timed_out).unwrap_or(false)
}

/// Waits for an optional step of a request that already has a result to return. Gives up well before the request would time out.
pub(crate) async fn optional_step<T>(step: impl Future<Output = T>) -> Option<T> {
    match with_request(|request| request.limit) {
        Some(limit) => tokio::time::timeout(limit / 2, step).await.ok(),
        None => Some(step.await),
    }
}

/// A request made no progress within its time limit. The text names the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RequestTimeout(pub String);

impl Broker {
    /// Runs a handler until it completes or has made no progress for `limit`. The limit becomes short once `disconnected` completes.
    ///
    /// # Errors
    /// [`RequestTimeout`].
    pub fn run_request<T: Send + 'static>(
        &self,
        limit: Duration,
        disconnected: impl Future<Output = ()> + Send,
        handler: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, RequestTimeout>> + Send {
        let tracker = Arc::new(Mutex::new(Tracker {
            limit,
            deadline: Instant::now() + limit,
            changed_topology: false,
            timed_out: false,
        }));
        // Boxed before the async block, which would otherwise reserve space for the handler twice.
        let mut handler = Box::pin(REQUEST.scope(Arc::clone(&tracker), handler));
        async move {
            let (mut disconnected, mut connected) = (pin!(disconnected), true);
            loop {
                let deadline = tracker.lock().deadline;
                tokio::select! {
                    biased;
                    output = &mut handler => return Ok(output),
                    () = &mut disconnected, if connected => {
                        connected = false;
                        let mut request = tracker.lock();
                        request.limit = limit.min(DISCONNECT_GRACE);
                        request.deadline = Instant::now() + request.limit;
                    }
                    () = sleep_until(deadline) => if tracker.lock().deadline <= deadline {
                        break;
                    },
                }
            }
            tracker.lock().timed_out = true;
            if tracker.lock().changed_topology {
                self.supervisor
                    .spawn_cancellable("unfinished request", handler);
            }
            Err(match connected {
                true => self.request_timed_out(limit),
                false => RequestTimeout(
                    "the client disconnected before the request completed".to_owned(),
                ),
            })
        }
    }

    fn request_timed_out(&self, limit: Duration) -> RequestTimeout {
        let cause = self.stall_cause();
        self.stats.requests_timed_out.inc();
        if let Some(requests) = self.timeouts_logged.count(Instant::now()) {
            tracing::warn!(requests, "HTTP or CLI requests timed out: {cause}");
        }
        RequestTimeout(format!(
            "The request timed out after {} s: {cause}. It may or may not have taken effect. Retry when the cluster has recovered.",
            limit.as_secs_f64()
        ))
    }

    /// Returns an error if too many members of a set are unreachable. A read-only request uses it to fail without waiting.
    #[must_use]
    pub fn quorum_error(&self, set: SetId, subject: &str) -> Option<BrokerError> {
        let (unreachable, topology) = (
            self.cluster.monitor().unreachable_nodes(),
            self.cluster.topology(),
        );
        let members =
            topology.read(|topology| Some(topology.members().set(set)?.members.clone()))?;
        lacks_quorum(&members, &unreachable).then(|| {
            let text = format!(
                "The {subject} is unavailable: {}. Retry when the cluster has recovered.",
                self.stall_cause()
            );
            BrokerError::new(ErrorCode::ResourceError, text)
        })
    }

    /// Explains why replicated commands get no reply, as far as this node can tell.
    pub(crate) fn stall_cause(&self) -> String {
        let unreachable = self.cluster.monitor().unreachable_nodes();
        let voters = self.cluster.topology_group().members().voters;
        let voters: Vec<NodeId> = voters.into_keys().collect();
        self.cluster.topology().read(|topology| {
            let missing = topology.members().nodes().filter(|node| unreachable.contains_key(&node.id));
            let missing: Vec<&str> = missing.map(|node| node.name.as_str()).collect();
            let sets = topology.members().sets().filter(|set| lacks_quorum(&set.members, &unreachable));
            let sets: Vec<String> = sets.map(|set| set.id.to_string()).collect();
            let noun = if sets.len() == 1 { "set" } else { "sets" };
            let (missing, named) = (missing.join(", "), sets.join(", "));
            let affected = match (lacks_quorum(&voters, &unreachable), sets.is_empty()) {
                (true, true) => "the topology".to_owned(),
                (true, false) => format!("the topology and broker {noun} {named}"),
                (false, false) => format!("broker {noun} {named}"),
                (false, true) => {
                    return "replication is stalled, possibly by a lost quorum, a leader election or a slow disk".to_owned();
                }
            };
            format!("there is no quorum for {affected} (unreachable nodes: {missing})")
        })
    }
}

fn lacks_quorum(members: &[NodeId], unreachable: &BTreeMap<NodeId, Duration>) -> bool {
    let missing = members
        .iter()
        .filter(|node| unreachable.contains_key(*node));
    !members.is_empty() && missing.count() * 2 >= members.len()
}
