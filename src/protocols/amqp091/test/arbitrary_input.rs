//! Property tests that must hold for any input.

use amq_protocol::protocol::{confirm, queue, tx};
use proptest::prelude::*;

use super::*;

/// Generates the well-formed frames of one client command, which may be invalid in the channel's state.
fn client_frames() -> impl Strategy<Value = Vec<u8>> {
    let channel = 1..4u16;
    prop_oneof![
        4 => (channel.clone(), "[a-z]{0,40}").prop_map(|(c, body)| publish(c, "q", &body)),
        3 => (channel.clone(), 0..6u64, any::<bool>()).prop_map(|(c, delivery_tag, multiple)| {
            frame(c, basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple }))
        }),
        2 => (channel.clone(), "[ab]").prop_map(|(c, tag)| frame(c, consume("q", &tag, tag == "b"))),
        1 => channel.clone().prop_map(|c| frame(c, channel_open())),
        1 => channel.clone().prop_map(|c| frame(c, channel_close())),
        1 => channel.clone().prop_map(|c| frame(c, channel_close_ok())),
        1 => channel.clone().prop_map(|c| frame(c, confirm::AMQPMethod::Select(confirm::Select { nowait: false }))),
        1 => channel.clone().prop_map(|c| frame(c, tx::AMQPMethod::Select(tx::Select {}))),
        1 => channel.clone().prop_map(|c| frame(c, tx::AMQPMethod::Commit(tx::Commit {}))),
        1 => channel.clone().prop_map(|c| frame(c, tx::AMQPMethod::Rollback(tx::Rollback {}))),
        1 => channel.clone().prop_map(|c| frame(c, basic::AMQPMethod::Recover(basic::Recover { requeue: true }))),
        1 => channel.clone().prop_map(|c| frame(c, queue::AMQPMethod::Purge(queue::Purge { queue: "q".into(), nowait: false }))),
        1 => Just(raw(8, 0, b"")),
    ]
}

fn possibly_invalid_input() -> impl Strategy<Value = Vec<u8>> {
    let payload = proptest::collection::vec(any::<u8>(), 0..40);
    prop_oneof![
        20 => client_frames(),
        1 => (1..4u8, 0..4u16, payload.clone()).prop_map(|(kind, channel, payload)| raw(kind, channel, &payload)),
        1 => payload,
    ]
}

fn peer_with_channels() -> Peer {
    let mut peer = Peer::running();
    for channel in 1..4 {
        peer.open_channel(channel);
    }
    peer
}

/// Grants every request, and delivers one message to each new consumer.
fn serve(peer: &mut Peer, log: &mut Vec<String>) {
    let mut polled = Vec::new().into_iter();
    loop {
        if polled.len() == 0
            && let Some(request) = peer.session.take_request()
        {
            polled = expand_request(request).into_iter();
        }
        let Some(request) = polled.next() else {
            let before = peer.input.len();
            peer.bytes(b"");
            if peer.input.len() == before {
                return;
            }
            continue;
        };
        log.push(format!("{request:?}"));
        let Request::Channel(id, request) = request else {
            peer.session.answer(ConnectionAnswer::Done);
            continue;
        };
        let answer = match request {
            ChannelRequest::Publish(publish) => {
                if let Some(number) = publish.confirm {
                    peer.session.confirm(id, number, false);
                }
                continue;
            }
            ChannelRequest::Settle(_) => continue,
            ChannelRequest::Consume(consume) => {
                let consumer = if consume.no_ack { 2 } else { 1 };
                peer.answer(id.0, consuming(consumer, &consume.tag, consume.no_ack));
                // A command in the backlog behind the consume may have closed the channel.
                let delivered = peer.deliver(id.0, consumer, 1);
                log.push(format!("delivered {delivered}"));
                continue;
            }
            ChannelRequest::PurgeQueue { .. } => ChannelAnswer::Count(1),
            _ => ChannelAnswer::Done,
        };
        peer.answer(id.0, answer);
    }
}

/// Feeds `stream` in chunks of the given sizes. Returns the requests to the broker and the frames sent to the client.
fn run(
    stream: &[u8],
    mut cuts: impl Iterator<Item = usize>,
    serve_each: bool,
) -> (Vec<String>, Vec<String>) {
    let (mut peer, mut log) = (peer_with_channels(), Vec::new());
    let mut rest = stream;
    while !rest.is_empty() {
        let cut = cuts.next().unwrap_or(usize::MAX).min(rest.len());
        let (now, later) = rest.split_at(cut);
        rest = later;
        peer.bytes(now);
        if serve_each {
            serve(&mut peer, &mut log);
        }
    }
    serve(&mut peer, &mut log);
    peer.session.flush_confirms();
    (log, peer.sent())
}

#[test]
fn publish_fast_path_matches_bytewise_decoding_for_any_flipped_bit() {
    let good = publish_with(1, "q", &[0x11, 0, 2, 1, b'7'], "body");
    for bit in 0..good.len() * 8 {
        let mut stream = good.clone();
        stream[bit / 8] ^= 1 << (bit % 8);
        let at_once = run(&stream, std::iter::empty(), false);
        assert_eq!(
            at_once,
            run(&stream, std::iter::repeat(1), false),
            "bit {bit}"
        );
    }
    assert!(
        leveret_amqp::FrameDecoder::new(0)
            .peek_publish(&good)
            .is_some()
    );
}

#[test]
fn publish_run_matches_bytewise_decoding_for_any_flipped_bit() {
    // The second has a priority, and a header that is one bit away from CC.
    let properties: [&[u8]; 3] = [
        &[0, 0],
        &[0x28, 0, 0, 0, 0, 4, 2, b'C', b'B', b'V', 3],
        &[0x04, 0, 1, b'7'],
    ];
    let good = properties
        .map(|properties| publish_with(1, "q", properties, "body"))
        .concat();
    let mut peer = peer_with_channels();
    peer.bytes(&good);
    let request = peer.session.take_request();
    assert!(
        matches!(request, Some(Request::Channel(_, ChannelRequest::Publishes(run))) if run.plain.count == 3)
    );
    let select = frame(
        1,
        confirm::AMQPMethod::Select(confirm::Select { nowait: true }),
    );
    for bit in 0..good.len() * 8 {
        let mut stream = [&select[..], &good].concat();
        stream[select.len() + bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            run(&stream, std::iter::empty(), false),
            run(&stream, std::iter::repeat(1), false),
            "bit {bit}"
        );
    }
    // Reply-to, expiration, user-id.
    for [high, low] in [[2, 0], [1, 0], [0, 0x10]] {
        let mut peer = peer_with_channels();
        peer.bytes(&publish_with(1, "q", &[high, low, 1, b'7'], "body").repeat(2));
        let request = peer.session.take_request().unwrap();
        assert_eq!(expand_request(request).len(), 1, "{high} {low}");
    }
}

proptest! {
    /// The broker answers after every command or after every chunk. A chunk of up to 8 bytes never completes two frames.
    #[test]
    fn any_chunking_gives_the_same_requests_and_output(
        pieces in proptest::collection::vec(client_frames(), 1..60),
        cuts in proptest::collection::vec(1..9usize, 1..200),
    ) {
        let stream = pieces.concat();
        let (whole_log, whole_sent) = run(&stream, pieces.iter().map(Vec::len), true);
        let (cut_log, cut_sent) = run(&stream, cuts.iter().copied().cycle(), true);
        prop_assert_eq!(cut_log, whole_log);
        prop_assert_eq!(cut_sent, whole_sent);
    }

    #[test]
    fn chunking_does_not_matter_when_answers_are_late(
        pieces in proptest::collection::vec(client_frames(), 1..60),
        cuts in proptest::collection::vec(1..200usize, 1..200),
    ) {
        let stream = pieces.concat();
        let (whole_log, whole_sent) = run(&stream, std::iter::empty(), false);
        let (cut_log, cut_sent) = run(&stream, cuts.iter().copied().cycle(), false);
        prop_assert_eq!(cut_log, whole_log);
        prop_assert_eq!(cut_sent, whole_sent);
    }

    #[test]
    fn no_input_panics_or_leaks_state(
        pieces in proptest::collection::vec(possibly_invalid_input(), 1..80),
        served in any::<bool>(),
        late in 0..80usize,
    ) {
        let (mut peer, mut log) = (peer_with_channels(), Vec::new());
        for (at, piece) in pieces.iter().enumerate() {
            peer.bytes(piece);
            if served {
                serve(&mut peer, &mut log);
            }
            if at == late {
                peer.session.fail_channel(ChannelId(1), not_found().into(), (60, 40));
            }
        }
        serve(&mut peer, &mut log);
        peer.session.flush_confirms();
        peer.session.shutdown("end");
        serve(&mut peer, &mut log);
        prop_assert_eq!(peer.session.core.backlog_bytes, 0);
        prop_assert_eq!(peer.session.channel_count(), 0);
        peer.advance_to(60_000);
        prop_assert!(peer.session.is_closed());
    }
}
