//! The requests about streams. Most begin by finding their stream and checking the user's permission.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use leveret_client::ChannelRequest;
use leveret_core::TrackingAction;
use leveret_topology::{Permission, QueueRecord};
use leveret_transport::SessionRequest;

use super::{BrokerRequest, PendingRequest, StageResults, StreamSession, on_channel};
use crate::codec::{StreamRequest, code, key, put_list, put_text};
use crate::definitions::{declare_stream, delete_stream, is_valid_name};
use crate::tasks::StreamTask;
use crate::{SuperStream, stream_arguments};

pub(super) const REFERENCE_BYTES_MAX: usize = 255;
/// One StoreOffset in this many waits until it is applied, which bounds those that are on their way.
const STORES_PER_WAIT: u32 = 256;
/// The kind of offset specification that is an absolute offset.
const OFFSET_TYPE: u16 = 4;

/// The steps of a request's next stage, or its response code.
pub(super) type NextStage = Result<Vec<BrokerRequest>, u16>;

pub(super) fn task(task: StreamTask) -> NextStage {
    Ok(vec![SessionRequest::Task(task)])
}

pub(super) fn find(stream: &str, permission: Permission) -> NextStage {
    task(StreamTask::Find(vec![stream.to_owned()], Some(permission)))
}

/// Runs requests that change the topology.
fn change(requests: Vec<ChannelRequest>) -> NextStage {
    Ok(requests.into_iter().map(on_channel).collect())
}

impl StageResults {
    pub fn stream(&self) -> Result<Arc<QueueRecord>, u16> {
        self.streams
            .first()
            .cloned()
            .unwrap_or(Err(code::NO_STREAM))
    }
}

impl StreamSession {
    /// A StoreOffset runs like a query that has no response.
    pub(super) fn store_offset(&mut self, reference: String, stream: String, offset: u64) {
        let results = StageResults {
            number: Some(offset),
            ..StageResults::default()
        };
        self.start_request(
            key::STORE_OFFSET,
            0,
            StreamRequest::Query { reference, stream },
            results,
        );
    }

    /// Returns the steps of a request's next stage, or responds and returns `None`.
    pub(super) fn next_stage(
        &mut self,
        pending: &mut PendingRequest,
    ) -> Option<Vec<BrokerRequest>> {
        use StreamRequest::{
            Close, ExchangeVersions, Open, PeerProperties, SaslAuthenticate, SaslHandshake,
        };
        if let Close
        | ExchangeVersions { .. }
        | Open(_)
        | PeerProperties(_)
        | SaslAuthenticate { .. }
        | SaslHandshake = pending.request
        {
            return self.next_connection_stage(pending);
        }
        let next = match (pending.results.failure, &pending.request, pending.stage) {
            (Some(_), StreamRequest::CreateSuperStream { .. }, 2) => {
                change(pending.results.super_stream.deletion())
            }
            (Some(failure), ..) => Err(failure),
            _ => self.plan(pending),
        };
        next.map_err(|outcome| self.finish_request(pending, outcome))
            .ok()
    }

    fn plan(&mut self, pending: &PendingRequest) -> NextStage {
        let results = &pending.results;
        match (&pending.request, pending.stage) {
            (
                StreamRequest::DeclarePublisher {
                    id,
                    reference,
                    stream,
                },
                stage,
            ) => self.declare_publisher((*id, reference, stream), stage, results),
            (StreamRequest::DeletePublisher(id), _) => {
                self.send_confirms();
                Err(self
                    .publishers
                    .remove(id)
                    .map_or(code::NO_PUBLISHER, |_| code::OK))
            }
            (StreamRequest::Subscribe(request), stage) => self.subscribe(request, stage, results),
            (StreamRequest::Unsubscribe(id), 0) => {
                let consumer = self
                    .subscriptions
                    .remove(id)
                    .ok_or(code::NO_SUBSCRIPTION)?
                    .consumer;
                Ok(vec![on_channel(ChannelRequest::Cancel { consumer })])
            }
            (StreamRequest::Query { reference, .. }, 0)
                if reference.len() > REFERENCE_BYTES_MAX =>
            {
                Err(code::PRECONDITION_FAILED)
            }
            (
                StreamRequest::Query { stream, .. }
                | StreamRequest::Stats(stream)
                | StreamRequest::ResolveOffset(stream, _),
                0,
            ) => find(stream, Permission::Read),
            (StreamRequest::Query { reference, .. }, 1) => {
                let (action, waits) = match (results.number, pending.key) {
                    (Some(offset), _) => (
                        TrackingAction::StoreOffset(offset),
                        self.next_number().is_multiple_of(STORES_PER_WAIT),
                    ),
                    (_, key::QUERY_OFFSET) => (TrackingAction::QueryOffset, true),
                    _ => (TrackingAction::QuerySequence, true),
                };
                task(StreamTask::Track(
                    results.stream()?,
                    reference.clone(),
                    action,
                    waits,
                ))
            }
            (StreamRequest::Query { .. }, _)
                if pending.key == key::QUERY_OFFSET && results.number.is_none() =>
            {
                Err(code::NO_OFFSET)
            }
            (StreamRequest::Stats(_), 1) => task(StreamTask::Stats(results.stream()?, None)),
            (StreamRequest::ResolveOffset(_, start), 1) => {
                task(StreamTask::Stats(results.stream()?, Some(*start)))
            }
            (StreamRequest::Metadata(_), 1) => task(StreamTask::Locate(
                results.streams.clone(),
                self.peer.uses_tls,
            )),
            (StreamRequest::Create(name, _), 0) if !is_valid_name(name) => {
                Err(code::PRECONDITION_FAILED)
            }
            (StreamRequest::Create(name, _) | StreamRequest::Delete(name), 0) => {
                find(name, Permission::Configure)
            }
            (StreamRequest::Create(name, settings), 1) => change(vec![declare_stream(
                name,
                &stream_arguments(settings).ok_or(code::PRECONDITION_FAILED)?,
            )]),
            (StreamRequest::Create(..), _) if results.stream().is_ok() => Err(code::STREAM_EXISTS),
            (StreamRequest::Delete(_), 1) => change(vec![delete_stream(&results.stream()?.name)]),
            (StreamRequest::Metadata(names), 0) => task(StreamTask::Find(names.clone(), None)),
            (StreamRequest::Partitions(name, _) | StreamRequest::DeleteSuperStream(name), 0) => {
                task(StreamTask::FindSuperStream(name.clone()))
            }
            (StreamRequest::DeleteSuperStream(_), 1) => task(StreamTask::Find(
                results
                    .super_stream
                    .partitions
                    .iter()
                    .map(|(stream, _)| stream.clone())
                    .collect(),
                Some(Permission::Configure),
            )),
            // An exchange that is bound to other kinds of queue is not a super stream.
            (StreamRequest::DeleteSuperStream(_), 2) => {
                match results.streams.iter().find_map(|found| found.clone().err()) {
                    Some(failure) => Err(failure),
                    None => change(results.super_stream.deletion()),
                }
            }
            (
                StreamRequest::CreateSuperStream {
                    name,
                    partitions,
                    keys,
                    ..
                },
                0,
            ) => {
                let wanted = SuperStream {
                    name: name.clone(),
                    partitions: partitions
                        .iter()
                        .cloned()
                        .zip(keys.iter().cloned())
                        .collect(),
                };
                if partitions.len() == keys.len() && wanted.is_valid() {
                    task(StreamTask::CheckAbsent(wanted))
                } else {
                    Err(code::PRECONDITION_FAILED)
                }
            }
            (StreamRequest::CreateSuperStream { arguments, .. }, 1) => change(
                results
                    .super_stream
                    .creation(&stream_arguments(arguments).ok_or(code::PRECONDITION_FAILED)?),
            ),
            _ => Err(code::OK),
        }
    }

    fn finish_request(&mut self, pending: &PendingRequest, outcome: u16) {
        let results = &pending.results;
        match &pending.request {
            _ if pending.key == key::STORE_OFFSET => {}
            StreamRequest::Metadata(names) => {
                let (host, port) = (self.peer.host.clone(), self.peer.port);
                self.send(key::METADATA | key::RESPONSE, |out| {
                    put_metadata(out, pending, (&host, port), names)
                });
            }
            StreamRequest::Query { .. } => self.respond(pending, outcome, |out| {
                out.put_u64(results.number.unwrap_or(0))
            }),
            StreamRequest::Partitions(_, wanted) => {
                let all = results.super_stream.partitions.iter();
                let mut streams: Vec<_> = all
                    .filter(|(_, key)| wanted.as_ref().is_none_or(|wanted| wanted == key))
                    .map(|(stream, _)| stream)
                    .collect();
                streams.dedup();
                self.respond(pending, outcome, |out| {
                    put_list(out, &streams, |out, stream| put_text(out, stream))
                });
            }
            StreamRequest::ResolveOffset(..) => self.respond(pending, outcome, |out| {
                out.put_u16(OFFSET_TYPE);
                out.put_u64(
                    results
                        .stats
                        .runs
                        .first()
                        .map_or(results.stats.next, |run| run.offset),
                );
            }),
            StreamRequest::Stats(_) => {
                let view = &results.stats;
                let stats = [
                    ("first_chunk_id", view.first),
                    ("last_chunk_id", view.last_run),
                    ("committed_chunk_id", view.last_run),
                    ("committed_offset", view.end.wrapping_sub(1)),
                ];
                self.respond(pending, outcome, |out| {
                    put_list(
                        out,
                        if outcome == code::OK { &stats } else { &[] },
                        |out, (name, offset)| {
                            put_text(out, name);
                            out.put_u64(if view.first == view.end {
                                u64::MAX
                            } else {
                                *offset
                            });
                        },
                    );
                });
            }
            _ => self.respond(pending, outcome, |_| ()),
        }
        if let StreamRequest::Subscribe(request) = &pending.request {
            self.finish_subscribe(request, results, outcome);
        }
    }
}

/// Names this node as the leader of every stream, so that publishers need not move when a leader changes.
fn put_metadata(
    out: &mut BytesMut,
    pending: &PendingRequest,
    (host, port): (&str, u16),
    names: &[String],
) {
    out.put_u32(pending.correlation);
    let replicas = &pending.results.replicas;
    let others = replicas
        .addresses
        .iter()
        .map(|(host, port)| (host.as_str(), *port));
    put_list(
        out,
        &Vec::from_iter((0..).zip([(host, port)].into_iter().chain(others))),
        |out, &(broker, (host, port))| {
            out.put_u16(broker);
            put_text(out, host);
            out.put_u32(port.into());
        },
    );
    put_list(
        out,
        &names
            .iter()
            .zip(&pending.results.streams)
            .zip(&replicas.of_streams)
            .collect::<Vec<_>>(),
        |out, ((name, found), replicas)| {
            put_text(out, name);
            out.put_u16(found.as_ref().err().copied().unwrap_or(code::OK));
            out.put_u16(if found.is_ok() { 0 } else { u16::MAX });
            put_list(out, replicas, |out, index| out.put_u16(*index as u16 + 1));
        },
    );
}
