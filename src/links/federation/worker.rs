//! Runs one link: opens it, restarts it after a change of its settings, and cleans up when it is removed.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use leveret_base::{Clock, WallClock};
use leveret_core::{Broker, BrokerEvent};
use leveret_endpoint::{BrokerUri, Endpoint, EndpointError, Link, Relay, run_link};

use super::exchange_link::{self, ExchangeLink};
use super::link::{LinkDefinition, LinkKind};
use super::queue_link::QueueLink;
use super::status::{LinkState, LinkStatus};

pub(crate) const DEFAULT_PREFETCH: u16 = 1000;
/// The interval at which a link asks the upstream for its backlog.
pub(crate) const LAG_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(200);
/// A removed link waits this long before it deletes its upstream queue, because a policy may be deleted only to be set again.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// The registry's order to a link. Sending any order ends the current connection.
#[derive(Clone)]
pub(crate) enum Order {
    Run(Arc<LinkDefinition>),
    /// Another node runs the link from now on.
    HandOver,
    Remove,
}

pub(crate) struct LinkWorker {
    pub node: Arc<Broker>,
    pub definition: Arc<LinkDefinition>,
    pub status: Arc<LinkStatus>,
}

enum OpenLink {
    Exchange(Box<ExchangeLink>),
    Queue(Box<QueueLink>),
}

/// The attempts of a link under one order.
struct Attempts<'a> {
    worker: &'a LinkWorker,
    /// The indexes of the upstream's URIs that have not been tried in this round.
    untried: Vec<usize>,
    open: Option<OpenLink>,
}

impl Link for Attempts<'_> {
    const STOP_TIMEOUT: Duration = Duration::from_secs(2);

    async fn connect(&mut self) -> Result<Relay, EndpointError> {
        let uris = &self.worker.definition.upstream.uris;
        if self.untried.is_empty() {
            self.untried.extend(0..uris.len());
            self.untried.shuffle(&mut rand::rng());
        }
        let index = self
            .untried
            .pop()
            .ok_or(EndpointError::Other("no address"))?;
        self.worker.status.progress().uri = index;
        let (relay, open) = self.worker.open(&uris[index]).await?;
        self.open = Some(open);
        Ok(relay)
    }

    async fn transfer(
        &mut self,
        relay: &mut Relay,
        stop: &CancellationToken,
    ) -> Result<(), EndpointError> {
        let ended = match self.open.take() {
            Some(OpenLink::Exchange(mut link)) => {
                stop.run_until_cancelled(link.run(self.worker, relay)).await
            }
            Some(OpenLink::Queue(link)) => {
                stop.run_until_cancelled(link.run(self.worker, relay)).await
            }
            None => None,
        };
        match ended {
            Some(Err(error)) => Err(error),
            None => Ok(()),
        }
    }

    /// The upstream's other nodes are tried at once, and so is any node after a connection that worked.
    fn reconnect_delay(&self, lasted: Duration) -> Option<Duration> {
        let must_wait = self.untried.is_empty() && lasted < LAG_INTERVAL;
        let delay = self
            .worker
            .definition
            .upstream
            .reconnect_delay
            .max(RECONNECT_DELAY_MIN);
        Some(if must_wait { delay } else { Duration::ZERO })
    }

    fn report_failure(&mut self, error: &EndpointError, _: Option<Duration>) {
        self.worker.set_state(LinkState::Error(error.to_string()));
    }
}

impl LinkWorker {
    pub async fn run(mut self, mut orders: watch::Receiver<Order>) {
        loop {
            let order = orders.borrow_and_update().clone();
            match order {
                _ if self.node.supervisor.is_stopping() => return,
                Order::Run(definition) => self.definition = definition,
                Order::HandOver => {
                    return tracing::info!(link = %self.definition.key, "federation link moves to another node");
                }
                Order::Remove => return self.remove().await,
            }
            self.set_state(LinkState::Starting);
            self.run_until_order(&mut orders).await;
        }
    }

    async fn run_until_order(&self, orders: &mut watch::Receiver<Order>) {
        let stop = CancellationToken::new();
        let mut attempts = Attempts {
            worker: self,
            untried: Vec::new(),
            open: None,
        };
        let mut run = std::pin::pin!(run_link(&self.node, &mut attempts, &stop));
        tokio::select! {
            _ = &mut run => return,
            Ok(()) = orders.changed() => stop.cancel(),
        }
        run.await;
    }

    pub async fn connect(&self, uri: &BrokerUri) -> Result<Endpoint, EndpointError> {
        let name = self.definition.connection_name();
        Endpoint::connect(&self.node, "upstream", uri, &name).await
    }

    async fn open(&self, uri: &BrokerUri) -> Result<(Relay, OpenLink), EndpointError> {
        let definition = &self.definition;
        let mut from = self.connect(uri).await?;
        self.status.progress().warning = None;
        let link = match definition.key.kind {
            LinkKind::Exchange => {
                OpenLink::Exchange(Box::new(ExchangeLink::open(self, uri, &mut from).await?))
            }
            LinkKind::Queue => {
                OpenLink::Queue(Box::new(QueueLink::open(self, uri, &mut from).await?))
            }
        };
        let local = BrokerUri::local(&definition.key.vhost);
        let name = definition.connection_name();
        let connect = Endpoint::connect(&self.node, "downstream", &local, &name);
        let to = from.serve_during(connect).await?;
        self.set_state(LinkState::Running);
        Ok((Relay::new(from, to, definition.upstream.ack_mode), link))
    }

    /// Records the upstream's count of ready messages.
    pub fn record_lag(&self, relay: &mut Relay, ready: u64) {
        let mut progress = self.status.progress();
        (progress.lag, progress.obstacle) = (Some(ready + relay.pending()), relay.obstacle());
    }

    fn event(&self, key: &'static str) -> BrokerEvent {
        let (link, view) = (&self.definition.key, self.status.view(&self.definition));
        let event = BrokerEvent::new(key)
            .text("vhost", &link.vhost)
            .text("type", link.kind.name())
            .text("upstream", &link.upstream);
        let event = event.text(link.kind.name(), &link.name).text(
            &format!("upstream_{}", link.kind.name()),
            &link.upstream_name,
        );
        let event = event
            .text("id", &link.id())
            .text("uri", view.uri())
            .text("status", view.progress.state.name());
        match &view.progress.state {
            LinkState::Error(error) => event.text("error", error),
            _ => event,
        }
    }

    fn set_state(&self, state: LinkState) {
        let before = {
            let mut progress = self.status.progress();
            if progress.state.name() != state.name() {
                (progress.since, progress.lag, progress.obstacle) = (WallClock.now(), None, None);
            }
            std::mem::replace(&mut progress.state, state.clone())
        };
        let link = &self.definition.key;
        match (&before, &state) {
            (LinkState::Error(_), LinkState::Error(error)) => {
                return tracing::debug!(%link, error, "federation link failed again");
            }
            (_, LinkState::Error(error)) => {
                tracing::warn!(%link, error, "federation link failed; it keeps trying to connect")
            }
            (_, LinkState::Running) => {
                tracing::info!(%link, uri = self.status.view(&self.definition).uri(), "federation link is running")
            }
            (_, LinkState::Starting) => {}
        }
        self.node.emit(|| self.event("federation.link.status"));
    }

    async fn remove(&self) {
        let (link, upstream) = (&self.definition.key, &self.definition.upstream);
        tracing::info!(%link, "federation link was removed");
        self.node.emit(|| self.event("federation.link.removed"));
        if link.kind == LinkKind::Queue || !upstream.cleans_up {
            return;
        }
        let clean_up = async {
            sleep(REMOVAL_DELAY).await;
            for uri in &upstream.uris {
                match exchange_link::delete_upstream_queue(self, uri).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::warn!(%link, %error, "could not delete the upstream queue of a removed federation link")
                    }
                }
            }
        };
        tokio::select! {
            () = clean_up => {}
            () = self.node.supervisor.stopping() => {}
        }
    }
}
