//! The lookups, tracking operations and waits that a session requests.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;

use leveret_base::{BrokerError, ConsumerId, ErrorCode, QueueId};
use leveret_core::{
    Broker, ClientHandle, ReadFrom, StreamQuery, StreamStart, StreamView, TrackingAction,
    TrackingResult,
};
use leveret_runtime::BoxedTask;
use leveret_topology::{Permission, Principal, QueueKind, QueueRecord, Resource, Topology};

use crate::codec::code;
use crate::{StreamSession, SuperStream};

/// The interval at which a member of a group checks whose turn it is, unless its node's replica tells it sooner.
const TURN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The same while the turn is passing to it.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time in which a client must answer a ConsumerUpdate.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);

/// A stream, or the response code for not having it.
pub type FoundStream = Result<Arc<QueueRecord>, u16>;

/// The other nodes that serve stream clients and have replicas of some streams.
#[derive(Default)]
pub struct StreamReplicas {
    pub(crate) addresses: Vec<(String, u16)>,
    /// For each stream, indexes into `addresses`.
    pub(crate) of_streams: Vec<Vec<usize>>,
}

/// A member of a single active consumer group.
#[derive(Debug)]
pub struct GroupMember {
    pub(crate) stream: Arc<QueueRecord>,
    pub(crate) group: String,
    pub(crate) consumer: ConsumerId,
    /// The stream's index in its super stream, or 0.
    pub(crate) partition: u32,
}

impl GroupMember {
    /// Applies an action for its consumer to its group.
    async fn track(
        &self,
        broker: &Broker,
        action: fn(ConsumerId) -> TrackingAction,
    ) -> Option<TrackingResult> {
        let tracked = broker.track_stream(&self.stream, &self.group, action(self.consumer));
        tracked.await.ok()
    }
}

/// An operation that a session requests. Those with a member end when its subscription does.
pub enum StreamTask {
    /// Finds streams for which the user has this permission, or else any.
    Find(Vec<String>, Option<Permission>),
    /// Reads or changes an offset or a publisher. Without the flag, it ends as soon as the command is on its way.
    Track(Arc<QueueRecord>, String, TrackingAction, bool),
    /// Reads a stream's offsets, and the run at which a subscription would start.
    Stats(Arc<QueueRecord>, Option<StreamStart>),
    /// Finds the other nodes that have replicas of these streams, for a client with or without TLS.
    Locate(Vec<FoundStream>, bool),
    /// Reads a super stream.
    FindSuperStream(String),
    /// Checks that no part of a super stream exists.
    CheckAbsent(SuperStream),
    /// Checks that the user may still publish to a stream.
    CheckPublisher(String),
    /// Waits until a stream is deleted.
    AwaitDeletion(QueueId),
    /// Waits until a member has become active, after it has resigned if the flag is set.
    AwaitTurn(Weak<GroupMember>, bool),
    /// Waits until it is another member's turn.
    AwaitDisplacement(Weak<GroupMember>),
    /// Waits for the timeout of the ConsumerUpdate with this correlation ID.
    AwaitUpdateTimeout(u32),
}

/// The result of a [`StreamTask`]. The first six answer a request's step.
pub enum StreamTaskResult {
    Streams(Vec<FoundStream>),
    Tracked(Option<u64>),
    Stats(StreamView),
    Replicas(StreamReplicas),
    SuperStream(SuperStream),
    /// A response code.
    Failed(u16),
    /// The response code, if the user may not publish.
    PublisherChecked(Option<u16>),
    Deleted(QueueId),
    /// A consumer must become active, or else inactive.
    Turn(ConsumerId, bool),
    UpdateTimeout(u32),
    Abandoned,
}

async fn find(
    broker: &Broker,
    (user, vhost): (&Principal, &str),
    name: &str,
    permission: Option<Permission>,
) -> FoundStream {
    let check = |topology: &Topology| match permission {
        Some(permission) => {
            topology
                .access(user)
                .check_permission(vhost, Resource::Queue(name), permission)
        }
        None => topology
            .access(user)
            .check_any_permission(vhost, Resource::Queue(name)),
    };
    let find = |topology: &Topology| {
        check(topology)?;
        let record = topology
            .shared_queue(vhost, name)
            .filter(|record| record.kind == QueueKind::Stream);
        record
            .cloned()
            .ok_or_else(|| BrokerError::new(ErrorCode::NotFound, "no such stream"))
    };
    broker
        .authorized(user, find)
        .await
        .map_err(|error| match error.code {
            ErrorCode::NotFound => code::NO_STREAM,
            ErrorCode::ResourceError => code::STREAM_UNAVAILABLE,
            _ => code::ACCESS_REFUSED,
        })
}

/// Fails with `failure` only if the topology's lease proves that `find` has no result.
async fn find_super_stream(
    broker: &Broker,
    user: &Principal,
    find: impl Fn(&Topology) -> Option<SuperStream>,
    failure: u16,
) -> StreamTaskResult {
    let missing = || BrokerError::new(ErrorCode::NotFound, "no such super stream");
    let found = broker.authorized(user, |topology| find(topology).ok_or_else(missing));
    match found.await {
        Ok(found) => StreamTaskResult::SuperStream(found),
        Err(error) if error.code == ErrorCode::NotFound => StreamTaskResult::Failed(failure),
        Err(_) => StreamTaskResult::Failed(code::STREAM_UNAVAILABLE),
    }
}

/// Waits until a member becomes active, or with `is_active` until it must resign. Returns `None` if the member has left.
async fn await_turn(
    broker: &Broker,
    member: &Weak<GroupMember>,
    is_active: bool,
) -> Option<StreamTaskResult> {
    loop {
        let member = member.upgrade()?;
        let (stream, consumer) = (&member.stream, member.consumer);
        let query = StreamQuery {
            member: Some((member.group.clone(), consumer)),
            ..StreamQuery::new(stream.id)
        };
        let changed = broker.turn_changed(stream.id);
        let view = broker.view_stream(stream.set(), &query).await;
        let is_next = !is_active && view.as_ref().is_some_and(|view| view.is_chosen);
        let is_due = match view {
            Some(view) if is_active => !view.is_chosen,
            Some(view) if view.may_activate => {
                member.track(broker, TrackingAction::Activate).await? == TrackingResult::Done
            }
            _ => false,
        };
        if is_due {
            return Some(StreamTaskResult::Turn(consumer, !is_active));
        }
        _ = tokio::time::timeout(
            if is_next {
                HANDOVER_CHECK_INTERVAL
            } else {
                TURN_CHECK_INTERVAL
            },
            changed,
        )
        .await;
    }
}

async fn locate(broker: &Broker, streams: &[FoundStream], tls: bool) -> StreamReplicas {
    let members: Vec<_> = streams
        .iter()
        .map(|found| {
            found
                .as_ref()
                .map(|stream| broker.replica_nodes(stream).1)
                .unwrap_or_default()
        })
        .collect();
    let ask = |node| async move { Some((node, broker.stream_address_of(node, tls).await?)) };
    let found = join_all(BTreeSet::from_iter(members.concat()).into_iter().map(ask)).await;
    let (nodes, addresses): (Vec<_>, _) = found.into_iter().flatten().unzip();
    let of_streams = members
        .iter()
        .map(|members| {
            members
                .iter()
                .filter_map(|node| nodes.binary_search(node).ok())
                .collect()
        })
        .collect();
    StreamReplicas {
        addresses,
        of_streams,
    }
}

async fn run(
    broker: &Broker,
    (user, vhost): (&Principal, &str),
    task: StreamTask,
) -> Option<StreamTaskResult> {
    let topology = broker.topology();
    Some(match task {
        StreamTask::Find(names, permission) => {
            let mut found = Vec::new();
            for name in names {
                found.push(find(broker, (user, vhost), &name, permission).await);
            }
            StreamTaskResult::Streams(found)
        }
        StreamTask::Track(stream, name, action, false) => {
            broker.send_tracking(&stream, &name, action).await;
            StreamTaskResult::Tracked(None)
        }
        StreamTask::Track(stream, name, action, true) => {
            match broker.track_stream(&stream, &name, action).await {
                Ok(TrackingResult::Found(number)) => StreamTaskResult::Tracked(Some(number)),
                Ok(TrackingResult::Refused) if matches!(action, TrackingAction::Join(..)) => {
                    StreamTaskResult::Failed(code::PRECONDITION_FAILED)
                }
                Ok(TrackingResult::Done | TrackingResult::Refused) => {
                    StreamTaskResult::Tracked(None)
                }
                Ok(TrackingResult::NoStream) => StreamTaskResult::Failed(code::NO_STREAM),
                Err(_) => StreamTaskResult::Failed(code::STREAM_UNAVAILABLE),
            }
        }
        StreamTask::Locate(streams, tls) => {
            StreamTaskResult::Replicas(locate(broker, &streams, tls).await)
        }
        StreamTask::Stats(stream, start) => {
            let query = StreamQuery {
                from: start.map(ReadFrom::Start),
                ..StreamQuery::new(stream.id)
            };
            let view = broker.view_stream(stream.set(), &query).await;
            view.map_or(
                StreamTaskResult::Failed(code::STREAM_UNAVAILABLE),
                StreamTaskResult::Stats,
            )
        }
        StreamTask::FindSuperStream(name) => {
            let find = |topology: &Topology| SuperStream::find(topology, vhost, &name);
            find_super_stream(broker, user, find, code::NO_STREAM).await
        }
        StreamTask::CheckAbsent(wanted) => {
            let if_absent = |topology: &Topology| {
                (!wanted.exists_partly(topology, vhost)).then(|| wanted.clone())
            };
            find_super_stream(broker, user, if_absent, code::STREAM_EXISTS).await
        }
        StreamTask::CheckPublisher(name) => {
            let found = find(broker, (user, vhost), &name, Some(Permission::Write)).await;
            StreamTaskResult::PublisherChecked(found.err())
        }
        StreamTask::AwaitDeletion(id) => {
            topology
                .until(|topology| topology.queue_by_id(id).is_none())
                .await;
            StreamTaskResult::Deleted(id)
        }
        StreamTask::AwaitTurn(member, resigns) => {
            if resigns {
                let member = member.upgrade()?;
                member.track(broker, TrackingAction::Resign).await?;
            }
            await_turn(broker, &member, false).await?
        }
        StreamTask::AwaitDisplacement(member) => await_turn(broker, &member, true).await?,
        StreamTask::AwaitUpdateTimeout(correlation) => {
            tokio::time::sleep(UPDATE_TIMEOUT).await;
            StreamTaskResult::UpdateTimeout(correlation)
        }
    })
}

pub(crate) fn start_task(
    _: &(),
    client: &mut ClientHandle<StreamSession>,
    task: StreamTask,
) -> BoxedTask<StreamTaskResult> {
    let (broker, user, vhost) = (
        Arc::clone(client.broker()),
        client.user().clone(),
        client.vhost().to_owned(),
    );
    Box::pin(async move {
        run(&broker, (&user, &vhost), task)
            .await
            .unwrap_or(StreamTaskResult::Abandoned)
    })
}
