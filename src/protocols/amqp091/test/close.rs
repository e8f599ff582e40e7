use super::*;

#[test]
fn close_ok_is_sent_after_broker_cleanup() {
    let mut peer = Peer::with_channel();
    peer.send(0, close());
    peer.expect(&["CloseConnection"], &[]);
    assert!(!peer.session.wants_input());
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 CloseOk"]);
    assert!(peer.session.is_closed());
    assert_eq!(peer.session.close_reason(), None);
    // The client may keep sending for one heartbeat interval.
    assert_eq!(
        peer.session.io().socket_end,
        SocketEnd::Linger(Millis(10_000))
    );
}

#[test]
fn earlier_commands_finish_before_close_ok() {
    let mut peer = Peer::with_channel();
    peer.open_channel(2);
    peer.send(1, consume("q", "c", false));
    peer.bytes(&publish(1, "q", "x"));
    peer.send(2, consume("q", "d", false));
    peer.send(0, close());
    peer.expect(&["1 Consume", "2 Consume"], &[]);
    assert!(!peer.session.wants_input());
    // A channel's failure is reported as usual and does not stop the other channels.
    peer.answer(2, ChannelAnswer::Failed(not_found()));
    peer.answer(2, ChannelAnswer::Done);
    peer.expect(&["2 Close"], &["2 Close { reply_code: 404"]);
    peer.answer(1, consuming(7, "c", false));
    peer.expect(&["1 Publish", "CloseConnection"], &["1 ConsumeOk"]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 CloseOk"]);
    assert!(peer.session.is_closed());
}

#[test]
fn client_close_times_out_and_suppresses_later_errors() {
    let mut peer = Peer::with_channel();
    peer.send(1, consume("q", "c", false));
    peer.send(0, close());
    peer.expect(&["1 Consume"], &[]);
    peer.advance_to(30_000);
    peer.expect(&["CloseConnection"], &[]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 CloseOk"]);

    let mut peer = Peer::with_channel();
    peer.send(1, consume("q", "c", false));
    peer.send(0, close());
    peer.session.shutdown("x");
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&["1 Consume", "CloseConnection"], &["0 CloseOk"]);
    assert!(peer.session.is_closed());
}

#[test]
fn hard_error_waits_for_earlier_commands_on_other_channels() {
    let mut peer = Peer::with_channel();
    peer.open_channel(2);
    peer.send(1, consume("q", "c", false));
    peer.bytes(&publish(1, "q", "behind it"));
    peer.send(2, consume("q", "d", false));
    peer.bytes(&publish(2, "q", "lost"));
    peer.session.fail_channel(
        ChannelId(2),
        ProtocolError::new(ReplyCode::NotImplemented, "x"),
        (60, 40),
    );
    // No more input is read, and the failed channel runs no more commands.
    assert!(!peer.session.wants_input());
    peer.expect(&["1 Consume"], &[]);
    peer.answer(1, consuming(7, "c", false));
    peer.expect(&["1 Publish", "CloseConnection"], &["1 ConsumeOk"]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 Close { reply_code: 540"]);

    let mut peer = Peer::with_channel();
    peer.send(1, consume("q", "c", false));
    peer.send(0, open());
    peer.expect(&["1 Consume"], &[]);
    peer.advance_to(30_000);
    peer.expect(&["CloseConnection"], &[]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 Close { reply_code: 504"]);
}

#[test]
fn broker_close_ignores_frames_until_close_ok() {
    let mut peer = Peer::with_channel();
    peer.session.shutdown("Closed via management plugin");
    peer.expect(&["CloseConnection"], &[]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(
        &[],
        &["0 Close { reply_code: 320, reply_text: \"CONNECTION_FORCED - Closed via management plugin\", class_id: 0, method_id: 0 }"],
    );
    peer.bytes(&publish(1, "q", "x"));
    peer.bytes(&raw(3, 0, b"?"));
    peer.expect(&[], &[]);
    // A crossing close gets its close-ok.
    peer.send(0, close());
    peer.expect(&[], &["0 CloseOk"]);
    assert!(!peer.session.is_closed());
    peer.send(0, close_ok());
    assert!(peer.session.is_closed());
}

#[test]
fn close_ok_is_awaited_for_a_heartbeat_and_no_longer() {
    let mut peer = Peer::running();
    peer.session.shutdown("x");
    peer.session.answer(ConnectionAnswer::Done);
    assert_eq!(peer.session.io().timers.next(), Some(Timestamp(10_000)));
    peer.advance_to(10_000);
    assert!(peer.session.is_closed());
}

#[test]
fn stopping_broker_waits_only_briefly_for_close_ok() {
    let mut peer = Peer::running();
    peer.session.stop();
    peer.session.answer(ConnectionAnswer::Done);
    assert_eq!(peer.session.io().timers.next(), Some(Timestamp(3_000)));
    peer.advance_to(3_000);
    assert!(peer.session.is_closed());
}

#[test]
fn stopping_broker_lets_a_login_finish_for_a_short_time() {
    let stopped_during_login = || {
        let mut peer = Peer::new(SessionConfig::default());
        peer.bytes(HEADER);
        peer.session.stop();
        peer.send(0, start_ok("PLAIN", "\0guest\0secret", true));
        peer.expect(&["Login"], &["0 Start"]);
        peer
    };
    let mut peer = stopped_during_login();
    peer.session.answer(logged_in());
    peer.send(0, tune_ok(100, 4096, 0));
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&["CloseConnection"], &["0 Tune", "0 Close…320"]);

    let mut peer = stopped_during_login();
    peer.advance_to(3_000);
    assert!(peer.session.is_closed());
}

#[test]
fn hard_errors_close_the_connection_with_the_ids_of_the_method() {
    let queue_ok = AMQPClass::Queue(amq_protocol::protocol::queue::AMQPMethod::BindOk(
        amq_protocol::protocol::queue::BindOk {},
    ));
    let table: Vec<(Vec<u8>, &str)> = vec![
        (
            frame(
                2,
                basic::AMQPMethod::Recover(basic::Recover { requeue: true }),
            ),
            "504, reply_text: \"CHANNEL_ERROR - expected 'channel.open'\", class_id: 60, method_id: 110",
        ),
        (
            frame(1, channel_open()),
            "504, reply_text: \"CHANNEL_ERROR - second 'channel.open' seen\", class_id: 20, method_id: 10",
        ),
        (
            frame(1, queue_ok),
            "503, reply_text: \"COMMAND_INVALID - unimplemented method\", class_id: 50, method_id: 21",
        ),
        (
            frame(1, open()),
            "503, reply_text: \"COMMAND_INVALID - unimplemented method\", class_id: 10, method_id: 40",
        ),
        (
            frame(0, open()),
            "504, reply_text: \"CHANNEL_ERROR - unexpected method in connection state running\", class_id: 10, method_id: 40",
        ),
        (raw(1, 1, &[0, 77, 0, 5]), "503…class_id: 77, method_id: 5"),
        (
            raw(1, 1, &[0, 60, 0, 200, 1, b'c', 0, 0, 0, 1, 0]),
            "503, reply_text: \"COMMAND_INVALID - unimplemented method\", class_id: 60, method_id: 200",
        ),
        (raw(8, 1, b""), "505…class_id: 0, method_id: 0"),
        (raw(2, 0, &[0; 14]), "505…class_id: 0, method_id: 0"),
        (raw(3, 0, b"x"), "505…class_id: 0, method_id: 0"),
        (
            raw(3, 1, b"x"),
            "505, reply_text: \"UNEXPECTED_FRAME - expected method frame, got non method frame instead\", class_id: 0, method_id: 0",
        ),
        // When a method is expected, any content header is an unexpected frame, even a malformed one.
        (
            raw(2, 1, b"no header"),
            "505, reply_text: \"UNEXPECTED_FRAME - expected method frame, got non method frame instead\", class_id: 0, method_id: 0",
        ),
        (
            [publish_frame(1, "", "q", false), raw(2, 1, b"no header")].concat(),
            "501…class_id: 0, method_id: 0",
        ),
        (
            [publish_frame(1, "", "q", false), raw(3, 1, b"x")].concat(),
            "505, reply_text: \"UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead\", class_id: 60, method_id: 40",
        ),
        (
            [
                publish_frame(1, "", "q", false),
                header_frame(1, 1, &[0, 0]),
                raw(3, 1, b"xy"),
            ]
            .concat(),
            "501, reply_text: \"FRAME_ERROR - content body frame exceeds remaining content size\"",
        ),
        (
            frame(1, class::AMQPMethod::Flow(class::Flow { active: false })),
            "540, reply_text: \"NOT_IMPLEMENTED - active=false\", class_id: 20, method_id: 20",
        ),
        (
            frame(
                1,
                basic::AMQPMethod::Recover(basic::Recover { requeue: false }),
            ),
            "540, reply_text: \"NOT_IMPLEMENTED - requeue=false\", class_id: 60, method_id: 110",
        ),
    ];
    for (bytes, text) in table {
        let mut peer = Peer::with_channel();
        peer.bytes(&bytes);
        assert_lines(&peer.requests(), &["CloseConnection"]);
        peer.session.answer(ConnectionAnswer::Done);
        assert_lines(&peer.sent(), &[&format!("0 Close {{ reply_code: {text}")]);
    }
}

#[test]
fn when_framing_is_lost_the_rest_of_the_input_is_dropped() {
    let mut peer = Peer::running();
    let mut broken = raw(8, 0, b"");
    *broken.last_mut().unwrap() = 0;
    peer.bytes(&broken);
    peer.expect(&["CloseConnection"], &[]);
    peer.session.answer(ConnectionAnswer::Done);
    peer.expect(&[], &["0 Close { reply_code: 501"]);
    peer.bytes(&frame(0, close_ok()));
    assert!(peer.input.is_empty());
    assert!(!peer.session.is_closed());
    peer.advance_to(3_000);
    assert!(peer.session.is_closed());
}

#[test]
fn idle_connection_sends_heartbeats_and_missed_ones_close_it() {
    let mut peer = Peer::running();
    peer.advance_to(5_000);
    assert_lines(&peer.sent(), &["0 heartbeat"]);
    peer.advance_to(9_000);
    peer.session.io().timers.received();
    peer.session.io().timers.sent();
    peer.advance_to(10_000);
    assert_lines(&peer.sent(), &[]);
    for at in [33_999, 34_000] {
        assert!(!peer.session.is_closed());
        peer.advance_to(at);
    }
    assert!(peer.is_abandoned());
    let (reason, _) = peer.session.io().closed.as_ref().unwrap();
    assert_eq!(reason, "missed heartbeats from client, timeout: 10s");
}

#[test]
fn non_reading_client_is_dropped_after_30_s_or_sooner_on_shutdown() {
    let mut peer = Peer::running();
    peer.session.io().timers.set_unsent(true);
    for at in [10_000, 20_000, 30_000] {
        assert!(!peer.is_abandoned());
        peer.session.io().timers.received();
        peer.advance_to(at);
    }
    assert!(peer.is_abandoned());

    let mut peer = Peer::running();
    peer.session.io().timers.set_unsent(true);
    peer.session.shutdown("Closed via management plugin");
    assert_eq!(peer.session.io().timers.next(), Some(Timestamp(3_000)));
    peer.advance_to(3_000);
    assert!(peer.is_abandoned());
}

#[test]
fn the_alarm_stops_only_connections_that_publish() {
    for (capable, blocked, unblocked) in [
        (
            true,
            &["0 Blocked { reason: \"low on memory\" }"][..],
            &["0 Unblocked"][..],
        ),
        (false, &[], &[]),
    ] {
        let mut peer = Peer::running_with(SessionConfig::default(), capable);
        peer.open_channel(1);
        peer.session.set_blocked(Some("low on memory"));
        peer.open_channel(2);
        assert!(peer.session.wants_input());
        peer.bytes(&[publish(1, "q", "x"), frame(1, channel_close())].concat());
        // Stopped at the header already; the rest waits in the input.
        peer.expect(&[], blocked);
        assert!(!peer.session.wants_input());
        peer.session.set_blocked(Some("low on disk"));
        peer.session.set_blocked(None);
        assert!(peer.session.wants_input());
        peer.bytes(b"");
        peer.expect(&["1 Publish", "1 Pass"], unblocked);
    }
}

#[test]
fn half_read_bodies_of_all_channels_are_reported_until_they_end() {
    let mut peer = Peer::with_channel();
    peer.open_channel(2);
    let mut sizes_after = |frames: &[Vec<u8>]| {
        peer.bytes(&frames.concat());
        let all = peer.session.partial_bodies();
        (all.received, all.expected)
    };
    let begin = |channel, size| {
        let publish = publish_frame(channel, "", "q", false);
        [
            publish,
            header_frame(channel, size, &[0, 0]),
            raw(3, channel, b"a"),
        ]
    };
    assert_eq!(sizes_after(&begin(1, 3)), (3, 5));
    assert_eq!(sizes_after(&begin(2, 50)), (6, 57));
    assert_eq!(sizes_after(&[raw(3, 1, b"bc")]), (3, 52));
    peer.session.shutdown("stalled");
    assert_eq!(peer.session.partial_bodies().received, 0);
}

#[test]
fn a_half_read_message_keeps_no_read_buffer_that_other_frames_fill() {
    let (publish, header) = (
        |channel| publish_frame(channel, "x", "q", false),
        |channel, size| header_frame(channel, size, &[0, 0]),
    );
    let interruptions = [
        (vec![], true),
        (raw(3, 1, &[7; 9000]), true),
        (raw(8, 0, b""), false),
        (raw(3, 1, b""), false),
        (publish(2), false),
        ([publish(2), header(2, 1), raw(3, 2, b"a")].concat(), false),
    ];
    for (interruption, is_kept) in interruptions {
        let mut peer = Peer::with_channel();
        peer.open_channel(2);
        let frames = [publish(1), header(1, 50_000), raw(3, 1, &[7; 9000])];
        let mut input = bytes::BytesMut::from(&frames.concat()[..]);
        peer.session.handle_input(&mut input);
        peer.bytes(&interruption);
        assert_eq!(input.try_reclaim(9000), !is_kept, "{interruption:?}");
    }
}
