//! One broker's run of a program, recorded as text that can be compared with another broker's.
//!
//! [`Side::perform`] sends a step and awaits its response. [`Side::sync`] ensures that the step has taken effect, with a round trip on
//! every channel and a passive declaration of every queue. [`Side::view`] returns the recorded streams and each queue's state.
//!
//! The streams are each channel's responses in order, each consumer's deliveries in order, and confirms by number. The order between
//! streams is not compared, because AMQP guarantees none.
//!
//! Each side also checks that delivery tags increase by one, and that a consumer's deliveries follow its consume-ok.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use super::client::{Address, Client};
use super::known;
use super::names::Names;
use super::observer::Observer;
use super::program::{Action, ChannelRef, Settlement, Step, TagChoice, body_text};
use raw_amqp::Incoming;
use raw_amqp::method::{Method, Properties};
use raw_amqp::value::Value;

/// How long a broker may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a confirm is awaited before the program goes on.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// The observed behaviour of a broker: lines of text by stream.
pub type View = BTreeMap<String, Vec<String>>;

#[derive(Clone)]
struct Held {
    tag: u64,
    /// Step and consumer: deliveries of one step are ordered by consumer, since brokers may interleave them differently.
    order: (usize, String),
}

#[derive(Default)]
struct Channel {
    last_tag: u64,
    held: Vec<Held>,
    settled_in_tx: Vec<Held>,
    settled_last: Option<u64>,
    /// Maps each consumer tag to its `no-ack` flag.
    consumers: BTreeMap<String, bool>,
    /// `no-ack` and tag of the consume or get that is unanswered.
    pending_request: (bool, String),
    published: Option<u64>,
    confirms: BTreeMap<u64, bool>,
    in_tx: bool,
}

struct Connection {
    client: Client,
    channels: BTreeMap<u16, Channel>,
    ended: bool,
}

/// A broker in the middle of a program.
pub struct Side {
    address: Address,
    names: Names,
    connections: [Option<Connection>; 2],
    observer: Observer,
    streams: View,
    step: usize,
}

impl Side {
    /// Prepares a run on one broker.
    ///
    /// # Errors
    /// If the connection cannot be opened.
    pub fn new(address: &Address, prefix: &str) -> Result<Self, String> {
        Ok(Self {
            address: address.clone(),
            names: Names::new(prefix.to_owned()),
            connections: [None, None],
            observer: Observer::new(address)?,
            streams: View::new(),
            step: 0,
        })
    }

    /// Sends a step and awaits its answer, or the end of its channel or connection.
    ///
    /// # Errors
    /// When the broker cannot be reached any more.
    pub fn perform(&mut self, step: &Step) -> Result<(), String> {
        self.step += 1;
        let place = step.place;
        match &step.action {
            Action::Wait(_) => Ok(()),
            Action::DropConnection => {
                self.connections[place.connection] = None;
                self.observer.invalidate_locked();
                Ok(())
            }
            Action::CloseConnection => {
                if let Some(link) = self.connections[place.connection]
                    .as_mut()
                    .filter(|link| !link.ended)
                {
                    let close = Method::new("connection.close").num("code", 200);
                    // If the broker has just closed the connection, the next read reports it.
                    drop(link.client.send(0, &close));
                    self.await_response(
                        ChannelRef {
                            connection: place.connection,
                            channel: 0,
                        },
                        "connection.close-ok",
                    );
                }
                self.connections[place.connection] = None;
                self.observer.invalidate_locked();
                Ok(())
            }
            Action::Call(method) => {
                let opens = ["channel.open", "channel.close-ok"].contains(&method.name());
                self.ensure_open(place, !opens)?;
                self.call(place, &self.names.expand_method(method));
                Ok(())
            }
            Action::Publish(method, properties, body) => {
                self.ensure_open(place, true)?;
                self.publish(place, method, properties, body);
                Ok(())
            }
            Action::Settle(verdict, pick, multiple) => {
                self.ensure_open(place, true)?;
                self.settle_delivery(place, *verdict, *pick, *multiple);
                Ok(())
            }
        }
    }

    fn call(&mut self, place: ChannelRef, method: &Method) {
        if method.name() == "queue.declare" && !method.has("passive") {
            let quorum = Value::Text("quorum".into());
            let is_quorum = method
                .table_of("arguments")
                .iter()
                .any(|(_, value)| *value == quorum);
            self.observer.declare(method.text_of("queue"), is_quorum);
        }
        let channel = self.channel(place);
        match method.name() {
            "basic.consume" => {
                channel.pending_request =
                    (method.has("no-ack"), method.text_of("consumer").to_owned());
                if method.has("no-wait") {
                    let (no_ack, tag) = channel.pending_request.clone();
                    channel.consumers.insert(tag, no_ack);
                }
            }
            "basic.get" => channel.pending_request = (method.has("no-ack"), String::new()),
            "basic.recover" | "basic.recover-async" => channel.held.clear(),
            "confirm.select" if !channel.in_tx => {
                channel.published.get_or_insert(0);
            }
            "tx.commit" => channel.settled_in_tx.clear(),
            "tx.rollback" => {
                let back = std::mem::take(&mut channel.settled_in_tx);
                channel.held.extend(back);
                channel.held.sort_by_key(|held| held.tag);
            }
            _ => {}
        }
        self.send(place, |client| client.send(place.channel, method));
        let layout = method.layout;
        if layout.response == 0 || method.has("no-wait") {
            return;
        }
        let response = raw_amqp::method::LAYOUTS
            .iter()
            .find(|other| other.class == layout.class && other.id == layout.response);
        self.await_response(place, response.expect("an answer has a layout").name);
    }

    fn publish(
        &mut self,
        place: ChannelRef,
        method: &Method,
        properties: &Properties,
        body: &[u8],
    ) {
        let method = self.names.expand_method(method);
        let properties = self.names.expand_properties(properties);
        let channel = self.channel(place);
        let number = channel.published.map(|number| number + 1);
        channel.published = number;
        self.send(place, |client| {
            client.publish(place.channel, &method, &properties, body)
        });
        if let Some(number) = number {
            let confirmed = |side: &mut Self| side.channel(place).confirms.contains_key(&number);
            self.pump(place, CONFIRM_TIMEOUT, confirmed);
        }
    }

    fn settle_delivery(
        &mut self,
        place: ChannelRef,
        verdict: Settlement,
        pick: TagChoice,
        multiple: bool,
    ) {
        let channel = self.channel(place);
        let tag = channel.tag_of(pick);
        let takes_many = multiple && !matches!(verdict, Settlement::Reject(_));
        channel.forget(tag, takes_many);
        let method = match verdict {
            Settlement::Ack => Method::new("basic.ack").bit("multiple", multiple),
            Settlement::Nack(requeue) => Method::new("basic.nack")
                .bit("multiple", multiple)
                .bit("requeue", requeue),
            Settlement::Reject(requeue) => Method::new("basic.reject").bit("requeue", requeue),
        };
        let method = method.num("tag", tag);
        self.send(place, |client| client.send(place.channel, &method));
    }

    /// Ensures, as far as a client can, that everything sent has taken effect.
    pub fn sync(&mut self) {
        let places: Vec<ChannelRef> = self.open_channels().collect();
        for round in 0..2 {
            for place in &places {
                if self.is_open(*place) {
                    let flow = Method::new("channel.flow").bit("active", true);
                    self.send(*place, |client| client.send(place.channel, &flow));
                    self.await_unrecorded(*place, "channel.flow-ok");
                }
            }
            for link in 0..2 {
                self.pump(
                    ChannelRef {
                        connection: link,
                        channel: 0,
                    },
                    Duration::ZERO,
                    |_| false,
                );
            }
            if round == 0 {
                self.observer.poll();
            }
        }
    }

    /// Returns everything observed so far.
    pub fn view(&mut self) -> View {
        let mut view = self.streams.clone();
        for (name, seen) in self.observer.observed() {
            let name = self.names.symbolize(&name);
            view.insert(format!("queue {name}"), vec![self.names.symbolize(&seen)]);
        }
        let places: Vec<ChannelRef> = self.open_channels().collect();
        for place in places {
            let confirms = &self.channel(place).confirms;
            let mut text = String::new();
            for (number, positive) in confirms {
                let sign = if *positive { '+' } else { '-' };
                write!(text, "{sign}{number} ").expect("writing to a string");
            }
            if !text.is_empty() {
                let key = format!("{}.{} confirms", place.connection, place.channel);
                view.insert(key, vec![text]);
            }
        }
        view
    }

    /// Ends the connections and removes all that was declared.
    pub fn clean_up(mut self, exchanges: &[String]) {
        let exchanges: Vec<String> = exchanges
            .iter()
            .map(|name| self.names.expand(name))
            .collect();
        for link in 0..2 {
            let place = ChannelRef {
                connection: link,
                channel: 0,
            };
            let closed = self.perform(&Step {
                place,
                action: Action::CloseConnection,
            });
            drop(closed); // the connection may be closed already
        }
        self.observer.remove(&exchanges);
    }

    fn open_channels(&self) -> impl Iterator<Item = ChannelRef> + use<> {
        let connections = self.connections.iter().enumerate();
        let places: Vec<ChannelRef> = connections
            .filter_map(|(link, state)| state.as_ref().map(|state| (link, state)))
            .filter(|(_, state)| !state.ended)
            .flat_map(|(link, state)| state.channels.keys().map(move |channel| (link, *channel)))
            .map(|(link, channel)| ChannelRef {
                connection: link,
                channel,
            })
            .collect();
        places.into_iter()
    }

    fn is_open(&self, place: ChannelRef) -> bool {
        let link = self.connections[place.connection].as_ref();
        link.is_some_and(|link| !link.ended && link.channels.contains_key(&place.channel))
    }

    /// Opens the connection, and the channel if `open_channel` is set, unless they are open.
    fn ensure_open(&mut self, place: ChannelRef, open_channel: bool) -> Result<(), String> {
        if self.connections[place.connection]
            .as_ref()
            .is_none_or(|link| link.ended)
        {
            self.connections[place.connection] = Some(Connection {
                client: self.address.connect()?,
                channels: BTreeMap::new(),
                ended: false,
            });
            self.observer.invalidate_locked();
        }
        if open_channel && place.channel != 0 && !self.is_open(place) {
            self.send(place, |client| {
                client.send(place.channel, &Method::new("channel.open"))
            });
            self.await_unrecorded(place, "channel.open-ok");
        }
        Ok(())
    }

    fn channel(&mut self, place: ChannelRef) -> &mut Channel {
        let link = self.connections[place.connection]
            .as_mut()
            .expect("an open connection");
        link.channels.entry(place.channel).or_default()
    }

    fn send(&mut self, place: ChannelRef, write: impl FnOnce(&mut Client) -> Result<(), String>) {
        if let Some(link) = self.connections[place.connection].as_mut() {
            // If the write fails, the next read reports the closed socket and the broker's reason.
            drop(write(&mut link.client));
        }
    }

    fn record(&mut self, stream: String, text: String) {
        self.streams.entry(stream).or_default().push(text);
    }

    fn await_response(&mut self, place: ChannelRef, name: &'static str) {
        let seen = self.pump_until(place, RESPONSE_TIMEOUT, Some(name), None, |_| false);
        if !seen {
            self.record(response_stream(place), format!("no {name} came"));
        }
    }

    fn await_unrecorded(&mut self, place: ChannelRef, name: &'static str) {
        let seen = self.pump_until(place, RESPONSE_TIMEOUT, None, Some(name), |_| false);
        if !seen {
            self.record(
                response_stream(place),
                format!("no {name} came for an internal request"),
            );
        }
    }

    fn pump(&mut self, place: ChannelRef, timeout: Duration, done: impl FnMut(&mut Self) -> bool) {
        self.pump_until(place, timeout, None, None, done);
    }

    /// Processes a connection's input until the response arrives, `done` returns true, or the channel or connection closes. Returns false
    /// on timeout.
    fn pump_until(
        &mut self,
        place: ChannelRef,
        timeout: Duration,
        response: Option<&str>,
        unrecorded: Option<&str>,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            let Some(link) = self.connections[place.connection]
                .as_mut()
                .filter(|link| !link.ended)
            else {
                return true;
            };
            let left = deadline.saturating_duration_since(Instant::now());
            match link.client.receive_within(left) {
                None => return false,
                Some(Incoming::End(reason) | Incoming::Malformed(reason)) => {
                    self.end_connection(place.connection);
                    self.record(format!("{} connection", place.connection), reason);
                    return true;
                }
                Some(Incoming::Method(channel, method, content)) => {
                    let here = channel == place.channel;
                    if here && unrecorded == Some(method.name()) {
                        self.channel(place);
                        return true;
                    }
                    let at = ChannelRef {
                        connection: place.connection,
                        channel,
                    };
                    let name = method.name();
                    self.handle_method(at, method, content);
                    let is_response = response == Some(name)
                        || (response == Some("basic.get-ok") && name == "basic.get-empty");
                    let closed = name == "channel.close" || name == "connection.close";
                    if here && (is_response || closed) || name == "connection.close" {
                        return true;
                    }
                    if self.is_open(place) && done(self) {
                        return true;
                    }
                }
            }
        }
    }

    fn end_connection(&mut self, index: usize) {
        if let Some(link) = self.connections[index].as_mut() {
            link.ended = true;
        }
        self.observer.invalidate_locked();
    }

    fn handle_method(
        &mut self,
        at: ChannelRef,
        mut method: Method,
        content: Option<(Properties, Vec<u8>)>,
    ) {
        let name = method.name();
        if name == "basic.ack" || name == "basic.nack" {
            self.channel(at).take_confirm(&method);
            return;
        }
        if name == "queue.declare-ok" {
            self.observer.invalidate(method.text_of("queue"));
        }
        let violation = match name {
            "basic.deliver" | "basic.get-ok" => {
                let step = self.step;
                let channel = self.channel(at);
                channel.take_delivery(&method, step)
            }
            _ => None,
        };
        let stream = match name {
            "basic.deliver" | "basic.cancel" => {
                let tag = self.names.symbolize(method.text_of("consumer"));
                format!("{}.{} to {tag}", at.connection, at.channel)
            }
            _ if at.channel == 0 => format!("{} connection", at.connection),
            _ => response_stream(at),
        };
        self.update_state(at, &method);
        let (mut properties, body) = content.unwrap_or_default();
        self.names.symbolize_method(&mut method);
        self.names.symbolize_properties(&mut properties);
        known::normalize(&mut method, &mut properties);
        let body = if ["basic.deliver", "basic.get-ok", "basic.return"].contains(&name) {
            format!(" {}", body_text(&body))
        } else {
            String::new()
        };
        self.record(stream.clone(), format!("{method}{properties}{body}"));
        if let Some(violation) = violation {
            self.record(stream, violation);
        }
    }

    /// Updates the channel's state for a method from the broker.
    fn update_state(&mut self, at: ChannelRef, method: &Method) {
        match method.name() {
            "channel.close" => {
                self.send(at, |client| {
                    client.send(at.channel, &Method::new("channel.close-ok"))
                });
                self.forget_channel(at);
            }
            "channel.close-ok" => self.forget_channel(at),
            "channel.open-ok" => drop(self.channel(at)),
            "connection.close" => {
                self.send(at, |client| {
                    client.send(0, &Method::new("connection.close-ok"))
                });
                self.end_connection(at.connection);
            }
            "connection.close-ok" => self.end_connection(at.connection),
            "basic.consume-ok" => {
                let channel = self.channel(at);
                let no_ack = channel.pending_request.0;
                channel
                    .consumers
                    .insert(method.text_of("consumer").to_owned(), no_ack);
            }
            "tx.select-ok" => self.channel(at).in_tx = true,
            _ => {}
        }
    }

    fn forget_channel(&mut self, at: ChannelRef) {
        if let Some(link) = self.connections[at.connection].as_mut() {
            link.channels.remove(&at.channel);
        }
    }
}

fn response_stream(place: ChannelRef) -> String {
    format!("{}.{} answers", place.connection, place.channel)
}

impl Channel {
    fn tag_of(&self, pick: TagChoice) -> u64 {
        const UNKNOWN_TAG: u64 = 9999;
        match pick {
            TagChoice::Zero => 0,
            TagChoice::Unknown => UNKNOWN_TAG,
            TagChoice::Settled => self.settled_last.unwrap_or(UNKNOWN_TAG),
            TagChoice::Held(_) if self.held.is_empty() => UNKNOWN_TAG,
            TagChoice::Held(index) => {
                let mut held: Vec<&Held> = self.held.iter().collect();
                held.sort_by(|left, right| {
                    left.order.cmp(&right.order).then(left.tag.cmp(&right.tag))
                });
                held[index % held.len()].tag
            }
        }
    }

    fn forget(&mut self, tag: u64, many: bool) {
        let (gone, kept) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|held| held.tag == tag || many && (tag == 0 || held.tag < tag));
        self.held = kept;
        let gone: Vec<Held> = gone;
        if let Some(last) = gone.last() {
            self.settled_last = Some(last.tag);
        }
        if self.in_tx {
            self.settled_in_tx.extend(gone);
        }
    }

    fn take_confirm(&mut self, method: &Method) {
        let (tag, positive) = (method.num_of("tag"), method.name() == "basic.ack");
        if !method.has("multiple") {
            self.confirms.insert(tag, positive);
            return;
        }
        let last = if tag == 0 {
            self.published.unwrap_or(0)
        } else {
            tag
        };
        for number in 1..=last {
            self.confirms.entry(number).or_insert(positive);
        }
    }

    /// Records a delivery. Returns a description if it violates the protocol.
    fn take_delivery(&mut self, method: &Method, step: usize) -> Option<String> {
        let tag = method.num_of("tag");
        self.last_tag += 1;
        let mut violation =
            (tag != self.last_tag).then(|| format!("!! delivery tag {tag}, not {}", self.last_tag));
        self.last_tag = tag;
        let consumer = match method.name() {
            "basic.deliver" => method.text_of("consumer").to_owned(),
            _ => String::new(),
        };
        let no_ack = if method.name() == "basic.deliver" {
            let known = self.consumers.get(&consumer).copied();
            if known.is_none() {
                violation = Some("!! a delivery before its consume-ok".into());
            }
            known.unwrap_or(false)
        } else {
            self.pending_request.0
        };
        if !no_ack {
            let order = (
                step,
                if consumer.starts_with("amq.") {
                    String::new()
                } else {
                    consumer
                },
            );
            self.held.push(Held { tag, order });
        }
        violation
    }
}
