//! A cluster of real broker processes, which tests can kill, pause and partition.
//!
//! [`TestCluster`] owns the nodes, their data directories and their logs. A [`Net`] gives each node an address: either in a block of
//! loopback addresses, or in a network namespace on a bridge, where links can be cut while clients still reach every node.
//!
//! Two clusters never share an address, so tests can run in parallel. A dropped cluster leaves no process, namespace or bridge behind, and
//! a failing test prints the end of every node's log. A node has 120 s to start and 60 s to stop.

mod net;
mod node;
mod scrape;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use net::Net;
pub use node::build_skew;
pub use scrape::{SetView, Sets};

use crate::eventually;
use node::Node;

// A broker with default settings listens on every address of the host, so the nodes must not use its ports. These ports are also outside
// the range of `free_port`.

/// The port of every node's AMQP listener.
pub const AMQP_PORT: u16 = 10_672;
/// The port of every node's management API.
pub const MANAGEMENT_PORT: u16 = 11_672;
/// The port of every node's metrics.
pub const METRICS_PORT: u16 = 11_692;
/// The port of every node's HTTP queue APIs.
pub const HTTP_PORT: u16 = 11_324;

/// The access node of [`TestCluster::start_with_access_node`].
pub const ACCESS_NODE: usize = 3;

/// The default cluster secret.
const SECRET: &str = "a secret of the tests";
const LOG_LINES_SHOWN: usize = 60;

/// The startup settings of a cluster's nodes.
pub struct ClusterSpec<'a> {
    /// The number of nodes.
    pub nodes: usize,
    /// The shared cluster secret.
    pub secret: &'a str,
    /// Additional configuration lines for every node.
    pub settings: Vec<(&'a str, String)>,
    /// Additional configuration lines for each node, by node index.
    pub node_settings: Vec<Vec<(&'a str, String)>>,
    /// The data directory of each node, by node index. The default is a subdirectory of one temporary directory.
    pub data: Vec<PathBuf>,
}

impl Default for ClusterSpec<'_> {
    fn default() -> Self {
        Self {
            nodes: 3,
            secret: SECRET,
            settings: Vec::new(),
            node_settings: Vec::new(),
            data: Vec::new(),
        }
    }
}

/// Broker processes configured to form a cluster. Nodes are numbered from 0.
pub struct TestCluster {
    nodes: Vec<Node>,
    net: Net,
    dir: Option<tempfile::TempDir>,
    /// The number of nodes added later, including those removed since.
    nodes_added: usize,
}

impl TestCluster {
    /// Nodes on loopback addresses, none started.
    #[must_use]
    pub fn new(spec: &ClusterSpec<'_>) -> Self {
        Self::on(Net::loopback(spec.nodes), spec)
    }

    /// Nodes on `net`, none started.
    #[must_use]
    pub fn on(net: Net, spec: &ClusterSpec<'_>) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let hosts: Vec<String> = (0..spec.nodes).map(|n| net.host(n)).collect();
        let nodes = (0..spec.nodes)
            .map(|n| {
                let node_dir = dir.path().join(format!("n{n}"));
                std::fs::create_dir_all(&node_dir).expect("a directory");
                let data = spec.data.get(n).cloned();
                Node::new(node_dir, data, &hosts, n, spec)
            })
            .collect();
        Self {
            nodes,
            net,
            dir: Some(dir),
            nodes_added: 0,
        }
    }

    /// Adds a node that will join the others once it is started, and returns its index. The network must have room for it.
    pub fn add_node(&mut self, spec: &ClusterSpec<'_>) -> usize {
        let number = self.len();
        let hosts: Vec<String> = (0..=number).map(|node| self.net.host(node)).collect();
        self.nodes_added += 1;
        let node_dir = self.dir().join(format!("n{number}-{}", self.nodes_added));
        std::fs::create_dir_all(&node_dir).expect("a directory");
        self.nodes
            .push(Node::new(node_dir, None, &hosts, number, spec));
        number
    }

    /// Removes the last node from the test cluster, and kills it if it is running.
    pub fn remove_last_node(&mut self) {
        let mut last = self.nodes.pop().expect("a node");
        last.reap();
    }

    /// Starts three nodes on loopback addresses and waits until each leads a broker set.
    #[must_use]
    pub fn start() -> Self {
        Self::start_with(&ClusterSpec::default())
    }

    /// Starts the nodes of `spec`, and waits until their leaders are balanced.
    #[must_use]
    pub fn start_with(spec: &ClusterSpec<'_>) -> Self {
        let mut cluster = Self::new(spec);
        cluster.start_all();
        cluster.wait_balanced();
        cluster
    }

    /// Starts three storage nodes and the [`ACCESS_NODE`], which has no replica of any broker set.
    #[must_use]
    pub fn start_with_access_node(mut spec: ClusterSpec<'_>) -> Self {
        spec.nodes = ACCESS_NODE + 1;
        spec.node_settings.resize(spec.nodes, Vec::new());
        spec.node_settings[ACCESS_NODE].push(("leveret.cluster.role", "access".to_owned()));
        let mut cluster = Self::new(&spec);
        cluster.start_all();
        eventually(Duration::from_secs(120), || {
            let has_no_replica = cluster.sets(ACCESS_NODE)?.keys().all(|set| *set == 0);
            let sets = cluster.broker_sets();
            (has_no_replica
                && sets.len() >= 3
                && sets.iter().all(|set| cluster.leader(*set).is_some()))
            .then_some(())
        });
        cluster
    }

    /// The number of nodes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The nodes' addresses and the links between them.
    pub const fn net(&mut self) -> &mut Net {
        &mut self.net
    }

    /// The address of a node's inter-node listener.
    #[must_use]
    pub fn peer_address(&self, node: usize) -> String {
        format!("{}:25672", self.net.host(node))
    }

    /// The address of a node's AMQP listener.
    #[must_use]
    pub fn amqp_address(&self, node: usize) -> String {
        format!("{}:{AMQP_PORT}", self.net.host(node))
    }

    /// The address of a node's management API.
    #[must_use]
    pub fn management_address(&self, node: usize) -> String {
        format!("{}:{MANAGEMENT_PORT}", self.net.host(node))
    }

    /// The address of a node's metrics.
    #[must_use]
    pub fn metrics_address(&self, node: usize) -> String {
        format!("{}:{METRICS_PORT}", self.net.host(node))
    }

    /// The address of a node's HTTP queue APIs.
    #[must_use]
    pub fn http_address(&self, node: usize) -> String {
        format!("{}:{HTTP_PORT}", self.net.host(node))
    }

    /// The IP address of a node.
    #[must_use]
    pub fn host(&self, node: usize) -> String {
        self.net.host(node)
    }

    /// The AMQP URL of a node.
    #[must_use]
    pub fn url(&self, node: usize) -> String {
        format!("amqp://guest:guest@{}/%2f", self.amqp_address(node))
    }

    /// Starts a node's process without waiting for it, because it may need its peers to become ready.
    pub fn spawn(&mut self, node: usize) {
        let prefix = self.net.command(node);
        self.nodes[node].spawn(&prefix);
    }

    /// Waits until a spawned node is ready for clients.
    pub fn wait_ready(&mut self, node: usize) {
        self.nodes[node].wait_ready();
    }

    /// Whether a spawned node has logged that it is ready for clients.
    #[must_use]
    pub fn is_ready(&self, node: usize) -> bool {
        self.nodes[node].is_ready()
    }

    /// Spawns the nodes that are not running and waits until all are ready.
    pub fn start_all(&mut self) {
        for node in 0..self.len() {
            if !self.is_running(node) {
                self.spawn(node);
            }
        }
        for node in 0..self.len() {
            self.wait_ready(node);
        }
    }

    /// Whether the process of a node was started and not ended by the test.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Sends SIGTERM to a node. Call [`TestCluster::wait_for_clean_exit`] next.
    pub fn terminate(&self, node: usize) {
        self.nodes[node].signal("TERM");
    }

    /// Waits for a terminated node to exit, and asserts that it succeeded.
    pub fn wait_for_clean_exit(&mut self, node: usize) {
        let status = self.nodes[node].wait_for_exit();
        assert!(status.success(), "node {node} ended with {status}");
    }

    /// Waits for a node to exit by itself and returns its status.
    pub fn wait_for_exit(&mut self, node: usize) -> std::process::ExitStatus {
        self.nodes[node].wait_for_exit()
    }

    /// Whether a node's process has exited by itself.
    pub fn has_exited(&mut self, node: usize) -> bool {
        self.nodes[node].has_exited()
    }

    /// Kills a node if it is still running and reaps it, so that it can be started again.
    pub fn reap(&mut self, node: usize) {
        self.nodes[node].reap();
    }

    /// Suspends a node with SIGSTOP. Its sockets stay open.
    pub fn pause(&self, node: usize) {
        self.nodes[node].pause();
    }

    /// Resumes a paused node.
    pub fn unpause(&self, node: usize) {
        self.nodes[node].signal("CONT");
    }

    /// Sets the offset of a node's wall clock, in seconds. Requires [`TestCluster::enable_clock_skew`].
    pub fn skew(&self, node: usize, seconds: i64) {
        self.nodes[node].skew(seconds);
    }

    /// Makes a node's monotonic clock run fast from its next start on. Requires [`TestCluster::enable_clock_skew`].
    pub fn set_clock_drift(&self, node: usize, percent: u8) {
        self.nodes[node].set_clock_drift(percent);
    }

    /// Makes the nodes' wall clocks adjustable from their next start.
    ///
    /// # Errors
    /// There is no C compiler, or compilation fails.
    pub fn enable_clock_skew(&mut self) -> Result<(), String> {
        let library = build_skew(self.dir())?;
        for node in &mut self.nodes {
            node.preload(library.clone());
        }
        Ok(())
    }

    /// The directory that holds all of the cluster's files.
    ///
    /// # Panics
    /// Never before the cluster is dropped.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.as_ref().expect("kept until the end").path()
    }

    /// The data directory of a node.
    #[must_use]
    pub fn data_dir(&self, node: usize) -> &Path {
        self.nodes[node].data_dir()
    }

    /// Sets the data directory for a node's next start.
    pub fn set_data_dir(&mut self, node: usize, dir: PathBuf) {
        self.nodes[node].set_data_dir(dir);
    }

    /// From its next start on, a node runs another build.
    pub fn set_binary(&mut self, node: usize, binary: PathBuf) {
        self.nodes[node].set_binary(binary);
    }

    /// A node's complete log, across restarts.
    #[must_use]
    pub fn log(&self, node: usize) -> String {
        self.nodes[node].log()
    }

    /// Runs `leveret cluster …` with `args` against `node` and returns its standard output.
    ///
    /// # Errors
    /// The standard error output, if the exit status is not 0.
    pub fn run_cluster_command(&self, node: usize, args: &[&str]) -> Result<String, String> {
        let address = self.peer_address(node);
        self.nodes[node].run_cluster_command(&self.net.command(node), &address, args)
    }

    /// Runs one of RabbitMQ's tools, such as `rabbitmqctl status`, on a node and returns its standard output.
    ///
    /// # Errors
    /// The exit code and standard error output, if the code is not 0.
    pub fn run_tool(&self, node: usize, line: &str) -> Result<String, String> {
        self.nodes[node].run_tool(line)
    }

    /// The name of a node, `rabbit@host`.
    #[must_use]
    pub fn name(&self, node: usize) -> &str {
        self.nodes[node].name()
    }

    /// The state of a node's replicas, from its metrics; `None` if it does not respond.
    #[must_use]
    pub fn sets(&self, node: usize) -> Option<Sets> {
        scrape::sets(&self.metrics_address(node))
    }

    /// The leader of `set`: among the nodes that claim leadership, the one with the highest term.
    #[must_use]
    pub fn leader(&self, set: u32) -> Option<usize> {
        let seen = |node: usize| Some((self.sets(node)?.get(&set)?.clone(), node));
        (0..self.len())
            .filter(|node| self.is_running(*node))
            .filter_map(seen)
            .filter(|(view, _)| view.leading)
            .max_by_key(|(view, _)| view.term)
            .map(|(_, node)| node)
    }

    /// The broker sets that `node` claims to lead, including the topology (0).
    #[must_use]
    pub fn led_by(&self, node: usize) -> Vec<u32> {
        let sets = self.sets(node).unwrap_or_default();
        let led = sets.into_iter().filter(|(_, view)| view.leading);
        led.map(|(set, _)| set).collect()
    }

    /// The broker sets, without the topology, as the running nodes know them.
    #[must_use]
    pub fn broker_sets(&self) -> Vec<u32> {
        let mut all: Vec<u32> = (0..self.len())
            .filter(|node| self.is_running(*node))
            .filter_map(|node| self.sets(node))
            .flat_map(|sets| sets.into_keys().filter(|set| *set != 0))
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Waits until leadership is balanced, with each node leading a broker set. Returns the broker sets.
    pub fn wait_balanced(&self) -> Vec<u32> {
        eventually(Duration::from_secs(60), || {
            let sets = self.broker_sets();
            let mut leaders: Vec<usize> = sets.iter().filter_map(|set| self.leader(*set)).collect();
            leaders.sort_unstable();
            leaders.dedup();
            (sets.len() >= self.len() && leaders.len() == self.len()).then_some(sets)
        })
    }

    /// Waits until every running replica has applied what its leader had applied at the start of the wait. Returns the elapsed time.
    pub fn wait_caught_up(&self, timeout: Duration) -> Duration {
        let begin = Instant::now();
        let mut sets = self.broker_sets();
        sets.push(0);
        for set in sets {
            let goal = eventually(timeout, || {
                let leader = self.leader(set)?;
                Some(self.sets(leader)?.get(&set)?.applied)
            });
            for node in (0..self.len()).filter(|node| self.is_running(*node)) {
                eventually(timeout, || {
                    let view = self.sets(node)?.get(&set)?.clone();
                    (view.applied >= goal).then_some(())
                });
            }
        }
        begin.elapsed()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.reap();
        }
        let failed = std::thread::panicking();
        if failed {
            for (number, node) in self.nodes.iter().enumerate() {
                let log = node.log();
                let lines: Vec<&str> = log.lines().collect();
                let from = lines.len().saturating_sub(LOG_LINES_SHOWN);
                println!("---- end of the log of node {number} ----");
                for line in &lines[from..] {
                    println!("{line}");
                }
            }
        }
        let keep = failed && std::env::var("COMPAT_KEEP").is_ok();
        if let Some(dir) = self.dir.take().filter(|_| keep) {
            println!("kept: {}", dir.keep().display());
        }
    }
}
