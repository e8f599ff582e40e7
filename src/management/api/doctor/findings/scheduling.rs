//! Findings about failover, disk routing and the queues' scheduling options.

use std::fmt::{self, Display};

use super::{Finding, FindingKind, Severity};
use leveret_base::SetId;

/// The number of queues that a finding names in one list.
const NAMED_MAX: usize = 5;

/// A number of queues, and the titles of the first ones.
#[derive(Clone, Debug, Default)]
pub struct QueueList {
    count: usize,
    titles: Vec<String>,
}

impl QueueList {
    /// Counts a queue.
    pub fn add(&mut self, title: impl FnOnce() -> String) {
        self.count += 1;
        if self.titles.len() < NAMED_MAX {
            // A queue's name may contain line breaks.
            self.titles.push(title().replace(char::is_control, " "));
        }
    }
}

impl Display for QueueList {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.titles.join(", "))?;
        match self.count - self.titles.len() {
            0 => Ok(()),
            more => write!(out, " and {more} more"),
        }
    }
}

/// The queues of a broker set that the controller has marked as unavailable.
#[derive(Clone, Debug, Default)]
pub struct UnavailableSet {
    /// The queues that still publish to it.
    pub waiting: QueueList,
    /// The number of queues that take their new messages in other sets.
    pub failed_over: usize,
    /// The queues whose new partition delivers nothing until the set returns.
    pub held: QueueList,
}

/// A disk that is full enough to affect only some of the broker sets.
#[derive(Clone, Debug)]
pub struct FullDisk {
    /// The name of its node.
    pub node: String,
    /// Its used share, in percent.
    pub used: u8,
    /// Whether its alarm is raised.
    pub has_alarm: bool,
    /// The broker sets of its node.
    pub sets: Vec<SetId>,
    /// Whether `leveret.cluster.balance` is `on`.
    pub moves_queues: bool,
}

/// An option that does not do what it says for some queues, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnusedOption {
    /// The queues are never spread.
    MaxParts { reason: String },
    /// The queues have the failover mode `actual` instead.
    Failover {
        actual: &'static str,
        reason: String,
    },
}

/// Describes what has become of the queues of an unavailable set, if it has any. Another finding reports the lost quorum.
pub fn unavailable_set(id: SetId, set: &UnavailableSet) -> Option<Finding> {
    if set.failed_over + set.waiting.count == 0 {
        return None;
    }
    let mut problem = "the controller has marked it as unavailable".to_owned();
    match set.failed_over {
        0 => {}
        1 => problem += ". 1 queue takes its new messages in another set",
        count => problem += &format!(". {count} queues take their new messages in other sets"),
    }
    if set.held.count > 0 {
        problem += &format!(
            ". To keep the order, nothing is delivered from {}",
            set.held
        );
    }
    if set.waiting.count > 0 {
        problem += &format!(". Publishers wait for {}", set.waiting);
    }
    let action = "Restore the set's quorum. Its messages are then delivered, and the queues that wait for it continue";
    let finding = Finding::new(
        Severity::Critical,
        FindingKind::Majority,
        id.title(),
        problem,
    );
    Some(finding.with_action(action))
}

/// Names the broker sets that a full disk affects.
pub fn full_disk(disk: &FullDisk) -> Finding {
    let noun = if disk.sets.len() == 1 { "set" } else { "sets" };
    let sets: Vec<String> = disk.sets.iter().map(SetId::to_string).collect();
    let sets = format!("broker {noun} {}", sets.join(", "));
    let mut problem = match disk.has_alarm {
        true => {
            format!("its disk alarm blocks the publishers to {sets}, but not to the other sets")
        }
        false => format!(
            "its disk is {} % full, so new queues avoid {sets}",
            disk.used
        ),
    };
    problem += match disk.moves_queues {
        true => ". The controller moves queues to sets with enough space where it can",
        false => ". No queue moves by itself, because leveret.cluster.balance is not on",
    };
    let action = "Free space on the disk, or enlarge it. To see the sets and the controller's decisions: leveret cluster status";
    Finding::new(Severity::Warning, FindingKind::Disk, &disk.node, problem).with_action(action)
}

/// Reports the queues for which an option has no effect for one reason.
pub fn unused_option(option: &UnusedOption, queues: &QueueList) -> Finding {
    let (key, consequence, reason) = match option {
        UnusedOption::MaxParts { reason } => ("max-parts", "is never spread".to_owned(), reason),
        UnusedOption::Failover { actual, reason } => (
            "failover",
            format!("has the failover mode '{actual}'"),
            reason,
        ),
    };
    let problem =
        format!("it has no effect on {queues}. Such a queue {consequence}, because {reason}");
    let action = format!(
        "Remove {key} from the policy or the settings of these queues, or remove the feature that prevents it"
    );
    Finding::new(
        Severity::Warning,
        FindingKind::Placement,
        format!("the option {key}"),
        problem,
    )
    .with_action(action)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_unavailable_set_names_a_few_queues_and_omits_empty_lists() {
        let mut set = UnavailableSet::default();
        assert_eq!(unavailable_set(SetId(2), &set), None);
        let problem = |set: &UnavailableSet| unavailable_set(SetId(2), set).unwrap().problem;
        (0..7).for_each(|number| set.waiting.add(|| format!("q\n{number}")));
        assert!(
            problem(&set)
                .ends_with("unavailable. Publishers wait for q 0, q 1, q 2, q 3, q 4 and 2 more")
        );
    }

    #[test]
    fn a_full_disk_promises_moves_only_if_balancing_is_on() {
        let disk = FullDisk {
            node: "n1".to_owned(),
            used: 85,
            has_alarm: false,
            sets: vec![SetId(1), SetId(5)],
            moves_queues: false,
        };
        let problem = full_disk(&disk).problem;
        assert!(problem.starts_with(
            "its disk is 85 % full, so new queues avoid broker sets 1, 5. No queue moves"
        ));
    }
}
