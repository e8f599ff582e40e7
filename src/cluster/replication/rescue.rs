//! Gives up the lost index pages of a stopped node, for `leveret rescue`.

use std::sync::Arc;

use leveret_base::SetId;
use leveret_log::PageFiles;
use leveret_queue::set::{RescuedState, SetMachine};
use leveret_raft::{self as raft, GroupOptions, MachineError, RaftError};

use crate::pages::SetPages;
use crate::topology_replica::{SharedTopology, open_snapshot};

/// The rescue of one node's index pages.
#[derive(Default)]
pub struct PageRescue {
    /// The topology's last snapshot, which has the names of the queues.
    topology: Arc<SharedTopology>,
}

impl PageRescue {
    /// Checks one replica, and returns one line for each loss. The topology must come first. Blocks.
    ///
    /// # Errors
    /// As [`raft::rewrite_snapshot`].
    pub fn run(&mut self, options: &GroupOptions) -> Result<Vec<String>, RaftError> {
        let failed = |error: &dyn std::fmt::Display| MachineError::new(error.to_string());
        let mut lines = Vec::new();
        raft::rewrite_snapshot(options, |state, last_index| {
            if options.set == SetId::TOPOLOGY {
                self.topology = open_snapshot(state)?.1;
                return Ok(None);
            }
            let dir = options.dir.join(PageFiles::DIRECTORY);
            let files = PageFiles::open(Arc::clone(&options.disk), dir.clone())
                .map_err(|error| failed(&error))?;
            let machine = SetMachine::restore(state, Box::new(SetPages::new(files)))
                .map_err(|error| failed(&error))?;
            let rescued = machine.without_lost_pages(last_index).map_err(|error| {
                MachineError::new(format!(
                    "{error}; if the error is permanent, delete the page's files in {}",
                    dir.display()
                ))
            })?;
            lines.extend(rescued.iter().flat_map(|rescued| self.describe(rescued)));
            Ok(rescued.map(|rescued| rescued.snapshot))
        })?;
        Ok(lines)
    }

    fn describe(&self, rescued: &RescuedState) -> Vec<String> {
        let plural = if rescued.pages == 1 { "" } else { "s" };
        let mut lines = vec![format!(
            "{} corrupt or missing index page{plural}",
            rescued.pages
        )];
        for (id, loss) in &rescued.losses {
            let title = self
                .topology
                .read(|topology| Some(topology.queue_by_id(*id)?.title().to_string()));
            let title = title.unwrap_or_else(|| format!("the queue with the ID {id}"));
            if loss.messages > 0 {
                lines.push(format!("{} messages of {title}", loss.messages));
            }
            if loss.retained > 0 {
                lines.push(format!(
                    "the rewind history of {title}, with {} messages",
                    loss.retained
                ));
            }
        }
        lines
    }
}
