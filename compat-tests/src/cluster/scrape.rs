//! The state of a node's replicas, read from `/metrics`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// One replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetView {
    /// Whether the node claims to lead the broker set.
    pub leading: bool,
    /// The node ID of the known leader; 0 if there is none.
    pub leader: u64,
    /// The replica's term.
    pub term: u64,
    /// The last entry it has applied.
    pub applied: u64,
    /// The last entry purged from its log.
    pub purged: u64,
}

/// The replicas of a node by set; 0 is the topology.
pub type Sets = BTreeMap<u32, SetView>;

pub(super) fn sets(address: &str) -> Option<Sets> {
    let text = metrics(address).ok()?;
    let mut sets = Sets::new();
    for line in text.lines() {
        let Some((name, set, value)) = gauge(line) else {
            continue;
        };
        let set_field: fn(&mut SetView, u64) = match name {
            "leveret_set_leading" => |view, value| view.leading = value == 1,
            "leveret_set_leader" => |view, value| view.leader = value,
            "leveret_set_term" => |view, value| view.term = value,
            "leveret_set_applied" => |view, value| view.applied = value,
            "leveret_log_purged_index" => |view, value| view.purged = value,
            _ => continue,
        };
        set_field(sets.entry(set).or_default(), value);
    }
    Some(sets)
}

/// Parses `name{set="1"} 2` into name, broker set and value.
fn gauge(line: &str) -> Option<(&str, u32, u64)> {
    let (name, rest) = line.split_once("{set=\"")?;
    let (set, rest) = rest.split_once("\"}")?;
    Some((name, set.parse().ok()?, rest.trim().parse().ok()?))
}

fn metrics(address: &str) -> std::io::Result<String> {
    let address: SocketAddr = address.parse().map_err(std::io::Error::other)?;
    let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    Ok(response)
}
