//! The retained messages for new subscriptions. They are read a page at a time, in the order of their topics.
//!
//! A persistent session stores the first topic that is not acknowledged, and continues there after a reconnect.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use leveret_base::{Clock, Limit, Timestamp, WallClock};
use leveret_client::SourceSequence;
use leveret_core::mqtt::MqttMessage;
use leveret_transport::SessionRequest;

use super::{DeliveryOrigin, MatchedOptions, MqttRequest, MqttSession, OutboundState};
use crate::codec::SubscriptionOptions;
use crate::codec::encode::OutgoingPublish;
use crate::flows::RetainedPosition;
use crate::message::{NativeSection, qos_of};
use crate::store::RetainedPage;
use crate::subscription::MqttSubscription;
use crate::tasks::MqttTask;
use crate::topic::literal_prefix;

/// The most topics that are remembered to keep an outdated retained message from following a live one.
const NEWER_TOPICS_MAX: usize = 10_000;
const SCANS_MAX: usize = 20_000;
const SCANS_PER_READ_MAX: Limit<usize> = Limit::new(64, 1);
/// The source in the identity of a retained message. No queue has it.
const RETAINED_SOURCE: u128 = u128::MAX;

pub(super) fn is_retained(identity: SourceSequence) -> bool {
    identity.source == RETAINED_SOURCE
}

/// One subscription's pass over the retained messages.
struct RetainedScan {
    filter: Box<str>,
    options: SubscriptionOptions,
    /// The subscription's number.
    number: u64,
    /// Its messages that have been read and not sent.
    page: VecDeque<(MqttMessage, Option<Timestamp>)>,
    /// The topic at which its next page starts.
    next: Option<String>,
    /// The number of its next messages that an earlier connection has sent.
    duplicates: usize,
}

#[derive(Default)]
pub(super) struct RetainedBacklog {
    scans: VecDeque<RetainedScan>,

    /// The identities, filters and topics of a persistent session's unacknowledged messages, oldest first.
    unacknowledged: VecDeque<(SourceSequence, Box<str>, String)>,
    is_reading: bool,
    /// Whether a SUBACK is outstanding.
    is_subscribing: bool,
    /// The topics whose newer retained message has been delivered live, each with the number of the last subscription at that time.
    newer_topics: BTreeMap<String, u64>,
}

impl RetainedBacklog {
    fn drop_finished_scans(&mut self) {
        let is_finished = |scan: &mut RetainedScan| scan.page.is_empty() && scan.next.is_none();
        while self.scans.pop_front_if(is_finished).is_some() {}
    }
}

impl OutboundState {
    pub fn begin_subscribing(&mut self) {
        self.retained.get_or_insert_default().is_subscribing = true;
    }

    pub fn end_subscribing(&mut self) {
        self.retained
            .iter_mut()
            .for_each(|retained| retained.is_subscribing = false);
    }

    /// Queues a subscription's retained messages: all of them, or those from a stored position on.
    pub fn request_retained(
        &mut self,
        subscription: &MqttSubscription,
        from: Option<&RetainedPosition>,
    ) {
        let scans = &mut self.retained.get_or_insert_default().scans;
        let (first, duplicates) = from.map_or((literal_prefix(&subscription.name), 0), |from| {
            (&from.topic, from.sent)
        });
        if scans.len() < SCANS_MAX {
            scans.push_back(RetainedScan {
                filter: subscription.name.clone(),
                options: subscription.options,
                number: subscription.number,
                page: VecDeque::new(),
                next: Some(first.to_owned()),
                duplicates,
            });
        }
    }

    pub fn add_retained(&mut self, pages: Vec<RetainedPage>) {
        if let Some(retained) = &mut self.retained {
            retained.is_reading = false;
            for (scan, page) in retained.scans.iter_mut().zip(pages) {
                scan.page = page.messages.into();
                scan.next = page.next;
            }
            retained.drop_finished_scans();
        }
    }

    pub fn has_retained(&self) -> bool {
        self.retained
            .as_ref()
            .and_then(|retained| retained.scans.front())
            .is_some_and(|scan| !scan.page.is_empty())
    }

    pub fn is_reading_retained(&self) -> bool {
        self.retained
            .as_ref()
            .is_some_and(|retained| retained.is_reading)
    }

    /// Returns whether positions should be stored now, given whether they are. A subscription without retained messages causes no write.
    pub fn wants_retained_positions(&self, are_stored: bool) -> bool {
        self.retained
            .as_ref()
            .is_some_and(|retained| are_stored || !retained.unacknowledged.is_empty())
    }

    /// Returns the positions from which the subscriptions with QoS 1 or 2 would continue after a reconnect.
    pub fn retained_positions(&self) -> Vec<RetainedPosition> {
        let (Some(retained), mut positions) = (&self.retained, Vec::<RetainedPosition>::new())
        else {
            return Vec::new();
        };
        for (_, filter, topic) in &retained.unacknowledged {
            match positions.last_mut().filter(|last| last.filter == *filter) {
                Some(last) => last.sent += 1,
                None => positions.push(RetainedPosition {
                    filter: filter.clone(),
                    topic: topic.clone(),
                    sent: 1,
                }),
            }
        }
        for (at, scan) in retained
            .scans
            .iter()
            .enumerate()
            .filter(|(_, scan)| scan.options.qos > 0)
        {
            let is_started = at == 0
                && positions
                    .last()
                    .is_some_and(|last| last.filter == scan.filter);
            let unsent = scan.page.front().map(|(message, _)| &message.topic);
            if let Some(topic) = unsent.or(scan.next.as_ref()).filter(|_| !is_started) {
                positions.push(RetainedPosition {
                    filter: scan.filter.clone(),
                    topic: topic.clone(),
                    sent: scan.duplicates,
                });
            }
        }
        positions
    }

    pub(super) fn note_live_retained(&mut self, topic: &str, last_subscription: u64) {
        if let Some(retained) = self
            .retained
            .as_mut()
            .filter(|retained| retained.newer_topics.len() < NEWER_TOPICS_MAX)
        {
            retained
                .newer_topics
                .insert(topic.to_owned(), last_subscription);
        }
    }

    pub(super) fn acknowledge_retained(&mut self, identity: Option<SourceSequence>) {
        if let Some((retained, identity)) = self.retained.as_mut().zip(identity) {
            retained
                .unacknowledged
                .retain(|(sent, ..)| *sent != identity);
        }
    }

    /// Returns the request that reads the next page, if the last one has been sent.
    pub(super) fn next_retained_request(&mut self) -> Option<MqttRequest> {
        let retained = self
            .retained
            .as_mut()
            .filter(|retained| !retained.is_subscribing && !retained.is_reading)?;
        if let Some(scan) = retained.scans.front() {
            if !scan.page.is_empty() {
                return None;
            }
            // A filter that has needed a second page will probably fill this one too.
            let count = if scan.next.as_deref() == Some(literal_prefix(&scan.filter)) {
                SCANS_PER_READ_MAX.get()
            } else {
                1
            };
            let searches = retained
                .scans
                .iter()
                .take(count)
                .map_while(|scan| Some((scan.filter.to_string(), scan.next.clone()?)));
            retained.is_reading = true;
            return Some(SessionRequest::Task(MqttTask::ReadRetained(
                searches.collect(),
            )));
        }
        if retained.unacknowledged.is_empty() {
            self.retained = None;
        }
        None
    }
}

impl MqttSession {
    /// Offers the next retained message, and returns whether there was one that had room.
    pub(super) fn send_retained(&mut self) -> bool {
        let has_offered = self.offer_retained();
        if let Some(retained) = &mut self.outbound.retained {
            retained.drop_finished_scans();
        }
        has_offered
    }

    fn offer_retained(&mut self) -> bool {
        let has_room = self.io.output.has_room()
            && self.gated.is_empty()
            && self.outbound.in_flight.len() < self.outbound.window.into();
        let Some(retained) = self.outbound.retained.as_mut().filter(|_| has_room) else {
            return false;
        };
        let Some(((message, expires_at), scan)) = retained
            .scans
            .front_mut()
            .and_then(|scan| Some((scan.page.pop_front()?, scan)))
        else {
            return false;
        };
        let expiry_s = expires_at.map(|at| {
            u32::try_from(at.since(WallClock.now()).0.div_ceil(1000)).unwrap_or(u32::MAX)
        });
        let number = BuildHasherDefault::<DefaultHasher>::default().hash_one((
            &scan.filter,
            &message.topic,
            &message.body,
        ));
        let identity = SourceSequence {
            source: RETAINED_SOURCE,
            number,
        };
        let is_in_flight = retained
            .unacknowledged
            .iter()
            .any(|(sent, ..)| *sent == identity);
        if expiry_s == Some(0)
            || is_in_flight
            || retained
                .newer_topics
                .get(&message.topic)
                .is_some_and(|last| *last >= scan.number)
        {
            return true;
        }
        let (section, mut matched, filter) = (
            NativeSection::of(&message.properties),
            MatchedOptions::default(),
            scan.filter.clone(),
        );
        matched.add(scan.options);
        let qos = matched.qos.min(qos_of(&message.properties, &section));
        let is_duplicate = qos > 0 && scan.duplicates > 0;
        scan.duplicates -= usize::from(is_duplicate);
        let properties =
            self.outgoing_properties(matched.properties, &message.properties, &section, expiry_s);
        let publish = OutgoingPublish {
            topic: &message.topic,
            qos,
            retain: true,
            is_duplicate,
            properties: properties.as_deref(),
            payload: &message.body,
        };
        let is_tracked =
            self.is_persistent && qos > 0 && publish.size() <= self.packet_bytes_max as usize;
        if let Some(retained) = self.outbound.retained.as_mut().filter(|_| is_tracked) {
            retained
                .unacknowledged
                .push_back((identity, filter, message.topic.clone()));
        }
        self.send_publish(
            &publish,
            DeliveryOrigin {
                lease: None,
                identity: is_tracked.then_some(identity),
            },
            true,
        );
        true
    }
}
