//! A migration from a RabbitMQ cluster with the delayed-message plugin, which counts its messages for each node.
//!
//! No package has the plugin. So a proxy adds its exchange, and a second node, to the responses of a real RabbitMQ.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use compat_tests::{Broker, eventually, skip_on_external_broker};
use serde_json::{Value, json};

use super::{declare, get, migrate, publish, wait_for_depth};
use crate::common::rabbitmq::RabbitMq;
use crate::common::site::{LINK_TIMEOUT, Site, numbered};

const OTHER_NODE: &str = "rabbit@other";

/// Responds to one request as a node would that has no delayed messages itself.
fn forward(mut stream: &TcpStream, source: &Site) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let words: Vec<_> = head.iter().flat_map(|line| line.split(' ')).collect();
    let [method, target, ..] = words[..] else {
        return Ok(());
    };
    let length = words
        .windows(2)
        .find(|pair| pair[0].eq_ignore_ascii_case("content-length:"))
        .map_or(0, |pair| pair[1].parse().unwrap());
    let body = io::read_to_string(reader.take(length))?;
    let path = target.trim_start_matches("/api/");
    let (status, mut response) = source.request(method, path, &body);
    let added = match path.split('?').next() {
        Some("exchanges") => Some(json!({"type": "x-delayed-message", "messages_delayed": 0})),
        Some("nodes") => Some(json!({"name": OTHER_NODE, "running": true})),
        _ => None,
    };
    if let Some(row) = added {
        let mut rows: Vec<Value> = serde_json::from_str(&response)?;
        rows.push(row);
        response = json!(rows).to_string();
    }
    let length = response.len();
    write!(
        stream,
        "HTTP/1.1 {status} -\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{response}"
    )
}

#[test]
fn a_migration_from_a_cluster_with_a_delayed_exchange_waits_for_the_operator() {
    if skip_on_external_broker("starting two brokers") {
        return;
    }
    let Some(rabbitmq) = RabbitMq::start() else {
        return;
    };
    let old = &rabbitmq.site;
    let url = old.management_url();
    let host = url.rsplit(['@', ':']).nth(1).unwrap();
    let proxy = TcpListener::bind((host, 0)).unwrap();
    let url = format!("http://guest:guest@{}", proxy.local_addr().unwrap());
    let source = old.clone();
    std::thread::spawn(move || {
        for stream in proxy.incoming() {
            // The migration repeats a request that has failed.
            drop(stream.and_then(|stream| forward(&stream, &source)));
        }
    });
    declare(old, "reminders", &json!({}));
    publish(old, "reminders", &numbered("due", 3));

    let broker = Broker::start();
    let new = Site::of(&broker);
    let start = ["--from", &url, "--quiet-period", "1"];
    let check = migrate(&broker, &[&start[..], &["--dry-run"]].concat()).unwrap();
    assert!(check.contains(OTHER_NODE), "{check}");

    migrate(&broker, &[&start[..], &["--detach"]].concat()).unwrap();
    wait_for_depth(&new, "reminders", 3);
    wait_for_depth(old, "reminders", 0);
    let progress = eventually(LINK_TIMEOUT, || {
        let progress = migrate(&broker, &["--status"]).ok()?;
        progress.contains(OTHER_NODE).then_some(progress)
    });
    assert!(progress.contains("--no-delayed-messages"), "{progress}");
    assert_eq!(get(&new, "leveret/migration")["ends_at"], Value::Null);

    // A delayed message becomes due.
    publish(old, "reminders", &numbered("late", 1));
    wait_for_depth(&new, "reminders", 4);
    migrate(&broker, &[&start[..], &["--no-delayed-messages"]].concat()).unwrap();
    assert_eq!(get(&new, "leveret/migration")["phase"], "finished");
}
