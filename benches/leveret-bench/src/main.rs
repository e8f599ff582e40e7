//! A load generator for AMQP 0-9-1 and 1.0, MQTT, STOMP, streams and Amazon SQS: rates, latencies, and the broker's CPU per message.
#![allow(
    clippy::print_stdout,
    clippy::cast_precision_loss,
    reason = "a command line tool that prints its results"
)]

mod amqp10;
mod connection;
mod cpu;
mod floor;
mod framed;
mod options;
mod plugins;
mod run;
mod socket;
mod sqs;
mod stream;
mod waiting;
mod wire;

use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Parser;
use hdrhistogram::Histogram;

use connection::{CHANNEL, Connection, Error};
use options::Options;
use run::{Consumed, Shared, histogram};

fn main() -> ExitCode {
    let options = Options::parse();
    let result = match &options.serve_floor {
        Some(log) if options.as_follower => {
            floor::follow(([127, 0, 0, 1], options.port).into(), log).map_err(Error::Io)
        }
        Some(log) => floor::serve(
            ([127, 0, 0, 1], options.port).into(),
            log,
            &options.follower,
        )
        .map_err(Error::Io),
        None => bench(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// The results of one measurement window.
struct Report {
    seconds: f64,
    published: u64,
    confirmed: u64,
    refused: u64,
    consumed: u64,
    broker_us: f64,
    /// The part of `broker_us` that is spent in the kernel.
    kernel_us: f64,
    /// The broker's context switches per message.
    broker_switches: f64,
    own_us: f64,
    /// See [`cpu::steal_seconds`]. Above about 10, the p99 reflects the host more than the broker.
    stolen_ms_per_s: f64,
    /// Growth of the broker's resident memory since before the first queue was declared.
    broker_grew_mb: f64,
    /// The time that it took to open the idle connections.
    idle_opened_s: f64,
    confirm: Histogram<u64>,
    consume: Histogram<u64>,
    out_of_order: u64,
    duplicates: u64,
    gaps: u64,
}

#[derive(Clone, Copy)]
struct Counts {
    published: u64,
    confirmed: u64,
    consumed: u64,
}

fn counts(shared: &Shared) -> Counts {
    Counts {
        published: shared.published.load(Ordering::Relaxed),
        confirmed: shared.confirmed.load(Ordering::Relaxed),
        consumed: shared.consumed.load(Ordering::Relaxed),
    }
}

fn bench(options: &Options) -> Result<(), Error> {
    let resident = cpu::resident_mb(&options.pids);
    prepare(options)?;
    let opening = Instant::now();
    let _idle: Box<dyn std::any::Any> = if options.uses_plugin() {
        Box::new(sqs::block_on(plugins::subscribe(options.clone(), true))?)
    } else {
        let idle = (0..options.idle).map(|_| Connection::open(options).map(|idle| idle.socket));
        Box::new(idle.collect::<Result<Vec<_>, _>>()?)
    };
    let idle_opened_s = opening.elapsed().as_secs_f64();
    let shared = Shared::new();
    let quota = |number: u32| {
        let publishers = u64::from(options.publishers);
        let extra = u64::from(u64::from(number) < options.count % publishers);
        (options.count > 0).then(|| options.count / publishers + extra)
    };
    let mut publishers = Vec::new();
    let mut consumers = Vec::new();
    if options.uses_plugin() {
        let clients = sqs::block_on(plugins::subscribe(options.clone(), false))?;
        let (consume, publish) = (
            plugins::consume(clients, shared.clone()),
            plugins::publish(options.clone(), shared.clone()),
        );
        consumers.push(std::thread::spawn(|| sqs::block_on(consume)));
        publishers.push(std::thread::spawn(|| sqs::block_on(publish)));
    }
    if !options.publish_only && !options.uses_plugin() {
        for number in 0..options.consumers {
            let (options, shared) = (options.clone(), shared.clone());
            consumers.push(std::thread::spawn(move || match options.sqs {
                true => sqs::block_on(sqs::consume(options, shared, number)),
                false if options.amqp10 => amqp10::consume(&options, &shared, number),
                false if options.stream => stream::consume(&options, &shared, number),
                false => run::consume(&options, &shared, number),
            }));
        }
    }
    if !options.consume_only && !options.uses_plugin() {
        for number in 0..options.publishers {
            let (options, shared, quota) = (options.clone(), shared.clone(), quota(number));
            let work = move || match options.sqs {
                true => sqs::block_on(sqs::publish(options, shared, number, quota)),
                false if options.amqp10 => amqp10::publish(&options, &shared, number, quota),
                false if options.stream => stream::publish(&options, &shared, number, quota),
                false => run::publish(&options, &shared, number, quota),
            };
            publishers.push(std::thread::spawn(work));
        }
    }
    let by_count = options.count > 0 || options.consume_only;
    let done = |shared: &Shared| {
        let publishing = publishers.iter().any(|thread| !thread.is_finished());
        let failed =
            !options.consume_only && consumers.iter().any(std::thread::JoinHandle::is_finished);
        let consuming = if options.consume_only {
            consumers.iter().any(|thread| !thread.is_finished())
        } else {
            !options.publish_only && counts(shared).consumed < options.count && by_count
        };
        failed || (!publishing && !consuming)
    };
    let warmup = if by_count { 0 } else { options.warmup };
    watch(options, &shared, Duration::from_secs(warmup), true, &done);
    shared.measuring.store(true, Ordering::Relaxed);
    let (start, before) = (Instant::now(), counts(&shared));
    let (broker, own, stolen) = (
        cpu::process_seconds(&options.pids),
        cpu::own_seconds(),
        cpu::steal_seconds(),
    );
    let switches = cpu::context_switches(&options.pids);
    let kernel = cpu::kernel_seconds(&options.pids);
    let limit = if by_count {
        Duration::MAX
    } else {
        Duration::from_secs(options.seconds)
    };
    watch(options, &shared, limit, false, &done);
    let (seconds, after) = (start.elapsed().as_secs_f64(), counts(&shared));
    let (broker, own) = (
        cpu::process_seconds(&options.pids) - broker,
        cpu::own_seconds() - own,
    );
    let kernel = cpu::kernel_seconds(&options.pids) - kernel;
    let switches = cpu::context_switches(&options.pids).saturating_sub(switches);
    shared.measuring.store(false, Ordering::Relaxed);
    shared.stop.store(true, Ordering::Relaxed);
    let mut report = Report {
        seconds,
        published: after.published - before.published,
        confirmed: after.confirmed - before.confirmed,
        refused: shared.refused.load(Ordering::Relaxed),
        consumed: after.consumed - before.consumed,
        broker_us: 0.0,
        kernel_us: 0.0,
        broker_switches: 0.0,
        own_us: 0.0,
        stolen_ms_per_s: (cpu::steal_seconds() - stolen) * 1e3 / seconds,
        broker_grew_mb: cpu::resident_mb(&options.pids) - resident,
        idle_opened_s,
        confirm: histogram(),
        consume: histogram(),
        out_of_order: 0,
        duplicates: 0,
        gaps: 0,
    };
    let messages = report.published.max(report.consumed).max(1) as f64;
    report.broker_us = broker * 1e6 / messages;
    report.kernel_us = kernel * 1e6 / messages;
    report.broker_switches = switches as f64 / messages;
    report.own_us = own * 1e6 / messages;
    for thread in publishers {
        let latency = thread.join().map_err(|_| Error::Unexpected((60, 40)))??;
        add(&mut report.confirm, &latency);
    }
    for thread in consumers {
        let Consumed {
            latency,
            out_of_order,
            duplicates,
            gaps,
        } = thread.join().map_err(|_| Error::Unexpected((60, 60)))??;
        add(&mut report.consume, &latency);
        report.out_of_order += out_of_order;
        report.duplicates += duplicates;
        report.gaps += gaps;
    }
    if options.delete && options.sqs {
        sqs::block_on(sqs::delete(options.clone()))?;
    } else if options.delete && options.uses_plugin() {
        sqs::block_on(plugins::delete_sessions(options.clone()))?;
    } else if options.delete && options.stream {
        stream::reset(options, true, false)?;
    } else if options.delete {
        each_queue(options, |connection, queue| {
            connection.out.method(CHANNEL, 50, 40, |out| {
                out.u16(0);
                out.short(queue);
                out.u8(0);
            });
            connection.wait((50, 41), |_| ())
        })?;
    }
    print(options, &report);
    Ok(())
}

fn add(to: &mut Histogram<u64>, more: &Histogram<u64>) {
    if let Err(error) = to.add(more) {
        unreachable!("histograms have the same bounds: {error}");
    }
}

fn each_queue(
    options: &Options,
    mut work: impl FnMut(&mut Connection, &str) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut connection = Connection::open(options)?;
    for number in 0..options.queues {
        work(&mut connection, &options.queue(number))?;
    }
    Ok(())
}

fn prepare(options: &Options) -> Result<(), Error> {
    if options.uses_plugin() {
        return Ok(());
    }
    if options.stream {
        return stream::reset(options, options.purge, true);
    }
    if options.sqs {
        return sqs::block_on(sqs::prepare(options.clone()));
    }
    each_queue(options, |connection, queue| {
        run::declare(connection, options, queue)?;
        if options.purge {
            connection.out.method(CHANNEL, 50, 30, |out| {
                out.u16(0);
                out.short(queue);
                out.u8(0);
            });
            connection.wait((50, 31), |_| ())?;
        }
        Ok(())
    })
}

/// Prints a line each second until the time is over or the work is done.
fn watch(
    options: &Options,
    shared: &Shared,
    limit: Duration,
    warming: bool,
    done: &impl Fn(&Shared) -> bool,
) {
    let start = Instant::now();
    let (mut last, mut at) = (counts(shared), start);
    while start.elapsed() < limit && !done(shared) {
        std::thread::sleep(Duration::from_millis(20).min(limit));
        let span = at.elapsed().as_secs_f64();
        if span >= 1.0 {
            let now = counts(shared);
            let rate = |now: u64, last: u64| (now - last) as f64 / span;
            if !options.json {
                println!(
                    "{}published {:>9.0}/s  confirmed {:>9.0}/s  consumed {:>9.0}/s",
                    if warming { "(warming up) " } else { "" },
                    rate(now.published, last.published),
                    rate(now.confirmed, last.confirmed),
                    rate(now.consumed, last.consumed),
                );
            }
            (last, at) = (now, Instant::now());
        }
    }
}

fn print(options: &Options, report: &Report) {
    let rate = |count: u64| count as f64 / report.seconds;
    if options.json {
        let latency = |h: &Histogram<u64>| {
            format!(
                "{{\"p50\":{},\"p90\":{},\"p99\":{},\"p999\":{},\"max\":{}}}",
                h.value_at_quantile(0.5),
                h.value_at_quantile(0.9),
                h.value_at_quantile(0.99),
                h.value_at_quantile(0.999),
                h.max()
            )
        };
        println!(
            "{{\"seconds\":{:.3},\"published_per_s\":{:.0},\"confirmed_per_s\":{:.0},\"consumed_per_s\":{:.0},\
             \"refused\":{},\"broker_cpu_us_per_message\":{:.3},\"own_cpu_us_per_message\":{:.3},\"broker_grew_mb\":{:.1},\
             \"broker_context_switches_per_message\":{:.3},\"broker_kernel_us_per_message\":{:.3},\"idle_opened_s\":{:.3},\
             \"confirm_us\":{},\"consume_us\":{},\"disorder\":{},\"repeats\":{},\"gaps\":{},\"stolen_ms_per_s\":{:.0}}}",
            report.seconds,
            rate(report.published),
            rate(report.confirmed),
            rate(report.consumed),
            report.refused,
            report.broker_us,
            report.own_us,
            report.broker_grew_mb,
            report.broker_switches,
            report.kernel_us,
            report.idle_opened_s,
            latency(&report.confirm),
            latency(&report.consume),
            report.out_of_order,
            report.duplicates,
            report.gaps,
            report.stolen_ms_per_s,
        );
        return;
    }
    println!(
        "published {:.0}/s, confirmed {:.0}/s ({} refused), consumed {:.0}/s in {:.1} s",
        rate(report.published),
        rate(report.confirmed),
        report.refused,
        rate(report.consumed),
        report.seconds
    );
    for (name, h) in [("confirm", &report.confirm), ("consume", &report.consume)] {
        if !h.is_empty() {
            println!(
                "publish to {name}: p50 {} us, p90 {}, p99 {}, p99.9 {}, max {}",
                h.value_at_quantile(0.5),
                h.value_at_quantile(0.9),
                h.value_at_quantile(0.99),
                h.value_at_quantile(0.999),
                h.max()
            );
        }
    }
    if !options.pids.is_empty() {
        let (cpu, switches) = (report.broker_us, report.broker_switches);
        println!("broker CPU {cpu:.2} us and {switches:.2} context switches per message");
    }
    println!("own CPU {:.2} us per message", report.own_us);
    if report.stolen_ms_per_s > 0.0 {
        println!("CPU steal time {:.0} ms per second", report.stolen_ms_per_s);
    }
    if options.verify {
        println!(
            "{} out of order, {} repeated, {} missing",
            report.out_of_order, report.duplicates, report.gaps
        );
    }
}
