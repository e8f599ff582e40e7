use super::*;
use leveret_base::NodeId;
use leveret_queue::batch::{Batch, MessageFlags, stamp};
use leveret_queue::set::Refusal;

const PIPE: PipeId = PipeId {
    node: NodeId(1),
    incarnation: 1,
};

fn publish(outbox: &Outbox<()>, from: &Arc<Mailbox>, size: usize) -> Pushed {
    let body = [Bytes::from(vec![0; size])];
    let parts = MessageParts {
        flags: MessageFlags::default(),
        exchange: b"",
        routing_key: b"q",
        bcc_keys: &[],
        properties: &[],
        body: &body,
    };
    outbox.publish(from, &[QueueId(1)], PublishOptions::default(), &parts)
}

fn applied(mailbox: &Mailbox) -> Vec<u64> {
    let mut events = Vec::new();
    mailbox.take(&mut events);
    let seq = |event| match event {
        Event::Applied(_, seq) => seq,
        other => panic!("{other:?}"),
    };
    events.into_iter().map(seq).collect()
}

#[test]
fn a_command_is_pending_until_it_is_applied_whatever_follows_it() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    assert!(!outbox.is_pending(outbox.last_seq()));
    outbox.push(&Command::Tick);
    let seq = outbox.last_seq();
    assert!(outbox.is_pending(seq));
    outbox.seal(Timestamp(1)).unwrap();
    outbox.push(&Command::Tick);
    assert!(outbox.is_pending(seq));
    outbox.applied(seq);
    assert!(!outbox.is_pending(seq) && outbox.is_busy());
}

#[test]
fn many_large_messages_at_once_become_several_entries() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let from = Arc::new(Mailbox::default());
    for _ in 0..5 {
        publish(&outbox, &from, 800_000);
    }
    assert!(!outbox.has_room());
    let mut seqs = Vec::new();
    while let Some(payload) = outbox.seal(Timestamp(7)) {
        let mut batch = Batch::new(&payload).unwrap();
        let (chunk, _) = batch.next_chunk().unwrap().unwrap();
        seqs.push((chunk.first_seq, chunk.commands));
    }
    assert_eq!(seqs, [(1, 2), (3, 2), (5, 1)]);
    assert!(outbox.has_room());
    outbox.applied(3);
    assert_eq!(applied(&from), [2], "only complete batches are reported");
    outbox.applied(5);
    assert_eq!(applied(&from), [4, 5]);
    assert_eq!(outbox.depth(), (0, 0), "an idle pipe holds nothing");
}

#[test]
fn batch_is_timestamped_when_it_is_sent() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let from = Arc::new(Mailbox::default());
    publish(&outbox, &from, 1);
    let first = outbox.seal(Timestamp(10)).unwrap();
    publish(&outbox, &from, limits::BATCH_SPLIT_BYTES.get());
    publish(&outbox, &from, 1);
    let later = [20, 30].map(|now| outbox.seal(Timestamp(now)).unwrap());
    let stamps = |payloads: &[Bytes]| -> Vec<Option<Timestamp>> {
        payloads.iter().map(|payload| stamp(payload)).collect()
    };
    assert_eq!(stamps(&later), [Some(Timestamp(20)), Some(Timestamp(30))]);
    // Propose them again after a leader change.
    let again = outbox.unapplied_at(Timestamp(99));
    assert_eq!(stamps(&again), [Some(Timestamp(99)); 3]);
    assert_eq!(again[0].len(), first.len());
}

#[test]
fn full_pipe_blocks_only_the_connection_that_filled_it() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let (light, heavy) = (Arc::new(Mailbox::default()), Arc::new(Mailbox::default()));
    publish(&outbox, &light, 1);
    publish(&outbox, &heavy, limits::OUTBOX_BYTES_MAX.get());
    let if_full = |set| (!outbox.has_room()).then_some(set);
    assert_eq!(light.find_full_pipe(if_full), None);
    assert_eq!(heavy.find_full_pipe(if_full), Some(SetId(1)));
    while outbox.seal(Timestamp(1)).is_some() {}
    assert_eq!(heavy.find_full_pipe(if_full), None);
}

#[test]
fn unapplied_batch_is_resent_and_replied_to_once() {
    let outbox = Outbox::<u8>::new(SetId(1), PIPE);
    let mut reply = outbox.request(&Command::Tick);
    let payload = outbox.seal(Timestamp(1)).unwrap();
    assert_eq!(outbox.unapplied(), [payload]);
    outbox.reply(1, 9);
    outbox.reply(1, 8);
    outbox.applied(1);
    assert_eq!(reply.try_recv(), Ok(9));
    assert!(outbox.unapplied().is_empty());
}

#[test]
fn a_refusal_reaches_only_the_connection_that_published() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let (one, two) = (Arc::new(Mailbox::default()), Arc::new(Mailbox::default()));
    publish(&outbox, &one, 1);
    publish(&outbox, &two, 1);
    publish(&outbox, &one, 1);
    drop(outbox.seal(Timestamp(1)));
    for (seq, sender, other) in [(1, &one, &two), (2, &two, &one), (3, &one, &two)] {
        outbox.report_rejected(seq, Refusal::ByQueue);
        let mut events = Vec::new();
        other.take(&mut events);
        assert!(events.is_empty(), "{events:?}");
        sender.take(&mut events);
        assert!(
            matches!(events[..], [Event::Refused(SetId(1), refused, Refusal::ByQueue)] if refused == seq),
            "{events:?}"
        );
    }
}

#[test]
fn deferred_command_is_sent_with_the_next_command_or_kick() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let seals = || outbox.seal(Timestamp(1)).is_some();
    outbox.push_deferred(&Command::Tick);
    assert!(!seals());
    outbox.push(&Command::Tick);
    outbox.push_deferred(&Command::Tick);
    assert!(seals());
    outbox.push_deferred(&Command::Tick);
    outbox.applied(3);
    assert!(
        !seals(),
        "an applied batch does not flush deferred commands"
    );
    outbox.kick();
    assert!(seals() && !seals());
}

#[tokio::test(start_paused = true)]
async fn small_batch_waits_for_those_in_flight_unless_they_are_slow() {
    let (outbox, client) = (Outbox::<()>::new(SetId(1), PIPE), Arc::default());
    for _ in 0..8 {
        outbox.applied(outbox.applied_seq() + outbox.in_flight() as u64);
        publish(&outbox, &client, 20_000);
        assert!(outbox.may_send(), "nothing is in flight");
        outbox.seal(Timestamp(1)).unwrap();
    }
    publish(&outbox, &client, 1_000);
    assert!(!outbox.may_send());
    publish(&outbox, &client, 19_000);
    assert!(outbox.may_send(), "it is as large as the recent ones");
    outbox.seal(Timestamp(1)).unwrap();
    publish(&outbox, &client, 1_000);
    assert!(!outbox.may_send());
    tokio::time::advance(std::time::Duration::from_millis(1)).await;
    assert!(outbox.may_send());
}

#[tokio::test(start_paused = true)]
async fn pipe_is_bounded_by_bytes_if_its_commits_take_long_and_by_four_batches_if_they_stop() {
    // The usual time of a commit, the size and interval of the publishes, and the batches in flight.
    for (commit_ms, size, interval_ms, expected) in [
        (200, 1 << 20, 1, 16),
        (200, 100, 5, 42),
        (2, 1 << 20, 1, 4),
        (2, 100, 5, 4),
    ] {
        let (outbox, client) = (Outbox::<()>::new(SetId(1), PIPE), Arc::default());
        for seq in 1..=8 {
            publish(&outbox, &client, size);
            outbox.seal(Timestamp(1)).unwrap();
            let hiccup_ms = if seq == 8 && commit_ms < 10 {
                10_000
            } else {
                0
            };
            tokio::time::advance(std::time::Duration::from_millis(commit_ms + hiccup_ms)).await;
            outbox.applied(seq);
        }
        for _ in 0..100 {
            if outbox.has_room() {
                publish(&outbox, &client, size);
            }
            if outbox.may_send() {
                outbox.seal(Timestamp(1)).unwrap();
            }
            tokio::time::advance(std::time::Duration::from_millis(interval_ms)).await;
        }
        assert_eq!(
            outbox.in_flight(),
            expected,
            "{size} bytes after a commit of {commit_ms} ms"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn proposer_yields_to_many_connections_until_its_batch_is_large() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let yields = || futures_util::FutureExt::now_or_never(outbox.gather_commands()).is_none();
    for _ in 0..50 {
        publish(&outbox, &Arc::default(), 1);
    }
    outbox.seal(Timestamp(1)).unwrap();
    outbox.applied(50);
    assert!(!yields(), "nothing is pending");
    publish(&outbox, &Arc::default(), 1);
    assert!(yields());
    let started = tokio::time::Instant::now();
    outbox.gather_commands().await;
    assert!(started.elapsed().is_zero(), "it waits for no timer");
    publish(&outbox, &Arc::default(), 64 * 1024);
    assert!(!yields());
}

fn was_proposer_woken(outbox: &Outbox<()>) -> bool {
    futures_util::FutureExt::now_or_never(outbox.kick.notified()).is_some()
}

#[tokio::test(start_paused = true)]
async fn proposer_is_woken_only_when_it_can_send() {
    let (outbox, client) = (Outbox::<()>::new(SetId(1), PIPE), Arc::default());
    publish(&outbox, &client, 20_000);
    outbox.kick();
    assert!(was_proposer_woken(&outbox));
    outbox.seal(Timestamp(1)).unwrap();
    publish(&outbox, &client, 1);
    outbox.kick();
    assert!(!was_proposer_woken(&outbox), "the small batch waits");
    outbox.applied(1);
    assert!(was_proposer_woken(&outbox));
    outbox.seal(Timestamp(1)).unwrap();
    outbox.applied(2);
    assert!(!was_proposer_woken(&outbox), "nothing is pending");
}

#[tokio::test(start_paused = true)]
async fn timer_releases_deferred_commands_as_a_deferrable_batch() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let mut timer = std::pin::pin!(outbox.run_deferral_timer());
    for seq in 1..=2 {
        outbox.push_deferred(&Command::Tick);
        for is_due in [false, true] {
            let step = super::DEFERRAL_MAX * 4 / 5;
            tokio::time::timeout(step, &mut timer).await.unwrap_err();
            assert_eq!(was_proposer_woken(&outbox), is_due);
            let is_deferrable = outbox
                .seal(Timestamp(1))
                .map(|batch| leveret_queue::batch::is_deferrable(&batch));
            assert_eq!(is_deferrable, is_due.then_some(true));
        }
        outbox.applied(seq);
    }
}
