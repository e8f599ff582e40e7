//! `leveret cluster …`: what an operator asks or tells a running cluster.

use std::time::Duration;

use clap::Subcommand;
use leveret::base::SetId;
use leveret::cluster::peer::control::Ask;
use leveret::config::Config;

use super::ctl::client::Client;
use super::operator;

const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Asks the node of this configuration over its control socket, if no other is named and it is there; else over the network.
///
/// # Errors
/// Why there is no answer, or why not.
pub fn ask(
    config: &Config,
    node: Option<String>,
    command: ClusterCommand,
) -> Result<String, String> {
    let (json, question) = (command.json(), command.ask());
    let client = Client::new(&config.data_dir, Some(ANSWER_LIMIT));
    if node.is_none()
        && let Ok(reply) = client.ask("POST", "/control/cluster", &question.encode())
    {
        let text = reply.value["text"].as_str();
        let text = text.filter(|_| reply.is_good());
        return text.map_or_else(
            || Err(reply.reason()),
            |text| Ok(operator::shown(text, &question, json)),
        );
    }
    operator::ask(config, node, &question, json)
}

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes, broker sets, leaders, replication progress and queue moves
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
    #[command(visible_alias = "leave")]
    Forget {
        /// The node name, such as rabbit@host
        name: String,
    },
    /// Move a queue to another broker set
    Move {
        /// The queue name
        queue: String,
        /// The id of the target broker set
        set: u32,
        /// The queue's virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Spread a queue over several broker sets, or gather it into one
    Spread {
        /// The queue name
        queue: String,
        /// The number of broker sets
        sets: u32,
        /// The queue's virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
}

impl ClusterCommand {
    /// Whether the answer is wanted for programs.
    #[must_use]
    pub const fn json(&self) -> bool {
        matches!(self, Self::Status { json: true })
    }

    /// As the question that is sent.
    #[must_use]
    pub fn ask(self) -> Ask {
        match self {
            Self::Status { .. } => Ask::Status,
            Self::Join { member } => Ask::JoinOther { member },
            Self::Drain { name } => Ask::Drain {
                node: name,
                drain: true,
            },
            Self::Undrain { name } => Ask::Drain {
                node: name,
                drain: false,
            },
            Self::Forget { name } => Ask::Forget { node: name },
            Self::Move { queue, set, vhost } => Ask::Place {
                vhost,
                queue,
                sets: vec![SetId(set)],
                parts: 1,
            },
            Self::Spread { queue, sets, vhost } => Ask::Place {
                vhost,
                queue,
                sets: Vec::new(),
                parts: sets,
            },
        }
    }
}
