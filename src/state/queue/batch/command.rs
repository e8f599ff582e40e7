//! The encoding of one command: an opcode, then its fields.

use super::config::ConfigFormat;
use crate::set::{
    AnnotationsFormat, Command, IfMissing, NodeFailure, Outcome, PartChange, ReceiptClaim,
    ReceiveOptions, Rewind, SendState, TrackingAction,
};
use leveret_base::coding::{
    Bits, Boxed, CodecError, DefaultIsNone, Fixed, Format, List, Maybe, Nested, Plain, PlusOne,
    Raw, Reader, Stored, Writer,
};
use leveret_base::{ConsumerId, Timestamp};
use leveret_base::{fields, variants};

/// The opcode of a publish, which the builder writes together with its message.
pub(super) const PUBLISH: u8 = 1;
/// The opcode of a command of the topology.
pub(super) const OPAQUE: u8 = 2;
const CHANGE_BY_KEY: u8 = 54;
const CHANGE_BY_KEY_FROM: u8 = 57;

/// Every command but a change by key.
struct ByOpcode;

// Opcode 18 is retired: it was an unconditional `CloseNode`.
variants!(ByOpcode for Command {
    3 => Create { queue, config as Boxed<ConfigFormat> },
    4 => Configure { queue, config as Boxed<ConfigFormat> },
    5 => Delete { queue, if_unused + if_empty as Bits },
    6 => Purge { queue },
    7 => Inspect { queue, touch },
    8 => Subscribe { consumer, queue, config },
    9 => Unsubscribe { consumer },
    10 => Grant { consumer, add },
    11 => LimitChannel { session, channel as Fixed, limit },
    12 => Get { queue, holder, session, channel as Fixed, no_ack },
    13 => Settle { consumer, first + last as Span, outcome },
    14 => CloseSession { session, channel as DefaultIsNone<Fixed> },
    15 => OpenPipe,
    16 => DeadLettered { queue, id },
    17 => Tick,
    19 => Retire { queue },
    20 => CloseNode { node, incarnation, returns },
    21 => NodeReturned,
    22 => EnableLevel { level },
    23 => Rewind { queue, to, dry_run },
    25 => Receive { queue, options },
    27 => Pick { queue, holder, session, take, positions as List<Fixed> },
    28 => ReadAhead { consumer, count },
    29 => Recall { consumer, first },
    30 => ChangePart { queue, epoch, change },
    31 => InspectPart { queue },
    32 => ExportWindow { queue, after },
    33 => PurgeAll { queue },
    34 => OpenPool { queue, pool, size },
    35 => ResizePool { queue, pool, size },
    37 => SetCredit { consumer, until, drain },
    38 => TrackStream { queue, change },
    39 => Annotate { consumer, no, annotations as AnnotationsFormat },
    40 => ExportForwarded { queue },
    41 => AnnounceSend { consumer, until },
    42 => Detach { consumer },
    43 => Declare { queue, config as Boxed<ConfigFormat>, epoch, if_missing },
    44 => ConfigureAt { queue, config as Boxed<ConfigFormat>, epoch },
    45 => RequireEpoch { epoch, replaces },
    46 => ShareIndexBudget { shares as Fixed },
    47 => NodeFailed { node, incarnation, failure },
    48 => Transfer(queue, action as Nested),
    49 => Claim { queue, consumer, no, no_ack, count },
    50 => Expire { queue },
    51 => DeadLetterAccepted { queue, id, target },
    52 => Mqtt(queue, action as Nested),
    53 => DelayRequeue { consumer, no, delay },
    55 => PurgeWaiting { queue },
    56 => AcknowledgeResults { index },
    58 => Forwarded(report),
    59 => CountOutgoing,
    60 => Stage(publish),
    61 => Commit(commit),
    62 => CheckCommit(conditions),
    63 => Forward(publish),
    64 => CheckForwarded(part),
    65 => FindUnfinished { queues },
    66 => ForgetSources(finished),
    67 => Decide(decision),
    68 => Prepare(preparation),
    69 => Resolve(id, resolution),
    70 => AskDecision(id),
    71 => ForgetDecision(id),
} + {
    24 => [SettleByReceipt { consumer, no, outcome, claim: None }] (consumer, no, outcome),
    26 => [SettleByReceipt { consumer, no, outcome, claim: Some(claim) }] (consumer, no, outcome, claim as Fixed),
    36 => [Claim { queue, consumer, no, no_ack, count: 1 }] (queue, consumer, no, no_ack),
} except Command::Enqueue(_) | Command::EnqueueDeduplicated(_) | Command::ChangeByKey(..));

impl Stored for Command {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::ChangeByKey(queue, key, change, from) => {
                out.push(from.map_or(CHANGE_BY_KEY, |_| CHANGE_BY_KEY_FROM));
                let mut fields = (queue, key, change).to_bytes();
                from.iter().for_each(|from| from.put(&mut fields));
                out.put_blob(&fields);
            }
            _ => ByOpcode::put(self, out),
        }
    }

    fn get(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let [CHANGE_BY_KEY | CHANGE_BY_KEY_FROM, ..] = reader.rest() else {
            return ByOpcode::get(reader);
        };
        let has_start = reader.u8()? == CHANGE_BY_KEY_FROM;
        let fields = &mut Reader::new(reader.blob()?);
        let (queue, key, change) = Stored::get(fields)?;
        Ok(Self::ChangeByKey(
            queue,
            key,
            change,
            has_start.then(|| Stored::get(fields)).transpose()?,
        ))
    }
}

/// A first number, and the distance to the last.
struct Span;

impl Format<(u64, u64)> for Span {
    fn put((first, last): &(u64, u64), out: &mut Vec<u8>) {
        (*first, last - first).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<(u64, u64), CodecError> {
        let (first, distance): (u64, u64) = Stored::get(from)?;
        Ok((
            first,
            first
                .checked_add(distance)
                .ok_or(CodecError::Inconsistent)?,
        ))
    }
}

fields!(Fixed for ReceiptClaim { position as Fixed, at });
fields!(ReceiveOptions { count, bytes, visibility as PlusOne, wait });
variants!(IfMissing { 0 => CreateUnlessDeleted, 1 => Create, 2 => OnlyReport });
variants!(NodeFailure { 0 => Silent, 1 => Dead });
variants!(Outcome { 0 => Ack, 3 => Reject, 4 => Extend { visibility }, 5 => Delete } + {
    1 => [Requeue { failed: false }],
    2 => [Requeue { failed: true }],
    6 => [Mark(SendState::Unsent)],
    7 => [Mark(SendState::Uncertain)],
    8 => [Mark(SendState::Sent)],
});
variants!(PartChange {
    1 => Hold,
    2 => Import(entries),
    3 => Release { active as Maybe<(Plain, Fixed)> },
    4 => Seal,
    5 => Open,
    6 => ImportForwarded(entries),
    7 => CountOthers { size },
    8 => HoldNew,
    9 => ReleaseUpTo { hold, active as Maybe<(Plain, Fixed)> },
    10 => AwaitGroups(groups as List<Fixed>),
    11 => Abandon,
    12 => Survey { set as Fixed, active as List<Fixed> },
    13 => ExportKeys(cursor),
    14 => ImportKeys { keys as Raw, is_partial },
    15 => ExportSources,
    16 => ImportSources(sources),
});

impl Stored for Rewind {
    fn put(&self, out: &mut Vec<u8>) {
        let time = match self {
            Self::Time(time) => Some(*time),
            Self::Undo => None,
        };
        PlusOne::put(&time, out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let time: Option<Timestamp> = PlusOne::get(from)?;
        Ok(time.map_or(Self::Undo, Self::Time))
    }
}

/// Every action has a tag and two numbers. Those that it does not use are 0.
impl Stored for TrackingAction {
    fn put(&self, out: &mut Vec<u8>) {
        let fields: (u8, u64, u32) = match *self {
            Self::StoreOffset(offset) => (0, offset, 0),
            Self::QueryOffset => (1, 0, 0),
            Self::DeleteOffset => (2, 0, 0),
            Self::NamePublisher => (3, 0, 0),
            Self::QuerySequence => (4, 0, 0),
            Self::Join(member, partition) => (5, member.0, partition),
            Self::Activate(member) => (6, member.0, 0),
            Self::Resign(member) => (7, member.0, 0),
        };
        fields.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (tag, (number, partition)) = (from.u8()?, Stored::get(from)?);
        Ok(match tag {
            0 => Self::StoreOffset(number),
            1 => Self::QueryOffset,
            2 => Self::DeleteOffset,
            3 => Self::NamePublisher,
            4 => Self::QuerySequence,
            5 => Self::Join(ConsumerId(number), partition),
            6 => Self::Activate(ConsumerId(number)),
            7 => Self::Resign(ConsumerId(number)),
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}
