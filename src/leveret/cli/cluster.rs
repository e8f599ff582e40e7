//! `leveret cluster …`: operator commands that inspect or change a running cluster.

use std::time::{Duration, Instant};

use clap::Subcommand;
use leveret::base::{NodeId, SetId};
use leveret::cluster::peer::control::{
    PeerRequest, PeerResponse, RecoveryRequest, RecoveryStep, ZoneStage,
};
use leveret::config::Config;
use leveret_api_types::control::{ClusterCommandOutput, Phase};

use super::ctl::client::{ControlClient, decode};
use super::operator;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The recovery of a zone is repeated for this long, because it has to wait for the node that restarts.
const ZONE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const ZONE_RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// Runs a command, and returns its output.
///
/// # Errors
/// The node is unreachable or refuses the command.
pub fn run_cluster_command(
    config: &Config,
    node: Option<String>,
    command: ClusterCommand,
) -> Result<String, String> {
    let json = matches!(command, ClusterCommand::Status { json: true });
    match command {
        ClusterCommand::Recover {
            zone: Some(zone),
            confirm: true,
            ..
        } => recover_zone(&zone, |stage| {
            send(config, node.clone(), &zone_request(&zone, stage), json)
        }),
        command => send(config, node, &command.into_request(), json),
    }
}

/// Sends a request to the local node's control socket. Uses the network if `node` is specified or the socket is unavailable.
/// A node that is starting takes part in a recovery, but only over the network.
fn send(
    config: &Config,
    node: Option<String>,
    request: &PeerRequest,
    json: bool,
) -> Result<String, String> {
    let client = ControlClient::new(&config.data_dir, Some(RESPONSE_TIMEOUT));
    if node.is_none()
        && let Ok(reply) = client.request("POST", "/control/cluster", &request.encode())
        && !(matches!(request, PeerRequest::Recover(_))
            && reply.error().not_serving() == Some(Phase::Booting))
    {
        let output: ClusterCommandOutput = decode(&reply.into_body()?)?;
        let response = output
            .status
            .map_or(PeerResponse::Text(output.text), PeerResponse::Status);
        return operator::render(response, request, json);
    }
    operator::request_over_network(config, node, request, json)
}

fn zone_request(zone: &str, stage: ZoneStage) -> PeerRequest {
    PeerRequest::Recover(RecoveryRequest {
        set: SetId::TOPOLOGY,
        step: RecoveryStep::Zone(zone.to_owned(), stage),
    })
}

/// Recovers the topology and then the broker sets. Reports on standard error what it waits for.
fn recover_zone(
    zone: &str,
    take_stage: impl Fn(ZoneStage) -> Result<String, String>,
) -> Result<String, String> {
    let (topology, deadline) = (
        take_stage(ZoneStage::Topology)?,
        Instant::now() + ZONE_RECOVERY_TIMEOUT,
    );
    let mut reported = String::new();
    let sets = loop {
        match take_stage(ZoneStage::BrokerSets) {
            Ok(sets) => break sets,
            Err(reason) if Instant::now() >= deadline => {
                return Err(format!("{topology}{reason}").trim().to_owned());
            }
            Err(reason) if reason != reported => {
                eprintln!("Trying again: {reason}");
                reported = reason;
            }
            Err(_) => {}
        }
        std::thread::sleep(ZONE_RECOVERY_PAUSE);
    };
    let recovered = format!("{topology}{sets}");
    let summary = format!("Every broker set and the topology have a leader without zone {zone}.");
    Ok(format!("{}\n{summary}\n", recovered.trim())
        .trim_start()
        .to_owned())
}

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes, broker sets, leaders, replication progress, load, queue moves and the controller's decisions
    Status {
        /// Print the status as JSON
        #[arg(long)]
        json: bool,
    },
    /// Join this node to another cluster. The node must be alone and have no queues
    Join {
        /// The cluster address of any member, as host:port
        member: String,
    },
    /// Move a node's leaderships to other nodes, and its replicas too where another node can take them
    Drain {
        /// The node name, such as rabbit@host
        name: String,
    },
    /// Let a drained node hold replicas and leaderships again
    Undrain {
        /// The node name, such as rabbit@host
        name: String,
    },
    /// Remove a node from the cluster after moving its replicas to other nodes. The node need not be running
    Forget {
        /// The node name, such as rabbit@host
        name: String,
    },
    /// Recover a broker set whose quorum is permanently lost, or give it up if no replica is left. Shows what would be lost, unless
    /// confirmed
    #[command(
        override_usage = "leveret cluster recover [OPTIONS] <SET>\n       leveret cluster recover [OPTIONS] --zone <NAME>"
    )]
    Recover {
        /// The ID of the broker set, or 0 for the topology
        #[arg(required_unless_present = "zone")]
        set: Option<u32>,
        /// Recover the topology and every broker set that has lost its quorum with this zone
        #[arg(long, value_name = "NAME", conflicts_with_all = ["set", "give_up"], group = "losses")]
        zone: Option<String>,
        /// Carry out the recovery, and remove the lost nodes from the cluster
        #[arg(long, requires = "losses")]
        confirm: bool,
        /// The IDs of the lost nodes, as the command shows them without --confirm
        #[arg(
            long,
            value_delimiter = ',',
            value_name = "ID",
            requires = "confirm",
            group = "losses"
        )]
        lost: Vec<u64>,
        /// If no replica is left, remove the broker set with all its messages
        #[arg(long, requires = "confirm")]
        give_up: bool,
    },
    /// Move a queue with its messages to another broker set, and pin it there until it is released
    Move {
        /// The queue name
        queue: String,
        /// The id of the target broker set. The queue's present set cancels a move in progress
        set: u32,
        /// Leave the stored messages in the old broker set until they are consumed
        #[arg(long)]
        leave_messages: bool,
        /// Move only the partition in this broker set
        #[arg(long, value_name = "SET", conflicts_with = "leave_messages")]
        from: Option<u32>,
        /// The queue's virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Spread a queue over several broker sets, or gather it into one, and pin it there until it is released
    Spread {
        /// The queue name
        queue: String,
        /// The number of broker sets
        sets: u32,
        /// The queue's virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Let the controller schedule a queue again that was moved or spread by hand
    Release {
        /// The queue name
        queue: String,
        /// The queue's virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
}

impl ClusterCommand {
    /// Converts the command to the request that is sent to the node.
    #[must_use]
    pub fn into_request(self) -> PeerRequest {
        match self {
            Self::Status { .. } => PeerRequest::Status,
            Self::Join { member } => PeerRequest::JoinOther { member },
            Self::Drain { name } => PeerRequest::Drain {
                node: name,
                drain: true,
            },
            Self::Undrain { name } => PeerRequest::Drain {
                node: name,
                drain: false,
            },
            Self::Forget { name } => PeerRequest::Forget { node: name },
            Self::Recover {
                zone: Some(zone), ..
            } => zone_request(&zone, ZoneStage::Describe),
            Self::Recover {
                set,
                zone: None,
                confirm,
                lost,
                give_up,
            } => PeerRequest::Recover(RecoveryRequest {
                set: SetId(set.unwrap_or_default()),
                step: match confirm {
                    true => RecoveryStep::Confirm {
                        lost: lost.into_iter().map(NodeId).collect(),
                        may_give_up: give_up,
                    },
                    false => RecoveryStep::Describe,
                },
            }),
            Self::Move {
                queue,
                set,
                leave_messages,
                from,
                vhost,
            } => PeerRequest::Place {
                vhost,
                queue,
                sets: vec![SetId(set)],
                parts: 1,
                leaves_messages: leave_messages,
                from: from.map(SetId),
            },
            Self::Release { queue, vhost } => PeerRequest::Release { vhost, queue },
            Self::Spread { queue, sets, vhost } => PeerRequest::Place {
                vhost,
                queue,
                sets: Vec::new(),
                parts: sets,
                leaves_messages: false,
                from: None,
            },
        }
    }
}
