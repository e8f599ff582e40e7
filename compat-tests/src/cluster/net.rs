//! The addresses of the nodes and the links between them.
//!
//! | flavour | a node's address | links can be cut | needs |
//! | --- | --- | --- | --- |
//! | loopback | 127.a.b.n | no | nothing |
//! | namespaces | 10.a.b.n in its own network namespace, a bridge between them and the host | yes | root, iproute2 |
//!
//! A link is cut in one direction by a neighbour entry in the sender's namespace that names an unused MAC address. Packets are then dropped
//! silently, as in a broken network. The host's route to each node is not affected.

use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::suite::skip;

/// A locally administered MAC address that no interface has.
const UNUSED_MAC: &str = "02:00:00:00:00:01";
/// A cluster binds this port to reserve a block of loopback addresses.
const CLAIM_PORT: u16 = 25_999;
const DEVICE: &str = "eth0";
const BRIDGE: &str = "bridge";

static NEXT: AtomicU32 = AtomicU32::new(0);

/// The network of a test cluster: a block of loopback addresses, or namespaces on a bridge.
pub struct Net {
    block: (u8, u8),
    namespaces: Vec<String>,
    /// The namespace of the bridge: the host's packet filter may drop what passes over a bridge of its own.
    hub: Option<String>,
    /// Links that are cut, from and to.
    cuts: Vec<(usize, usize)>,
    _claim: Option<TcpListener>,
}

/// Picks an address block that differs between processes and between calls.
fn next_block() -> (u8, u8) {
    let number = std::process::id().wrapping_mul(31) + NEXT.fetch_add(1, Ordering::Relaxed);
    let byte = |value: u32| u8::try_from(value % 250).expect("below 250");
    (1 + byte(number / 250), byte(number))
}

impl Net {
    /// A block of loopback addresses that no other cluster of this machine uses.
    ///
    /// # Panics
    /// When every block is taken.
    #[must_use]
    pub fn loopback(nodes: usize) -> Self {
        assert!(nodes < 200, "one byte of address per node");
        for _ in 0..1000 {
            let (a, b) = next_block();
            let claim = TcpListener::bind((std::net::Ipv4Addr::new(127, a, b, 254), CLAIM_PORT));
            if let Ok(claim) = claim {
                return Self {
                    block: (a, b),
                    namespaces: Vec::new(),
                    hub: None,
                    cuts: Vec::new(),
                    _claim: Some(claim),
                };
            }
        }
        panic!("no block of loopback addresses is free");
    }

    /// Creates one namespace per node. Prints the reason and returns `None` if that is not possible.
    #[must_use]
    pub fn namespaces(nodes: usize) -> Option<Self> {
        let (a, b) = next_block();
        let tag = format!("{}x{b}", std::process::id() % 1_000_000);
        let host_end = format!("lb{tag}");
        let mut net = Self {
            block: (a, b),
            namespaces: Vec::new(),
            hub: None,
            cuts: Vec::new(),
            _claim: None,
        };
        let made = net.make(nodes, &tag, &host_end);
        match made {
            Ok(()) => Some(net),
            Err(reason) => {
                skip(
                    "namespaces",
                    &format!("cannot create network namespaces: {reason}"),
                );
                None
            }
        }
    }

    fn make(&mut self, nodes: usize, tag: &str, host_end: &str) -> Result<(), String> {
        let (a, b) = self.block;
        let hub = format!("lv{tag}hub");
        ip(&["netns", "add", &hub])?;
        self.hub = Some(hub.clone());
        ip(&["-n", &hub, "link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", BRIDGE, "up"])?;
        let to_hub = ["type", "veth", "peer", "name", "host", "netns", &hub];
        ip(&[&["link", "add", host_end], &to_hub[..]].concat())?;
        let address = format!("10.{a}.{b}.254/24");
        ip(&["addr", "add", &address, "dev", host_end])?;
        ip(&["link", "set", host_end, "up"])?;
        ip(&["-n", &hub, "link", "set", "host", "master", BRIDGE, "up"])?;
        for node in 0..nodes {
            let namespace = format!("lv{tag}n{node}");
            let port = format!("port{node}");
            ip(&["netns", "add", &namespace])?;
            self.namespaces.push(namespace.clone());
            let to_node = ["type", "veth", "peer", "name", DEVICE, "netns", &namespace];
            ip(&[&["-n", &hub, "link", "add", &port], &to_node[..]].concat())?;
            ip(&["-n", &hub, "link", "set", &port, "master", BRIDGE, "up"])?;
            let address = format!("{}/24", self.host(node));
            ip(&["-n", &namespace, "addr", "add", &address, "dev", DEVICE])?;
            ip(&["-n", &namespace, "link", "set", DEVICE, "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }

    /// The address of a node.
    #[must_use]
    pub fn host(&self, node: usize) -> String {
        let (a, b) = self.block;
        let first = if self.hub.is_some() { 10 } else { 127 };
        format!("{first}.{a}.{b}.{}", node + 1)
    }

    /// Makes `name` resolve to all nodes' addresses on each node, from its next start. Requires namespaces.
    ///
    /// # Errors
    /// If the hosts files cannot be written.
    pub fn add_dns_name(&self, name: &str) -> std::io::Result<()> {
        let lines = (0..self.namespaces.len()).map(|node| format!("{} {name}\n", self.host(node)));
        let hosts = lines.collect::<String>();
        for namespace in &self.namespaces {
            let dir = etc_dir(namespace);
            std::fs::create_dir_all(&dir)?;
            std::fs::write(dir.join("hosts"), &hosts)?;
        }
        Ok(())
    }

    /// The command prefix that runs a program in a node's namespace.
    #[must_use]
    pub fn command(&self, node: usize) -> Vec<String> {
        let namespace = self.namespaces.get(node);
        let args = |namespace: &String| {
            ["ip", "netns", "exec", namespace]
                .map(str::to_owned)
                .to_vec()
        };
        namespace.map(args).unwrap_or_default()
    }

    /// From now on nothing that `from` sends reaches `to`.
    ///
    /// # Panics
    /// Without namespaces.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        let (namespace, to_host) = (self.namespaces[from].clone(), self.host(to));
        let entry = ["lladdr", UNUSED_MAC, "dev", DEVICE, "nud", "permanent"];
        let mut args = vec!["-n", &namespace, "neigh", "replace", &to_host];
        args.extend(entry);
        ip(&args).expect("a link is cut");
        self.cuts.push((from, to));
    }

    /// Cuts the link between two nodes in both directions.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts the links between a node and all others.
    pub fn isolate(&mut self, node: usize) {
        for other in (0..self.namespaces.len()).filter(|other| *other != node) {
            self.cut(node, other);
        }
    }

    /// All links work again.
    pub fn heal(&mut self) {
        self.heal_between(&Vec::from_iter(0..self.namespaces.len()));
    }

    /// The links between these nodes work again.
    pub fn heal_between(&mut self, nodes: &[usize]) {
        let healed = self
            .cuts
            .extract_if(.., |(from, to)| nodes.contains(from) && nodes.contains(to));
        for (from, to) in healed.collect::<Vec<_>>() {
            let (namespace, to) = (&self.namespaces[from], self.host(to));
            let gone = ip(&["-n", namespace, "neigh", "del", &to, "dev", DEVICE]);
            // The same link may have been cut twice: the second removal finds nothing.
            drop(gone);
        }
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for namespace in &self.namespaces {
            // The directory usually does not exist.
            drop(std::fs::remove_dir_all(etc_dir(namespace)));
            // Deleting the namespace also deletes both ends of its veth pair.
            drop(ip(&["netns", "del", namespace]));
        }
        if let Some(hub) = &self.hub {
            drop(ip(&["netns", "del", hub]));
        }
    }
}

/// The directory whose files override those of `/etc` in the namespace.
fn etc_dir(namespace: &str) -> std::path::PathBuf {
    std::path::Path::new("/etc/netns").join(namespace)
}

fn ip(args: &[&str]) -> Result<(), String> {
    let out = Command::new("ip")
        .args(args)
        .output()
        .map_err(|error| format!("ip: {error}"))?;
    if out.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&out.stderr);
    Err(format!("ip {}: {}", args.join(" "), reason.trim()))
}
