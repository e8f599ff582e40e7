//! Push delivery: moves messages from each subscription's queue to its endpoint.
//!
//! - `guard`: the addresses that may be pushed to; `client`: HTTP connections; `trust`: its trusted CAs; `mail`: e-mail; `sms`: SMS.
//! - `subscription_worker`: one subscription's delivery; `drain`: the loop around it; `stats`: its statistics.
//! - `plan`: a subscription's parsed settings; `delivery`: one attempt.
//! - `retry`: retry schedules; `order`: the order within message groups.
//! - `filter`, `message`, `format`, `sign`: selecting, formatting and signing messages.
//!
//! A subscription is served by the node that leads its queue's broker set, and moves with that leadership. All delivery state is in the
//! queue, so a failure can duplicate messages but never lose them. If two nodes briefly serve the same subscription, they share its
//! messages. The topic and subscription records are in [`crate::topics`].

mod client;
mod delivery;
mod drain;
mod filter;
mod filter_threads;
mod format;
mod guard;
mod mail;
mod message;
mod order;
mod plan;
mod retry;
mod sign;
mod sms;
mod smtp;
mod stats;
mod subscription_worker;
mod trust;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::topics::{
    SUBSCRIPTIONS, Subscription, TOPICS, Topic, reconcile, subscription_queue_name,
};
use filter_threads::FilterThreads;
use leveret_amqp::AMQPValue;
use leveret_base::{Clock, WallClock};
use leveret_core::{Broker, LeaderRounds, NextRound::OnChangeOr, next_change};
use leveret_net::http_client::HttpClient;
use leveret_runtime::BoxedTask;
use leveret_topology::{Topology, format_account};

pub use filter::{FilterPolicy, InvalidFilterPolicy};
pub use guard::{AddressGuard, AddressRefused, AllowedTarget};
pub use mail::{MailOptions, is_email_address, is_sender, is_smtp_url};
pub use plan::{DeliveryPolicy, DeliveryPolicyError};
pub use retry::{RetryPhases, RetryPolicyError};
pub use sign::{Signer, SigningError};
pub use sms::{SmsOptions, SmsRefused};
pub use stats::{DeliveryError, DeliveryStats, FailingSubscription, PushStats};
pub use trust::TrustedRoots;

use client::push_client;
use drain::drain;
use mail::Mailer;
use plan::DeliveryPlan;
use subscription_worker::SubscriptionWorker;

/// The wait after a change of leadership or of the topology, in which a request that makes several changes usually finishes.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// The longest time for which a new subscription waits for the signing key.
const SIGNING_KEY_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval for reconciling records with their resources: after a topology change, and otherwise.
const RECONCILE_INTERVAL_CHANGED: Duration = Duration::from_secs(10);
const RECONCILE_INTERVAL_IDLE: Duration = Duration::from_secs(3600);

/// The push settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushOptions {
    /// The addresses that may be pushed to.
    pub guard: AddressGuard,
    /// A file of CA certificates to trust for endpoints, in addition to the system's.
    pub authorities: Option<PathBuf>,
    /// The SMTP settings.
    pub mail: MailOptions,
    /// The SMS gateway.
    pub sms: SmsOptions,
    /// The region in the ARNs of topics that have none of their own.
    pub region: String,
}

/// The state that all subscriptions on a node share.
pub struct PushService {
    node: Arc<Broker>,
    client: HttpClient,
    mailer: Option<Mailer>,
    stats: Arc<PushStats>,
    /// Short runs of filters have their own threads, so that they do not wait for long ones.
    short_filters: FilterThreads,
    long_filters: FilterThreads,
    /// Signs SNS notifications.
    pub signer: Signer,
    /// The push settings.
    pub options: PushOptions,
}

/// The vhost and parameter name of a subscription.
type SubscriptionKey = (String, String);
/// The parameter values of a subscription and of its topic.
type RecordValues = (AMQPValue, AMQPValue);

/// The reason why a subscription's records cannot be used.
type PlanError = Box<dyn std::error::Error + Send + Sync>;

fn record_values<'a>(
    topology: &'a Topology,
    vhost: &str,
    key: &str,
) -> Option<(&'a AMQPValue, &'a AMQPValue)> {
    let (topic, _) = key.split_once('/')?;
    Some((
        topology
            .parameter_table()
            .parameter(SUBSCRIPTIONS, vhost, key)?,
        topology.parameter_table().parameter(TOPICS, vhost, topic)?,
    ))
}

struct RunningSubscription {
    records: RecordValues,
    stop: CancellationToken,
}

impl PushService {
    /// Creates the service for a started node. It records its deliveries in `stats`.
    #[must_use]
    pub fn new(
        node: Arc<Broker>,
        options: PushOptions,
        trust: TrustedRoots,
        stats: Arc<PushStats>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: push_client(options.guard.clone(), trust, &node.supervisor),
            mailer: Mailer::new(&options.mail),
            signer: Signer::new(Arc::clone(&node)),
            short_filters: FilterThreads::new(),
            long_filters: FilterThreads::new(),
            node,
            stats,
            options,
        })
    }

    /// Returns whether an SMTP server is configured.
    #[must_use]
    pub const fn sends_mail(&self) -> bool {
        self.mailer.is_some()
    }

    /// Creates the cluster's signing key if there is none, so that a new subscription's first message need not wait for it.
    pub async fn prepare_signing_key(self: &Arc<Self>) {
        let (shared, (created, finished)) = (Arc::clone(self), oneshot::channel::<()>());
        self.node
            .supervisor
            .spawn_cancellable("signing key", async move {
                // A failure is reported by the first delivery, which tries again.
                drop((shared.signer.key().await, created));
            });
        drop(tokio::time::timeout(SIGNING_KEY_TIMEOUT, finished).await);
    }

    /// Checks that text messages can be sent to a new subscription's endpoint.
    ///
    /// # Errors
    /// [`SmsRefused`].
    pub fn check_sms_endpoint(&self, endpoint: &str) -> Result<(), SmsRefused> {
        self.options
            .sms
            .check_endpoint(&self.options.guard, endpoint)
    }

    /// Returns the subscriptions whose queue this node leads. Each comes with its records, unless it is already running with the same ones.
    fn desired(
        &self,
        running: &BTreeMap<SubscriptionKey, RunningSubscription>,
    ) -> BTreeMap<SubscriptionKey, Option<RecordValues>> {
        let led_sets = self.node.cluster.led_sets();
        self.node.topology().read(|topology| {
            let all = topology.parameter_table().parameters_of(SUBSCRIPTIONS);
            let own = all.filter_map(|((_, vhost, key), value)| {
                let queue = topology.queue(vhost, &subscription_queue_name(key))?;
                if !led_sets.contains(&queue.set()) {
                    return None;
                }
                let topic = key.split_once('/').map_or("", |(topic, _)| topic);
                let topic = topology.parameter_table().parameter(TOPICS, vhost, topic)?;
                let id = (vhost.clone(), key.clone());
                let current = running.get(&id);
                let same = current.is_some_and(|current| {
                    current.records.0 == *value && current.records.1 == *topic
                });
                let records = (!same).then(|| (value.clone(), topic.clone()));
                Some((id, records))
            });
            own.collect()
        })
    }

    fn plan(
        &self,
        vhost: &str,
        key: &str,
        records: &RecordValues,
    ) -> Result<DeliveryPlan, PlanError> {
        let subscription = Subscription::read(key, &records.0)?;
        let topic = Topic::read(&subscription.topic, &records.1)?;
        let account = self.node.topology().read(|topology| {
            let settings = topology.vhost_table().settings(vhost);
            settings.and_then(|settings| settings.account)
        });
        let account = format_account(account.unwrap_or_default());
        Ok(DeliveryPlan::new(
            &topic,
            subscription,
            &self.options.region,
            account,
        )?)
    }

    fn start(
        self: &Arc<Self>,
        (vhost, key): &SubscriptionKey,
        records: &RecordValues,
    ) -> Result<CancellationToken, PlanError> {
        let stats = self
            .stats
            .serve(vhost, &Subscription::read(key, &records.0)?);
        let plan = self.plan(vhost, key, records);
        if let Err(error) = &plan {
            stats
                .lock()
                .record_failure(&error.to_string(), WallClock.now());
        }
        let worker = SubscriptionWorker {
            plan: Arc::new(plan?),
            records: records.clone(),
            stats,
            shared: Arc::clone(self),
            vhost: vhost.clone(),
            last_warning: Mutex::default(),
        };
        let (stop, supervisor) = (CancellationToken::new(), self.node.supervisor.clone());
        let task_stop = stop.clone();
        self.node.supervisor.spawn("subscription", async move {
            tokio::select! {
                () = drain(&worker, &task_stop) => {}
                () = supervisor.stopping() => {}
            }
        });
        Ok(stop)
    }

    fn sync_subscriptions(
        self: &Arc<Self>,
        running: &mut BTreeMap<SubscriptionKey, RunningSubscription>,
    ) {
        let desired = self.desired(running);
        self.node.topology().read(|topology| {
            self.stats.prune(
                |(vhost, key)| {
                    topology
                        .parameter_table()
                        .parameter(SUBSCRIPTIONS, vhost, key)
                        .is_some()
                },
                |key| desired.contains_key(key),
            );
        });
        running.retain(|key, running| {
            let unchanged = matches!(desired.get(key), Some(None));
            if !unchanged {
                // The task finishes its deliveries in flight before it stops.
                running.stop.cancel();
            }
            unchanged
        });
        for (key, records) in desired {
            let Some(records) = records else { continue };
            let stop = self.start(&key, &records).unwrap_or_else(|why| {
                let (vhost, subscription) = &key;
                tracing::error!(
                    vhost,
                    subscription,
                    why,
                    "cannot start delivery for a subscription"
                );
                CancellationToken::new()
            });
            running.insert(key, RunningSubscription { records, stop });
        }
    }
}

/// Serves subscriptions until the node stops.
///
/// The future is boxed, so that this crate compiles it at its own optimisation level.
pub fn run(shared: Arc<PushService>) -> BoxedTask {
    Box::pin(async move {
        let (node, mut running) = (&shared.node, BTreeMap::new());
        let serve = async {
            loop {
                let changed = next_change(&node.cluster);
                shared.sync_subscriptions(&mut running);
                changed.await;
                sleep(SETTLE_TIME).await;
            }
        };
        let repair = async {
            let mut rounds = LeaderRounds::new(&node.cluster, RECONCILE_INTERVAL_CHANGED);
            sleep(RECONCILE_INTERVAL_CHANGED).await;
            loop {
                rounds.wait_for(OnChangeOr(RECONCILE_INTERVAL_IDLE)).await;
                sleep(SETTLE_TIME).await;
                if node.leads_topology() {
                    reconcile(node).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = node.supervisor.stopping() => {}
            () = serve => {}
            () = repair => {}
        }
    })
}
