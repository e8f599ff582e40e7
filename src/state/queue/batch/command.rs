//! Encoding of one command: an opcode, then its fields. IDs and counts are varints.

use bytes::{BufMut, BytesMut};

use crate::set::{
    Command, IfMissing, NodeFailure, ReceiptClaim, ReceiveOptions, Rewind, TransferAction,
};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ClusterLevel, ConsumerId, Millis, NodeId, Position, QueueId, SessionId};

use super::config::{decode_config, decode_consumer, encode_consumer, put_configuration};
use super::fields::{get_option, get_varint_u32, put_option};
use super::opcodes::*;
use super::outcome::{decode_outcome, encode_outcome};
use super::part::{get_change, put_change};
use super::reader::get_u128;
use super::tracking::{get_action, put_action};

/// Encodes any command except a publish, which the builder writes together with its message.
pub(super) fn encode(out: &mut BytesMut, command: &Command) {
    match command {
        Command::Enqueue(_) | Command::EnqueueDeduplicated(_) => {
            unreachable!("publishes are written with their message")
        }
        Command::Create { queue, config } => put_configuration(out, CREATE, *queue, config),
        Command::Declare {
            queue,
            epoch,
            if_missing,
            config,
        } => {
            put_configuration(out, DECLARE, *queue, config);
            out.put_varint(*epoch);
            out.put_u8(*if_missing as u8);
        }
        Command::Configure { queue, config } => put_configuration(out, CONFIGURE, *queue, config),
        Command::ConfigureAt {
            queue,
            epoch,
            config,
        } => {
            put_configuration(out, CONFIGURE_AT, *queue, config);
            out.put_varint(*epoch);
        }
        Command::Expire { queue } => {
            out.put_u8(EXPIRE);
            out.put_varint(queue.0);
        }
        Command::ShareIndexBudget { shares } => {
            out.put_u8(SHARE_INDEX_BUDGET);
            out.put_u32_le(*shares);
        }
        Command::RequireEpoch { epoch, replaces } => {
            out.put_u8(REQUIRE_EPOCH);
            out.put_varint(*epoch);
            out.put_varint(*replaces);
        }
        Command::Delete {
            queue,
            if_unused,
            if_empty,
        } => {
            out.put_u8(DELETE);
            out.put_varint(queue.0);
            out.put_u8(u8::from(*if_unused) | u8::from(*if_empty) << 1);
        }
        Command::PurgeAll { queue } => {
            out.put_u8(PURGE_ALL);
            out.put_varint(queue.0);
        }
        Command::PurgeWaiting { queue } => {
            out.put_u8(PURGE_WAITING);
            out.put_varint(queue.0);
        }
        Command::Purge { queue } => {
            out.put_u8(PURGE);
            out.put_varint(queue.0);
        }
        Command::Rewind {
            queue,
            to,
            dry_run: dry,
        } => {
            out.put_u8(REWIND);
            out.put_varint(queue.0);
            let time = match to {
                Rewind::Time(time) => Some(time.0),
                Rewind::Undo => None,
            };
            put_option(out, time);
            out.put_flag(*dry);
        }
        Command::Inspect { queue, touch } => {
            out.put_u8(INSPECT);
            out.put_varint(queue.0);
            out.put_flag(*touch);
        }
        Command::Subscribe {
            consumer,
            queue,
            config,
        } => {
            out.put_u8(SUBSCRIBE);
            out.put_varint(consumer.0);
            out.put_varint(queue.0);
            encode_consumer(out, config);
        }
        Command::Unsubscribe { consumer } => {
            out.put_u8(UNSUBSCRIBE);
            out.put_varint(consumer.0);
        }
        Command::SetCredit {
            consumer,
            until,
            drain,
        } => {
            out.put_u8(SET_CREDIT);
            out.put_varint(consumer.0);
            out.put_varint(*until);
            out.put_flag(*drain);
        }
        Command::Annotate {
            consumer,
            no,
            annotations,
        } => {
            out.put_u8(ANNOTATE);
            out.put_varint(consumer.0);
            out.put_varint(*no);
            super::put_annotations(out, annotations);
        }
        Command::ChangeByKey(queue, key, change, Some(from)) => {
            out.put_u8(CHANGE_BY_KEY_FROM);
            crate::set::put_stored(out, &((*queue, *key, *change), *from));
        }
        Command::ChangeByKey(queue, key, change, None) => {
            out.put_u8(CHANGE_BY_KEY);
            crate::set::put_stored(out, &(*queue, *key, *change));
        }
        Command::Mqtt(queue, action) => {
            out.put_u8(MQTT);
            out.put_varint(queue.0);
            out.put_blob(&action.encode());
        }
        Command::DelayRequeue {
            consumer,
            no,
            delay,
        } => {
            out.put_u8(DELAY_REQUEUE);
            [consumer.0, *no, delay.0]
                .into_iter()
                .for_each(|number| out.put_varint(number));
        }
        Command::TrackStream { queue, change } => {
            out.put_u8(TRACK_STREAM);
            out.put_varint(queue.0);
            out.put_blob(change.0.as_bytes());
            put_action(out, change.1);
        }
        Command::Grant { consumer, add } => {
            out.put_u8(GRANT);
            out.put_varint(consumer.0);
            out.put_varint(u64::from(*add));
        }
        Command::LimitChannel {
            session,
            channel,
            limit,
        } => {
            out.put_u8(LIMIT_CHANNEL);
            out.put_varint(session.0);
            out.put_u16_le(*channel);
            out.put_varint(u64::from(*limit));
        }
        Command::Get {
            queue,
            holder,
            session,
            channel,
            no_ack,
        } => {
            out.put_u8(GET);
            out.put_varint(queue.0);
            out.put_varint(holder.0);
            out.put_varint(session.0);
            out.put_u16_le(*channel);
            out.put_flag(*no_ack);
        }
        Command::Settle {
            consumer,
            first,
            last,
            outcome,
        } => {
            out.put_u8(SETTLE);
            out.put_varint(consumer.0);
            out.put_varint(*first);
            out.put_varint(last - first);
            encode_outcome(out, *outcome);
        }
        Command::SettleByReceipt {
            consumer,
            no,
            outcome,
            claim,
        } => {
            out.put_u8(match claim {
                Some(_) => SETTLE_BY_RECEIPT_CLAIMED,
                None => SETTLE_BY_RECEIPT,
            });
            out.put_varint(consumer.0);
            out.put_varint(*no);
            encode_outcome(out, *outcome);
            if let Some(claim) = claim {
                out.put_u64_le(claim.position.0);
                out.put_varint(claim.at.0);
            }
        }
        Command::Pick {
            queue,
            holder,
            session,
            take,
            positions,
        } => {
            out.put_u8(PICK);
            out.put_varint(queue.0);
            out.put_varint(holder.0);
            out.put_varint(session.0);
            out.put_flag(*take);
            out.put_varint(positions.len() as u64);
            positions
                .iter()
                .for_each(|position| out.put_u64_le(position.0));
        }
        Command::Receive { queue, options } => {
            out.put_u8(RECEIVE);
            out.put_varint(queue.0);
            out.put_varint(u64::from(options.count));
            out.put_varint(options.bytes);
            put_option(out, options.visibility.map(|visibility| visibility.0));
            out.put_flag(options.wait);
        }
        Command::CloseSession { session, channel } => {
            out.put_u8(CLOSE_SESSION);
            out.put_varint(session.0);
            out.put_u16_le(channel.unwrap_or(0));
        }
        Command::OpenPipe => out.put_u8(OPEN_PIPE),
        Command::DeadLetterAccepted { queue, id, target } => {
            out.put_u8(DEAD_LETTER_ACCEPTED);
            out.put_varint(queue.0);
            out.put_varint(*id);
            out.put_varint(target.0);
        }
        Command::DeadLettered { queue, id } => {
            out.put_u8(DEAD_LETTERED);
            out.put_varint(queue.0);
            out.put_varint(*id);
        }
        Command::ReadAhead { consumer, count } => {
            out.put_u8(READ_AHEAD);
            out.put_varint(consumer.0);
            out.put_varint(u64::from(*count));
        }
        Command::Detach { consumer } => {
            out.put_u8(DETACH);
            out.put_varint(consumer.0);
        }
        Command::AnnounceSend { consumer, until } => {
            out.put_u8(ANNOUNCE_SEND);
            out.put_varint(consumer.0);
            out.put_varint(*until);
        }
        Command::Recall { consumer, first } => {
            out.put_u8(RECALL);
            out.put_varint(consumer.0);
            out.put_varint(*first);
        }
        Command::OpenPool { .. } | Command::ResizePool { .. } | Command::Claim { .. } => {
            super::pool::put(out, command)
        }
        Command::ChangePart {
            queue,
            epoch,
            change,
        } => {
            out.put_u8(CHANGE_PART);
            out.put_varint(queue.0);
            out.put_varint(*epoch);
            put_change(out, change);
        }
        Command::InspectPart { queue } => {
            out.put_u8(INSPECT_PART);
            out.put_varint(queue.0);
        }
        Command::ExportWindow { queue, after } => {
            out.put_u8(EXPORT_WINDOW);
            out.put_varint(queue.0);
            out.put_flag(after.is_some());
            after.iter().for_each(|name| out.put_u128_le(*name));
        }
        Command::ExportForwarded { queue } => {
            out.put_u8(EXPORT_FORWARDED);
            out.put_varint(queue.0);
        }
        Command::Tick => out.put_u8(TICK),
        Command::AcknowledgeResults { index } => {
            out.put_u8(ACKNOWLEDGE_RESULTS);
            out.put_varint(*index);
        }
        Command::Retire { queue } => {
            out.put_u8(RETIRE);
            out.put_varint(queue.0);
        }
        Command::CloseNode {
            node,
            incarnation,
            returns,
        } => {
            out.put_u8(CLOSE_NODE);
            out.put_varint(node.0);
            out.put_varint(*incarnation);
            out.put_varint(*returns);
        }
        Command::NodeFailed {
            node,
            incarnation,
            failure,
        } => {
            out.put_u8(NODE_FAILED);
            out.put_varint(node.0);
            out.put_varint(*incarnation);
            out.put_flag(*failure == NodeFailure::Dead);
        }
        Command::Transfer(queue, action) => {
            out.put_u8(TRANSFER);
            out.put_varint(queue.0);
            out.put_blob(&action.encode());
        }
        Command::NodeReturned => out.put_u8(NODE_RETURNED),
        Command::EnableLevel { level } => {
            out.put_u8(ENABLE_LEVEL);
            out.put_u8(level.0);
        }
    }
}

/// Decodes the fields that [`encode`] wrote after the opcode. Returns `None` for an unknown opcode.
pub(super) fn decode(opcode: u8, reader: &mut Reader<'_>) -> Result<Option<Command>, Truncated> {
    Ok(Some(match opcode {
        CREATE => Command::Create {
            queue: get_queue(reader)?,
            config: decode_config(reader)?,
        },
        DECLARE => Command::Declare {
            queue: get_queue(reader)?,
            config: decode_config(reader)?,
            epoch: reader.varint()?,
            if_missing: match reader.u8()? {
                0 => IfMissing::CreateUnlessDeleted,
                1 => IfMissing::Create,
                2 => IfMissing::OnlyReport,
                _ => return Err(Truncated),
            },
        },
        CONFIGURE_AT => Command::ConfigureAt {
            queue: get_queue(reader)?,
            config: decode_config(reader)?,
            epoch: reader.varint()?,
        },
        EXPIRE => Command::Expire {
            queue: get_queue(reader)?,
        },
        SHARE_INDEX_BUDGET => Command::ShareIndexBudget {
            shares: reader.u32()?,
        },
        REQUIRE_EPOCH => Command::RequireEpoch {
            epoch: reader.varint()?,
            replaces: reader.varint()?,
        },
        CONFIGURE => Command::Configure {
            queue: get_queue(reader)?,
            config: decode_config(reader)?,
        },
        DELETE => {
            let queue = get_queue(reader)?;
            let flags = reader.u8()?;
            Command::Delete {
                queue,
                if_unused: flags & 1 != 0,
                if_empty: flags & 2 != 0,
            }
        }
        PURGE_ALL => Command::PurgeAll {
            queue: get_queue(reader)?,
        },
        PURGE_WAITING => Command::PurgeWaiting {
            queue: get_queue(reader)?,
        },
        PURGE => Command::Purge {
            queue: get_queue(reader)?,
        },
        REWIND => Command::Rewind {
            queue: get_queue(reader)?,
            to: get_option(reader)?.map_or(Rewind::Undo, |time| Rewind::Time(Millis(time))),
            dry_run: reader.flag()?,
        },
        INSPECT => Command::Inspect {
            queue: get_queue(reader)?,
            touch: reader.flag()?,
        },
        SUBSCRIBE => Command::Subscribe {
            consumer: ConsumerId(reader.varint()?),
            queue: get_queue(reader)?,
            config: decode_consumer(reader)?,
        },
        UNSUBSCRIBE => Command::Unsubscribe {
            consumer: ConsumerId(reader.varint()?),
        },
        SET_CREDIT => Command::SetCredit {
            consumer: ConsumerId(reader.varint()?),
            until: reader.varint()?,
            drain: reader.flag()?,
        },
        ANNOTATE => Command::Annotate {
            consumer: ConsumerId(reader.varint()?),
            no: reader.varint()?,
            annotations: super::get_annotations(reader)?,
        },
        CHANGE_BY_KEY => {
            let (queue, key, change) = crate::set::get_stored(reader)?;
            Command::ChangeByKey(queue, key, change, None)
        }
        CHANGE_BY_KEY_FROM => {
            let ((queue, key, change), from) = crate::set::get_stored(reader)?;
            Command::ChangeByKey(queue, key, change, Some(from))
        }
        MQTT => Command::Mqtt(
            get_queue(reader)?,
            Box::new(crate::set::mqtt::MqttAction::decode(reader.blob()?).ok_or(Truncated)?),
        ),
        DELAY_REQUEUE => Command::DelayRequeue {
            consumer: ConsumerId(reader.varint()?),
            no: reader.varint()?,
            delay: Millis(reader.varint()?),
        },
        TRACK_STREAM => Command::TrackStream {
            queue: get_queue(reader)?,
            change: Box::new((reader.text()?, get_action(reader)?)),
        },
        GRANT => Command::Grant {
            consumer: ConsumerId(reader.varint()?),
            add: get_varint_u32(reader)?,
        },
        LIMIT_CHANNEL => Command::LimitChannel {
            session: SessionId(reader.varint()?),
            channel: reader.u16()?,
            limit: get_varint_u32(reader)?,
        },
        GET => Command::Get {
            queue: get_queue(reader)?,
            holder: ConsumerId(reader.varint()?),
            session: SessionId(reader.varint()?),
            channel: reader.u16()?,
            no_ack: reader.flag()?,
        },
        SETTLE => {
            let consumer = ConsumerId(reader.varint()?);
            let first = reader.varint()?;
            let last = first.checked_add(reader.varint()?).ok_or(Truncated)?;
            Command::Settle {
                consumer,
                first,
                last,
                outcome: decode_outcome(reader)?,
            }
        }
        SETTLE_BY_RECEIPT | SETTLE_BY_RECEIPT_CLAIMED => Command::SettleByReceipt {
            consumer: ConsumerId(reader.varint()?),
            no: reader.varint()?,
            outcome: decode_outcome(reader)?,
            claim: match opcode {
                SETTLE_BY_RECEIPT => None,
                _ => Some(ReceiptClaim {
                    position: Position(reader.u64()?),
                    at: Millis(reader.varint()?),
                }),
            },
        },
        PICK => Command::Pick {
            queue: get_queue(reader)?,
            holder: ConsumerId(reader.varint()?),
            session: SessionId(reader.varint()?),
            take: reader.flag()?,
            positions: {
                let mut positions = Vec::new();
                for _ in 0..reader.varint()? {
                    positions.push(Position(reader.u64()?));
                }
                positions
            },
        },
        RECEIVE => Command::Receive {
            queue: get_queue(reader)?,
            options: ReceiveOptions {
                count: get_varint_u32(reader)?,
                bytes: reader.varint()?,
                visibility: get_option(reader)?.map(Millis),
                wait: reader.flag()?,
            },
        },
        CLOSE_SESSION => {
            let session = SessionId(reader.varint()?);
            let channel = reader.u16()?;
            Command::CloseSession {
                session,
                channel: (channel != 0).then_some(channel),
            }
        }
        OPEN_PIPE => Command::OpenPipe,
        DEAD_LETTER_ACCEPTED => Command::DeadLetterAccepted {
            queue: get_queue(reader)?,
            id: reader.varint()?,
            target: get_queue(reader)?,
        },
        DEAD_LETTERED => Command::DeadLettered {
            queue: get_queue(reader)?,
            id: reader.varint()?,
        },
        READ_AHEAD => Command::ReadAhead {
            consumer: ConsumerId(reader.varint()?),
            count: get_varint_u32(reader)?,
        },
        DETACH => Command::Detach {
            consumer: ConsumerId(reader.varint()?),
        },
        ANNOUNCE_SEND => Command::AnnounceSend {
            consumer: ConsumerId(reader.varint()?),
            until: reader.varint()?,
        },
        RECALL => Command::Recall {
            consumer: ConsumerId(reader.varint()?),
            first: reader.varint()?,
        },
        OPEN_POOL | RESIZE_POOL | CLAIM | CLAIM_RUN => super::pool::get(opcode, reader)?,
        CHANGE_PART => Command::ChangePart {
            queue: get_queue(reader)?,
            epoch: reader.varint()?,
            change: get_change(reader)?,
        },
        INSPECT_PART => Command::InspectPart {
            queue: get_queue(reader)?,
        },
        EXPORT_WINDOW => Command::ExportWindow {
            queue: get_queue(reader)?,
            after: reader.flag()?.then(|| get_u128(reader)).transpose()?,
        },
        EXPORT_FORWARDED => Command::ExportForwarded {
            queue: get_queue(reader)?,
        },
        TICK => Command::Tick,
        ACKNOWLEDGE_RESULTS => Command::AcknowledgeResults {
            index: reader.varint()?,
        },
        RETIRE => Command::Retire {
            queue: get_queue(reader)?,
        },
        CLOSE_NODE => Command::CloseNode {
            node: NodeId(reader.varint()?),
            incarnation: reader.varint()?,
            returns: reader.varint()?,
        },
        NODE_FAILED => Command::NodeFailed {
            node: NodeId(reader.varint()?),
            incarnation: reader.varint()?,
            failure: if reader.flag()? {
                NodeFailure::Dead
            } else {
                NodeFailure::Silent
            },
        },
        TRANSFER => {
            let queue = get_queue(reader)?;
            TransferAction::decode(reader.blob()?)?.on(queue)
        }
        NODE_RETURNED => Command::NodeReturned,
        ENABLE_LEVEL => Command::EnableLevel {
            level: ClusterLevel(reader.u8()?),
        },
        _ => return Ok(None),
    }))
}

fn get_queue(reader: &mut Reader<'_>) -> Result<QueueId, Truncated> {
    reader.varint().map(QueueId)
}
