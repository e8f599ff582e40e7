//! Clients that wait for the broker's answer before their next request: one confirm at a time, transactions, and `basic.get`.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::connection::{CHANNEL, Connection, Error};
use crate::options::Options;
use crate::run::{
    Consumed, Consuming, DRAINED_AFTER, POLL_INTERVAL, Shared, append_message, histogram,
    parse_confirm,
};
use crate::wire::{METHOD, method_id};

/// Publishes one message or one transaction at a time, until the run stops or the quota is reached. Returns the confirm latencies.
pub fn publish(
    options: &Options,
    shared: &Shared,
    number: u32,
    quota: Option<u64>,
) -> Result<Histogram<u64>, Error> {
    let mut connection = Connection::open(options)?;
    let class = if options.tx > 0 { 90 } else { 85 };
    connection.out.method(CHANNEL, class, 10, |out| {
        if options.tx == 0 {
            out.u8(0);
        }
    });
    connection.wait((class, 11), |_| ())?;
    connection.socket.set_read_timeout(POLL_INTERVAL)?;
    let (queue, mut body) = (options.queue(number), vec![b'x'; options.largest_size()]);
    let (mut latency, mut sent, begin) = (histogram(), 0, Instant::now());
    let quota = quota.unwrap_or(u64::MAX);
    while !shared.stopped() && sent < quota {
        if options.rate > 0 {
            let due = Duration::from_secs_f64(sent as f64 / options.rate as f64);
            std::thread::sleep(due.saturating_sub(begin.elapsed()));
        }
        let (now, count) = (shared.now_us(), options.tx.clamp(1, quota - sent));
        for _ in 0..count {
            sent += 1;
            append_message(
                &mut connection,
                options,
                &queue,
                &mut body,
                (now, number, sent),
            );
            if options.write_each {
                connection.flush()?;
            }
        }
        if options.tx > 0 {
            connection.out.method(CHANNEL, 90, 20, |_| ());
        }
        connection.flush()?;
        shared.published.fetch_add(count, Relaxed);
        let mut accepted = None;
        while accepted.is_none() && !shared.stopped() {
            connection.pump(|frame| {
                let committed = frame.kind == METHOD && method_id(frame.payload) == (90, 21);
                accepted = parse_confirm(&frame)
                    .map(|(_, _, acked)| acked)
                    .or(committed.then_some(true));
            })?;
        }
        shared
            .confirmed
            .fetch_add(count * u64::from(accepted.is_some()), Relaxed);
        shared
            .refused
            .fetch_add(u64::from(accepted == Some(false)), Relaxed);
        if shared.measuring.load(Relaxed) {
            latency.saturating_record(shared.now_us().saturating_sub(now).max(1));
        }
    }
    Ok(latency)
}

/// Takes one message at a time with `basic.get`, until the run stops or, with `--consume-only`, until the queue is empty.
pub fn poll(options: &Options, shared: &Shared, number: u32) -> Result<Consumed, Error> {
    let mut connection = Connection::open(options)?;
    connection.socket.set_read_timeout(POLL_INTERVAL)?;
    let (queue, no_ack) = (options.queue(number), options.ack_every == 0);
    let mut state = Consuming::new(options);
    let mut last_received = Instant::now();
    while !shared.stopped() {
        connection.out.method(CHANNEL, 60, 70, |out| {
            out.u16(0);
            out.short(&queue);
            out.u8(no_ack.into());
        });
        connection.flush()?;
        let (before, mut empty) = (state.complete_tag, false);
        while !empty && state.complete_tag == before && !shared.stopped() {
            connection.pump(|frame| {
                empty |= frame.kind == METHOD && method_id(frame.payload) == (60, 72);
                state.on_frame(&frame, shared.now_us(), shared.measuring.load(Relaxed));
            })?;
        }
        if state.complete_tag == before {
            if options.consume_only && last_received.elapsed() > DRAINED_AFTER {
                break;
            }
            continue;
        }
        last_received = Instant::now();
        if !no_ack {
            connection.ack(state.complete_tag, false)?;
        }
        let consumed = shared.consumed.fetch_add(1, Relaxed) + 1;
        if options.consume_only && options.count > 0 && consumed >= options.count {
            break;
        }
    }
    Ok(state.found)
}
