//! Messages that topics push: out of each subscription's queue, to the queue or URL that it names.
//!
//! - `guard`: where a push may go; `client`: how it gets there, to endpoints that `trust` knows; `mail`: how e-mail does.
//! - `post`: one subscription; `drain`: the loop around it; `retry`: when it is tried again; `order`: of message groups.
//! - `filter`, `message`, `form`, `sign`: which messages, and what they look like.
//!
//! Shape: a subscription is served by the node that leads the set its queue lives in; another takes over where that one does not.
//! Invariant: whoever takes over finds all there is to know in the queue, so a failure anywhere repeats messages and loses none.
//! Two nodes that serve one for a moment share its messages.
//! Not here: records of topics and subscriptions ([`crate::topics`]).

mod client;
mod drain;
mod filter;
mod form;
mod guard;
mod mail;
mod message;
mod order;
mod post;
mod retry;
mod sign;
mod trust;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::topics::{SUBSCRIPTIONS, Subscription, TOPICS, Topic, mend, pipe_of};
use leveret_amqp::AMQPValue;
use leveret_base::SetId;
use leveret_core::Node;
use leveret_topology::account_text;

pub use filter::FilterPolicy;
pub use guard::{Guard, Place};
pub use mail::{MailOptions, is_address, is_sender, is_server};
pub use post::DeliveryPolicy;
pub use retry::Phases;
pub use sign::Signer;
pub use trust::Trust;

use client::Client;
use drain::drain;
use mail::Mailer;
use post::{Plan, Post};

/// How soon a new leader takes over, and a change is followed.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How soon records are compared with what is there after a change, and without any.
const MEND_EVERY: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_secs(3600);

/// What the configuration says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushOptions {
    /// Where a push may go.
    pub guard: Guard,
    /// Who may have signed the certificates of endpoints, beside whom the machine trusts.
    pub authorities: Option<PathBuf>,
    /// Who carries e-mail.
    pub mail: MailOptions,
    /// The region in ARNs.
    pub region: String,
}

/// What all subscriptions of a node use.
pub struct Shared {
    node: Arc<Node>,
    client: Client,
    mailer: Option<Mailer>,
    /// Signs for SNS's topics.
    pub signer: Signer,
    /// What the configuration says.
    pub options: PushOptions,
}

/// Vhost and the parameter's name.
type Key = (String, String);
/// What a subscription's record says, and its topic's.
type Said = (AMQPValue, AMQPValue);

struct Running {
    said: Said,
    stop: CancellationToken,
}

impl Shared {
    /// For a started node.
    #[must_use]
    pub fn new(node: Arc<Node>, options: PushOptions, trust: Trust) -> Arc<Self> {
        Arc::new(Self {
            client: Client::new(options.guard.clone(), trust, &node.supervisor),
            mailer: Mailer::new(&options.mail),
            signer: Signer::new(Arc::clone(&node)),
            node,
            options,
        })
    }

    /// Whether e-mail can be sent.
    #[must_use]
    pub const fn sends_mail(&self) -> bool {
        self.mailer.is_some()
    }

    /// Subscriptions with a queue that this node leads, and what is said of those that do not run so already.
    fn wanted(&self, running: &BTreeMap<Key, Running>) -> BTreeMap<Key, Option<Said>> {
        let led = self.led();
        self.node.cluster.topology.read(|topology| {
            let all = topology.parameters_of(SUBSCRIPTIONS);
            let own = all.filter_map(|((_, vhost, key), value)| {
                let queue = topology.queue(vhost, &pipe_of(key))?;
                if !led.contains(&queue.set()) {
                    return None;
                }
                let topic = key.split_once('/').map_or("", |(topic, _)| topic);
                let topic = topology.parameter(TOPICS, vhost, topic)?;
                let known = (vhost.clone(), key.clone());
                let runs = running.get(&known);
                let same = runs.is_some_and(|runs| runs.said.0 == *value && runs.said.1 == *topic);
                let said = (!same).then(|| (value.clone(), topic.clone()));
                Some((known, said))
            });
            own.collect()
        })
    }

    /// Sets that this node leads.
    fn led(&self) -> Vec<SetId> {
        let sets = self.node.cluster.sets();
        let led = sets.filter(|(_, handle)| handle.group().is_some_and(|group| group.is_leader()));
        led.map(|(set, _)| set).collect()
    }

    fn start(
        self: &Arc<Self>,
        (vhost, key): &Key,
        said: &Said,
    ) -> Result<CancellationToken, String> {
        let subscription = Subscription::read(key, &said.0)?;
        let topic = Topic::read(&subscription.topic, &said.1)?;
        let account = self.node.cluster.topology.read(|topology| {
            let settings = topology.vhost_settings(vhost);
            settings.and_then(|settings| settings.account)
        });
        let account = account_text(account.unwrap_or_default());
        let region = self.options.region.clone();
        let post = Post {
            plan: Plan::new(&topic, subscription, region, account)?,
            shared: Arc::clone(self),
            vhost: vhost.clone(),
            told: Mutex::default(),
        };
        let (stop, supervisor) = (CancellationToken::new(), self.node.supervisor.clone());
        let ends = stop.clone();
        self.node.supervisor.spawn("subscription", async move {
            let Plan { schedule, pace, .. } = &post.plan;
            tokio::select! {
                () = drain(&post, schedule, *pace, &ends) => {}
                () = supervisor.stopping() => {}
            }
        });
        Ok(stop)
    }

    fn follow(self: &Arc<Self>, running: &mut BTreeMap<Key, Running>) {
        let wanted = self.wanted(running);
        running.retain(|key, running| {
            let stays = matches!(wanted.get(key), Some(None));
            if !stays {
                // What is under way is ended there.
                running.stop.cancel();
            }
            stays
        });
        for (key, said) in wanted {
            let Some(said) = said else { continue };
            let stop = self.start(&key, &said).unwrap_or_else(|why| {
                let (vhost, subscription) = &key;
                tracing::error!(vhost, subscription, why, "a subscription cannot be served");
                CancellationToken::new()
            });
            running.insert(key, Running { said, stop });
        }
    }
}

/// Serves subscriptions until the node stops.
pub async fn run(shared: Arc<Shared>) {
    let node = Arc::clone(&shared.node);
    let changes = node.cluster.topology.changes();
    let mut look = tokio::time::interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut running, mut known) = (BTreeMap::new(), None);
    let (mut mended, mut mended_at) = (0, Instant::now());
    loop {
        tokio::select! {
            _ = look.tick() => {}
            () = node.supervisor.stopping() => return,
        }
        let version = *changes.borrow();
        let now = Some((version, shared.led()));
        if now != known {
            shared.follow(&mut running);
            known = now;
        }
        let wait = match mended == version {
            true => LOOK_AGAIN,
            false => MEND_EVERY,
        };
        if mended_at.elapsed() > wait && node.cluster.topology_group().is_leader() {
            mend(&node).await;
            (mended, mended_at) = (version, Instant::now());
        }
    }
}
