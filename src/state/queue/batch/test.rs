use bytes::Bytes;

use crate::set::{
    Command, ConsumerConfig, Credit, DeduplicationKey, OriginalPublish, Outcome, PartChange,
    PublishIdentity, QueueConfig, ReceiptClaim, ReceiveOptions, RetainConfig, Rewind, StreamRules,
    StreamStart, TimeoutAction, TrackingAction, WindowEntry,
};
use leveret_base::{
    ClusterLevel, ConsumerId, Millis, NodeId, PipeId, Position, QueueId, SessionId, Timestamp,
};

use super::*;

const PIPE: PipeId = PipeId {
    node: NodeId(7),
    incarnation: 3,
};

fn parts<'a>(key: &'a [u8], body: &'a [Bytes]) -> MessageParts<'a> {
    MessageParts {
        flags: MessageFlags {
            dead_lettered: true,
            rekeyed: false,
            traced: true,
        },
        exchange: b"amq.topic",
        routing_key: key,
        bcc_keys: &[],
        properties: &[0x10, 0, 2],
        body,
    }
}

fn sealed() -> Bytes {
    let mut builder = BatchBuilder::default();
    let body = [Bytes::from_static(b"hello "), Bytes::from_static(b"world")];
    let options = PublishOptions {
        ttl: Some(Millis(5)),
        priority: Some(9),
        delay: None,
        identity: PublishIdentity {
            key: Some(DeduplicationKey {
                name: 1 << 100 | 7,
                number: 300,
                first: Some(OriginalPublish {
                    id: 1 << 90 | 3,
                    number: 9,
                }),
            }),
            sequence: None,
            ..PublishIdentity::default()
        },
        group: 77,
        fair: true,
    };
    builder.publish(&[QueueId(1), QueueId(300)], options, &parts(b"a.b", &body));
    builder.command(&Command::Tick);
    builder.publish(&[QueueId(2)], PublishOptions::default(), &parts(b"", &[]));
    builder.seal(PIPE, 41, Timestamp(1_000))
}

#[test]
fn identity_keeps_the_released_flags_unless_it_has_both_parts() {
    let key = Some(DeduplicationKey {
        name: 1,
        number: 2,
        first: None,
    });
    let sequence = Some(leveret_base::SourceSequence {
        source: 3,
        number: 4,
    });
    for (key, sequence, flags) in [
        (None, None, 0),
        (key, None, 8),
        (None, sequence, 136),
        (key, sequence, 128),
    ] {
        let identity = PublishIdentity {
            key,
            sequence,
            ..PublishIdentity::default()
        };
        let mut builder = BatchBuilder::default();
        let options = PublishOptions {
            identity,
            ..PublishOptions::default()
        };
        builder.publish(&[QueueId(1)], options, &parts(b"", &[]));
        let payload = builder.seal(PIPE, 1, Timestamp(0));
        assert_eq!(payload[HEADER_SIZE + CHUNK_HEADER_SIZE + 1], flags);
        let mut batch = Batch::new(&payload).unwrap();
        let (_, mut items) = batch.next_chunk().unwrap().unwrap();
        let item = items.next_item().unwrap();
        assert!(matches!(item, Some(BatchItem::Publish(publish)) if publish.identity == identity));
    }
}

#[test]
fn commands_and_messages_round_trip_in_order() {
    let payload = sealed();
    let mut batch = Batch::new(&payload).unwrap();
    assert_eq!(batch.stamp, Timestamp(1_000));
    let (chunk, mut items) = batch.next_chunk().unwrap().unwrap();
    assert_eq!(
        chunk,
        Chunk {
            pipe: PIPE,
            first_seq: 41,
            commands: 3
        }
    );
    let Some(BatchItem::Publish(first)) = items.next_item().unwrap() else {
        panic!("a publish")
    };
    assert_eq!(
        first.queues().collect::<Vec<_>>(),
        [QueueId(1), QueueId(300)]
    );
    assert_eq!((first.slot, first.size, first.priority), (0, 11, Some(9)));
    assert_eq!((first.group, first.fair), (77, true));
    let key = first.identity.key.unwrap();
    assert_eq!((key.name, key.number), (1 << 100 | 7, 300));
    let first = key.first.unwrap();
    assert_eq!((first.id, first.number), (1 << 90 | 3, 9));
    assert!(matches!(
        items.next_item().unwrap(),
        Some(BatchItem::Command(Command::Tick))
    ));
    let Some(BatchItem::Publish(second)) = items.next_item().unwrap() else {
        panic!("a publish")
    };
    assert_eq!((second.slot, second.size), (1, 0));
    assert!(items.next_item().unwrap().is_none());
    assert!(batch.next_chunk().unwrap().is_none());

    let read = message(&payload, 0).unwrap();
    assert_eq!(
        (&read.routing_key[..], &read.body[..]),
        (&b"a.b"[..], &b"hello world"[..])
    );
    assert!(read.flags.dead_lettered);
    assert_eq!(message(&payload, 1).unwrap().body, Bytes::new());
    assert_eq!(message(&payload, 2), Err(MessageError::Missing(2)));
}

#[test]
fn bcc_keys_round_trip() {
    let mut builder = BatchBuilder::default();
    let (body, keys) = (
        [Bytes::from_static(b"x")],
        [Bytes::from_static(b"one"), Bytes::from(vec![b'k'; 300])],
    );
    let mut parts = parts(b"a.b", &body);
    parts.flags.rekeyed = true;
    builder.publish(&[QueueId(1)], PublishOptions::default(), &parts);
    parts.bcc_keys = &keys;
    builder.publish(&[QueueId(1)], PublishOptions::default(), &parts);
    let payload = builder.seal(PIPE, 1, Timestamp(0));
    for (slot, keys) in [(0, &[][..]), (1, &keys)] {
        let read = message(&payload, slot).unwrap();
        assert!(read.flags.dead_lettered && read.flags.rekeyed);
        assert_eq!(read.bcc_keys, keys);
        assert_eq!(
            (&read.properties[..], &read.body[..]),
            (parts.properties, &b"x"[..])
        );
    }
}

#[test]
fn compaction_preserves_slot_numbers() {
    let payload = sealed();
    let compacted = extract(
        std::slice::from_ref(&payload),
        std::slice::from_ref(&(1..2)),
    )
    .unwrap();
    assert_eq!(message(&compacted, 1), message(&payload, 1));
    assert_eq!(message(&compacted, 0), Err(MessageError::Missing(0)));
    assert!(
        Batch::new(&compacted).is_err(),
        "a compacted entry cannot be applied"
    );
}

#[test]
fn corrupt_message_is_never_returned() {
    let payload = sealed();
    let original = message(&payload, 0).unwrap();
    for at in 0..payload.len() {
        let mut bytes = payload.to_vec();
        bytes[at] ^= 0x40;
        if let Ok(read) = message(&Bytes::from(bytes), 0) {
            assert_eq!(read, original, "byte {at} changed undetected");
        }
    }
}

#[test]
fn every_truncation_is_an_error_and_no_panic() {
    let payload = sealed();
    for end in 0..payload.len() {
        let cut = payload.slice(..end);
        let read = || -> Result<u32, BatchError> {
            let mut batch = Batch::new(&cut)?;
            let mut count = 0;
            while let Some((_, mut items)) = batch.next_chunk()? {
                while items.next_item()?.is_some() {
                    count += 1;
                }
            }
            Ok(count)
        };
        assert!(matches!(read(), Err(_) | Ok(3)));
        assert!(message(&cut, 0).is_err() || end > payload.len() - 8);
    }
}

fn change_part(change: PartChange) -> Command {
    Command::ChangePart {
        queue: QueueId(7),
        epoch: 1 << 41,
        change,
    }
}

#[test]
fn every_command_round_trips() {
    let consumer = ConsumerId(u64::MAX);
    let config = ConsumerConfig {
        session: SessionId(9),
        channel: 65_535,
        no_ack: true,
        until_sent: true,
        keep_leases: true,
        is_mover: true,
        read_only: true,
        exclusive: true,
        priority: -5,
        credit: Credit::Window(4096),
        visibility: Some(Millis(0)),
        start: StreamStart::Ago(Millis(7)),
        timeout_action: Some(TimeoutAction::Nothing),
    };
    let queue_config = QueueConfig {
        message_ttl: Some(Millis(0)),
        max_length: Some(u64::MAX - 1),
        dead_letters: true,
        max_priority: Some(255),
        visibility: Millis(1_800_000),
        stream: Some(StreamRules {
            max_age: Some(Millis(0)),
            max_bytes: None,
        }),
        timeout_action: TimeoutAction::Close,
        at_least_once: true,
        active_by_priority: true,
        ..QueueConfig::default()
    };
    let commands = [
        Command::ShareIndexBudget { shares: 25 },
        Command::AcknowledgeResults { index: 1 << 40 },
        Command::DeadLetterAccepted {
            queue: QueueId(3),
            id: 12,
            target: QueueId(4),
        },
        Command::Expire {
            queue: QueueId(300),
        },
        Command::RequireEpoch {
            epoch: u64::MAX,
            replaces: 3,
        },
        Command::ConfigureAt {
            queue: QueueId(1),
            epoch: 7,
            config: Box::new(queue_config.clone()),
        },
        Command::Declare {
            epoch: 9,
            if_missing: crate::set::IfMissing::OnlyReport,
            queue: QueueId(1),
            config: Box::new(queue_config.clone()),
        },
        Command::Create {
            queue: QueueId(1),
            config: Box::new(queue_config.clone()),
        },
        Command::Configure {
            queue: QueueId(1),
            config: Box::new(QueueConfig {
                retain: Some(RetainConfig {
                    rewind: Millis(7),
                    retention: Some(Millis(0)),
                }),
                deduplication: Some(Millis(300_000)),
                ..queue_config.clone()
            }),
        },
        Command::Configure {
            queue: QueueId(1),
            config: Box::new(QueueConfig {
                receive_limit: Some(1000),
                ..queue_config.clone()
            }),
        },
        Command::Configure {
            queue: QueueId(1),
            config: Box::new(QueueConfig {
                pause: crate::set::PauseState(301),
                ..queue_config.clone()
            }),
        },
        Command::Configure {
            queue: QueueId(1),
            config: Box::new(QueueConfig {
                groups: true,
                fair: true,
                ..queue_config
            }),
        },
        Command::Rewind {
            queue: QueueId(1),
            to: Rewind::Time(Timestamp(0)),
            dry_run: true,
        },
        Command::Rewind {
            queue: QueueId(300),
            to: Rewind::Undo,
            dry_run: false,
        },
        Command::Delete {
            queue: QueueId(1),
            if_unused: true,
            if_empty: false,
        },
        Command::Purge { queue: QueueId(1) },
        Command::PurgeAll { queue: QueueId(1) },
        Command::PurgeWaiting { queue: QueueId(1) },
        Command::EnableLevel {
            level: ClusterLevel(9),
        },
        Command::Inspect {
            queue: QueueId(1),
            touch: true,
        },
        Command::Subscribe {
            consumer,
            queue: QueueId(2),
            config,
        },
        Command::Unsubscribe { consumer },
        Command::Grant {
            consumer,
            add: u32::MAX,
        },
        Command::LimitChannel {
            session: SessionId(1),
            channel: 2,
            limit: 3,
        },
        Command::Get {
            queue: QueueId(1),
            holder: consumer,
            session: SessionId(1),
            channel: 1,
            no_ack: true,
        },
        Command::Settle {
            consumer,
            first: 5,
            last: 9,
            outcome: Outcome::Ack,
        },
        Command::Settle {
            consumer,
            first: 5,
            last: 5,
            outcome: Outcome::Extend {
                visibility: Millis(77),
            },
        },
        Command::Settle {
            consumer,
            first: 1,
            last: 2,
            outcome: Outcome::Requeue { failed: true },
        },
        Command::SettleByReceipt {
            consumer,
            no: 7,
            outcome: Outcome::Reject,
            claim: None,
        },
        Command::SettleByReceipt {
            consumer,
            no: 7,
            outcome: Outcome::Delete,
            claim: Some(ReceiptClaim {
                position: Position::new(1 << 40, 9),
                at: Timestamp(1 << 41),
            }),
        },
        Command::Pick {
            queue: QueueId(300),
            holder: consumer,
            session: SessionId(9),
            take: true,
            positions: vec![Position::new(1, 2), Position::new(1 << 40, 0)],
        },
        Command::Receive {
            queue: QueueId(300),
            options: ReceiveOptions {
                count: 10,
                bytes: u64::MAX,
                visibility: Some(Millis(0)),
                wait: true,
            },
        },
        Command::CloseSession {
            session: SessionId(4),
            channel: None,
        },
        Command::CloseSession {
            session: SessionId(4),
            channel: Some(8),
        },
        Command::Recall { consumer, first: 7 },
        Command::Detach { consumer },
        Command::NodeFailed {
            node: NodeId(2),
            incarnation: 3,
            failure: crate::set::NodeFailure::Dead,
        },
        Command::AnnounceSend {
            consumer,
            until: u64::MAX,
        },
        Command::OpenPool {
            queue: QueueId(3),
            pool: consumer,
            size: 300,
        },
        Command::ResizePool {
            queue: QueueId(3),
            pool: consumer,
            size: 0,
        },
        Command::Claim {
            queue: QueueId(3),
            consumer,
            no: 9,
            count: 300,
            no_ack: false,
        },
        Command::Claim {
            count: 1,
            queue: QueueId(3),
            consumer,
            no: 1 << 40,
            no_ack: true,
        },
        Command::SetCredit {
            consumer,
            until: 1 << 40,
            drain: true,
        },
        Command::Annotate {
            consumer,
            no: 300,
            annotations: [
                ("x-é".to_owned(), vec![0, 255]),
                (String::new(), Vec::new()),
            ]
            .into(),
        },
        Command::TrackStream {
            queue: QueueId(3),
            change: Box::new(("é".to_owned(), TrackingAction::StoreOffset(u64::MAX))),
        },
        Command::TrackStream {
            queue: QueueId(3),
            change: Box::new((String::new(), TrackingAction::Join(consumer, u32::MAX))),
        },
        Command::ReadAhead {
            consumer,
            count: 128,
        },
        Command::OpenPipe,
        Command::InspectPart { queue: QueueId(7) },
        Command::ExportWindow {
            queue: QueueId(7),
            after: Some(1 << 100),
        },
        Command::ExportForwarded { queue: QueueId(7) },
        change_part(PartChange::ImportForwarded(Vec::new())),
        change_part(PartChange::Hold),
        change_part(PartChange::Import(vec![WindowEntry {
            name: 1 << 100,
            age: Millis(2),
            last: 9,
            gaps: vec![(3, 4), (10, u64::MAX)],
        }])),
        change_part(PartChange::Release {
            active: Some((SessionId(4), 8)),
        }),
        change_part(PartChange::Seal),
        change_part(PartChange::ExportKeys((Timestamp(1), 2))),
        change_part(PartChange::ImportKeys {
            keys: vec![3],
            is_partial: true,
        }),
        change_part(PartChange::CountOthers { size: (1, 2) }),
        change_part(PartChange::HoldNew),
        change_part(PartChange::ReleaseUpTo {
            hold: 3,
            active: None,
        }),
        change_part(PartChange::AwaitGroups(vec![4, 5])),
        change_part(PartChange::Abandon),
        change_part(PartChange::Survey {
            set: leveret_base::SetId(6),
            active: vec![leveret_base::SetId(7)],
        }),
        change_part(PartChange::Open),
        change_part(PartChange::ExportSources),
        change_part(PartChange::ImportSources(Box::default())),
        Command::Retire { queue: QueueId(7) },
        Command::CloseNode {
            node: leveret_base::NodeId(3),
            incarnation: 4,
            returns: 5,
        },
        Command::NodeReturned,
        Command::DeadLettered {
            queue: QueueId(3),
            id: 12,
        },
        Command::Tick,
    ];
    let mut builder = BatchBuilder::default();
    commands.iter().for_each(|command| builder.command(command));
    builder.opaque(b"topology");
    let payload = builder.seal(PIPE, 1, Timestamp(0));
    let mut batch = Batch::new(&payload).unwrap();
    let (_, mut items) = batch.next_chunk().unwrap().unwrap();
    for command in &commands {
        let Some(BatchItem::Command(read)) = items.next_item().unwrap() else {
            panic!("{command:?}")
        };
        assert_eq!(&read, command);
    }
    assert!(matches!(
        items.next_item().unwrap(),
        Some(BatchItem::Opaque(b"topology"))
    ));
}

#[test]
fn a_forwarded_publish_finds_its_message() {
    let mut publish = Box::new(crate::set::ForwardedPublish {
        sequence: leveret_base::SourceSequence {
            source: 1 << 100,
            number: 9,
        },
        floor: 7,
        origin: leveret_base::SetId(2),
        round: 5,
        queues: vec![(QueueId(1), 8), (QueueId(3), 0)],
        when_full: crate::set::WhenFull::Drop,
        options: Some(Box::default()),
        size: 4,
        slot: 0,
        whole_size: 0,
    });
    let (mut builder, body) = (BatchBuilder::default(), [Bytes::from("body")]);
    builder.publish(
        &[QueueId(1)],
        PublishOptions::default(),
        &parts(b"k", &body),
    );
    builder.command_with_message(&Command::Forward(publish.clone()), &parts(b"k", &body));
    let payload = builder.seal(PIPE, 1, Timestamp(0));
    let mut batch = Batch::new(&payload).unwrap();
    let (_, mut items) = batch.next_chunk().unwrap().unwrap();
    (publish.slot, publish.whole_size) = (1, items.next_publish().unwrap().unwrap().whole_size);
    assert!(
        matches!(items.next_item().unwrap(), Some(BatchItem::Command(Command::Forward(read))) if read == publish)
    );
    assert_eq!(message(&payload, 1).unwrap().body, body[0]);
}

#[test]
fn payloads_share_a_slab_unless_small_huge_or_detached() {
    let mut builder = BatchBuilder::default();
    let mut sealed = |size| {
        let body = [Bytes::from(vec![1; size])];
        builder.publish(
            &[QueueId(1)],
            PublishOptions::default(),
            &parts(b"k", &body),
        );
        let payload = builder.seal(PIPE, 1, Timestamp(0));
        assert_eq!(message(&payload, 0).unwrap().body, body[0]);
        payload
    };
    let [first, small, second, huge] = [300_000, 100, 5_000, 3_000_000].map(&mut sealed);
    assert_eq!(first.as_ptr_range().end, second.as_ptr());
    assert!(small.is_unique() && huge.is_unique() && !first.is_unique());
    let second = detach_payload(second);
    assert!(first.is_unique() && second.is_unique());
}
