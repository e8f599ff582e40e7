use super::*;
use leveret_base::NodeId;
use leveret_queue::batch::{Batch, MessageFlags, stamp};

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
        blind_keys: &[],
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
fn many_large_messages_at_once_become_several_entries() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let from = Arc::new(Mailbox::default());
    for _ in 0..5 {
        publish(&outbox, &from, 800_000);
    }
    assert!(!outbox.has_room());
    let mut seqs = Vec::new();
    while let Some(payload) = outbox.seal(Millis(7)) {
        let mut batch = Batch::new(&payload).unwrap();
        let (chunk, _) = batch.next_chunk().unwrap().unwrap();
        seqs.push((chunk.first_seq, chunk.commands));
    }
    assert_eq!(seqs, [(1, 2), (3, 2), (5, 1)]);
    assert!(outbox.has_room());
    outbox.applied(3);
    assert_eq!(applied(&from), [2], "only whole batches are told");
    outbox.applied(5);
    assert_eq!(applied(&from), [4, 5]);
    assert_eq!(outbox.depth(), (0, 0), "an idle pipe holds nothing");
}

#[test]
fn a_batch_has_the_time_at_which_it_goes_however_long_it_waited() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let from = Arc::new(Mailbox::default());
    publish(&outbox, &from, 1);
    let first = outbox.seal(Millis(10)).unwrap();
    publish(&outbox, &from, limits::BATCH_SPLIT_BYTES);
    publish(&outbox, &from, 1);
    let later = [20, 30].map(|now| outbox.seal(Millis(now)).unwrap());
    let stamps = |payloads: &[Bytes]| -> Vec<Option<Millis>> {
        payloads.iter().map(|payload| stamp(payload)).collect()
    };
    assert_eq!(stamps(&later), [Some(Millis(20)), Some(Millis(30))]);
    // Again, after another led.
    let again = outbox.unapplied_at(Millis(99));
    assert_eq!(stamps(&again), [Some(Millis(99)); 3]);
    assert_eq!(again[0].len(), first.len());
}

#[test]
fn a_full_pipe_holds_back_who_filled_it_and_nobody_else() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let (quiet, loud) = (Arc::new(Mailbox::default()), Arc::new(Mailbox::default()));
    publish(&outbox, &quiet, 1);
    publish(&outbox, &loud, limits::OUTBOX_BYTES_MAX);
    let still = |set| (!outbox.has_room()).then_some(set);
    assert_eq!(quiet.filled(still), None);
    assert_eq!(loud.filled(still), Some(SetId(1)));
    while outbox.seal(Millis(1)).is_some() {}
    assert_eq!(loud.filled(still), None);
}

#[test]
fn what_was_not_applied_is_proposed_again_and_an_answer_comes_once() {
    let outbox = Outbox::<u8>::new(SetId(1), PIPE);
    let mut answer = outbox.ask(&Command::Tick);
    let payload = outbox.seal(Millis(1)).unwrap();
    assert_eq!(outbox.unapplied(), [payload]);
    outbox.reply(1, 9);
    outbox.reply(1, 8);
    outbox.applied(1);
    assert_eq!(answer.try_recv(), Ok(9));
    assert!(outbox.unapplied().is_empty());
}

#[test]
fn a_refusal_reaches_every_connection_of_the_batch() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let (one, two) = (Arc::new(Mailbox::default()), Arc::new(Mailbox::default()));
    publish(&outbox, &one, 1);
    publish(&outbox, &two, 1);
    publish(&outbox, &one, 1);
    drop(outbox.seal(Millis(1)));
    outbox.refused(2);
    for mailbox in [one, two] {
        let mut events = Vec::new();
        mailbox.take(&mut events);
        assert!(
            matches!(events[..], [Event::Refused(SetId(1), 2)]),
            "{events:?}"
        );
    }
}

#[test]
fn what_is_in_no_hurry_goes_with_another_command_or_when_it_is_told_to() {
    let outbox = Outbox::<()>::new(SetId(1), PIPE);
    let goes = || outbox.seal(Millis(1)).is_some();
    outbox.push_unhurried(&Command::Tick);
    assert!(!goes());
    outbox.push(&Command::Tick);
    outbox.push_unhurried(&Command::Tick);
    assert!(goes());
    outbox.push_unhurried(&Command::Tick);
    outbox.applied(3);
    assert!(!goes(), "the end of a batch is no reason for the next");
    outbox.kick();
    assert!(goes() && !goes());
}
