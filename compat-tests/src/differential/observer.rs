//! Polls the state of each queue over a third connection.
//!
//! This detects a difference in a queue's contents when it arises, not when a client happens to get a message. A queue's response also
//! shows that everything sent to it earlier has arrived.
//!
//! Every known queue is declared passively after each step. A queue that does not exist, or is exclusive to another connection, is skipped
//! until an event that may have changed it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::client::{Address, Client};
use raw_amqp::Incoming;
use raw_amqp::method::Method;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq)]
enum QueueState {
    Unknown,
    Exists(u64, u64),
    Locked,
    NotFound,
    Unexpected(String),
}

/// A connection that polls queues with passive declarations.
pub struct Observer {
    client: Client,
    address: Address,
    open: bool,
    queues: BTreeMap<String, QueueState>,
    /// The queues that may be quorum queues.
    quorum: BTreeSet<String>,
}

impl Observer {
    /// Connects an observer that knows no queues yet.
    ///
    /// # Errors
    /// If the connection cannot be opened.
    pub fn new(address: &Address) -> Result<Self, String> {
        Ok(Self {
            client: address.connect()?,
            address: address.clone(),
            open: false,
            queues: BTreeMap::new(),
            quorum: BTreeSet::new(),
        })
    }

    /// Records that a queue may have been declared, and whether as a quorum queue.
    pub fn declare(&mut self, name: &str, quorum: bool) {
        self.invalidate(name);
        if quorum {
            self.quorum.insert(name.to_owned());
        }
    }

    /// Marks a queue to be polled again.
    pub fn invalidate(&mut self, name: &str) {
        if !name.is_empty() {
            self.queues.insert(name.to_owned(), QueueState::Unknown);
        }
    }

    /// Marks exclusive queues to be polled again, because a connection has opened or closed.
    pub fn invalidate_locked(&mut self) {
        for state in self
            .queues
            .values_mut()
            .filter(|state| **state == QueueState::Locked)
        {
            *state = QueueState::Unknown;
        }
    }

    /// Polls every queue that may exist.
    pub fn poll(&mut self) {
        let names: Vec<String> = self
            .queues
            .iter()
            .filter(|(_, state)| matches!(state, QueueState::Unknown | QueueState::Exists(..)))
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            let state = self.query(&name);
            self.queues.insert(name, state);
        }
    }

    fn query(&mut self, name: &str) -> QueueState {
        if !self.open {
            drop(self.client.send(1, &Method::new("channel.open")));
            if let Err(state) = self.await_response("channel.open-ok") {
                return state;
            }
            self.open = true;
        }
        let declare = Method::new("queue.declare")
            .bit("passive", true)
            .text("queue", name);
        drop(self.client.send(1, &declare));
        match self.await_response("queue.declare-ok") {
            Ok(ok) => QueueState::Exists(ok.num_of("messages"), ok.num_of("consumers")),
            Err(state) => state,
        }
    }

    fn await_response(&mut self, name: &str) -> Result<Method, QueueState> {
        match self.client.receive_within(TIMEOUT) {
            Some(Incoming::Method(1, method, _)) if method.name() == name => Ok(method),
            Some(Incoming::Method(1, method, _)) if method.name() == "channel.close" => {
                drop(self.client.send(1, &Method::new("channel.close-ok")));
                self.open = false;
                Err(match method.num_of("code") {
                    404 => QueueState::NotFound,
                    405 => QueueState::Locked,
                    _ => QueueState::Unexpected(method.to_string()),
                })
            }
            Some(Incoming::Method(_, method, _)) => Err(self.reconnect(method.to_string())),
            Some(Incoming::End(reason) | Incoming::Malformed(reason)) => {
                Err(self.reconnect(reason))
            }
            None => Err(self.reconnect(format!("{name} did not come"))),
        }
    }

    fn reconnect(&mut self, reason: String) -> QueueState {
        self.open = false;
        if let Ok(client) = self.address.connect() {
            self.client = client;
        }
        QueueState::Unexpected(reason)
    }

    /// The last observed state of each queue, as text.
    pub fn observed(&self) -> impl Iterator<Item = (String, String)> + use<> {
        let rows: Vec<_> = self
            .queues
            .iter()
            .map(|(name, observed)| {
                let text = match observed {
                    QueueState::Exists(messages, _) if self.quorum.contains(name) => {
                        format!("{messages} messages")
                    }
                    QueueState::Exists(messages, consumers) => {
                        format!("{messages} messages, {consumers} consumers")
                    }
                    other => format!("{other:?}"),
                };
                (name.clone(), text)
            })
            .collect();
        rows.into_iter()
    }

    /// Deletes every queue that was ever known, and the exchanges named.
    pub fn remove(mut self, exchanges: &[String]) {
        if !self.open {
            drop(self.client.send(1, &Method::new("channel.open")));
        }
        let queues = self
            .queues
            .keys()
            .filter(|name| !name.starts_with("amq.") || name.starts_with("amq.gen-"));
        for name in queues {
            let delete = Method::new("queue.delete")
                .bit("no-wait", true)
                .text("queue", name);
            drop(self.client.send(1, &delete));
        }
        for name in exchanges {
            let delete = Method::new("exchange.delete")
                .bit("no-wait", true)
                .text("exchange", name);
            drop(self.client.send(1, &delete));
        }
        drop(
            self.client
                .send(1, &Method::new("channel.close").num("code", 200)),
        );
        while let Some(Incoming::Method(_, method, _)) = self.client.receive_within(TIMEOUT) {
            if method.name().starts_with("channel.close") {
                break;
            }
        }
    }
}
