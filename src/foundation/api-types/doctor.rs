//! The report of `GET /api/leveret/doctor`. Nodes also send findings to each other in this form.

use serde::{Deserialize, Serialize};

/// The diagnosis of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct DoctorReport {
    /// `ok`, or the name of the worst severity.
    pub status: String,
    /// The node that made the report. This field and the counts are absent if the node is not serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The number of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<usize>,
    /// The number of broker sets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sets: Option<usize>,
    /// The findings, worst first.
    pub findings: Vec<Finding>,
    /// Present while the topology or a broker set has no quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outage: Option<OutageSummary>,
}

/// One entry for all findings about lost quorums and unreachable nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct OutageSummary {
    /// The unreachable nodes, and the Raft groups that have no quorum.
    pub cause: String,
    /// The consequences for clients.
    pub effect: String,
    /// The recommended next step.
    pub action: String,
}

impl OutageSummary {
    /// Returns whether an outage's summary replaces this finding.
    #[must_use]
    pub fn covers(finding: &Finding) -> bool {
        matches!(
            (finding.kind, finding.severity),
            (FindingKind::Majority, Severity::Critical) | (FindingKind::Node, _)
        )
    }
}

impl DoctorReport {
    const HEALTHY: &str = "ok";

    /// Creates a report whose status follows from its findings.
    #[must_use]
    pub fn new(findings: Vec<Finding>) -> Self {
        let worst = findings.iter().map(|finding| finding.severity).min();
        Self {
            status: worst.map_or(Self::HEALTHY, Severity::name).to_owned(),
            findings,
            ..Self::default()
        }
    }

    /// Whether the node found no problems.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.status == Self::HEALTHY
    }
}

/// The severity of a finding. The worst sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Clients are blocked, or soon will be.
    Critical,
    /// Clients are not blocked yet. A severity that only a newer release knows is read as this one.
    #[serde(other)]
    Warning,
}

/// The category of a finding, used as a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// A broker set or the topology has no leader.
    Majority,
    /// A node is unreachable.
    Node,
    /// Disk space.
    Disk,
    /// Memory.
    Memory,
    /// A certificate has expired or expires soon.
    Certificate,
    /// A consumer does not acknowledge its messages.
    Consumer,
    /// A queue keeps growing.
    Queue,
    /// An operator has blocked connections.
    Connection,
    /// Releases or feature levels differ.
    Release,
    /// A broker set, or the topology, has fewer voters than it should.
    Voters,
    /// A shovel does not run.
    Shovel,
    /// Deliveries to a subscription's endpoint keep failing.
    Subscription,
    /// Zones, roles or numbers of replicas give less protection than was configured.
    Placement,
    /// A federation link or a migration does not work.
    Federation,
    /// A policy or parameter has no effect.
    Setting,
    /// An authentication backend is failing.
    Authentication,
    /// The replicas of a broker set or of the topology have different states.
    Divergence,
    /// The bucket for tiered storage, or one of its objects, cannot be used.
    Bucket,
    /// A kind that only a newer release knows.
    #[serde(other)]
    Other,
}

impl Severity {
    /// All severities.
    pub const ALL: [Self; 2] = [Self::Critical, Self::Warning];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

impl FindingKind {
    /// All kinds.
    pub const ALL: [Self; 19] = [
        Self::Majority,
        Self::Node,
        Self::Disk,
        Self::Memory,
        Self::Certificate,
        Self::Consumer,
        Self::Queue,
        Self::Connection,
        Self::Release,
        Self::Voters,
        Self::Shovel,
        Self::Subscription,
        Self::Placement,
        Self::Federation,
        Self::Setting,
        Self::Authentication,
        Self::Divergence,
        Self::Bucket,
        Self::Other,
    ];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Majority => "majority",
            Self::Node => "node",
            Self::Disk => "disk",
            Self::Memory => "memory",
            Self::Certificate => "certificate",
            Self::Consumer => "consumer",
            Self::Queue => "queue",
            Self::Connection => "connection",
            Self::Release => "release",
            Self::Voters => "voters",
            Self::Shovel => "shovel",
            Self::Subscription => "subscription",
            Self::Placement => "placement",
            Self::Federation => "federation",
            Self::Setting => "setting",
            Self::Authentication => "authentication",
            Self::Divergence => "divergence",
            Self::Bucket => "bucket",
            Self::Other => "other",
        }
    }
}

/// A problem that was detected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct Finding {
    /// Its severity.
    pub severity: Severity,
    /// Its category.
    pub kind: FindingKind,
    /// The affected node, broker set or queue.
    pub subject: String,
    /// A description of the problem.
    pub problem: String,
    /// The recommended next step.
    pub action: String,
}

impl Finding {
    /// Creates a finding without a next step.
    pub fn new(
        severity: Severity,
        kind: FindingKind,
        subject: impl Into<String>,
        problem: String,
    ) -> Self {
        Self {
            severity,
            kind,
            subject: subject.into(),
            problem,
            action: String::new(),
        }
    }

    /// Sets the recommended next step.
    #[must_use]
    pub fn with_action(mut self, action: impl Into<String>) -> Self {
        self.action = action.into();
        self
    }
}

#[cfg(test)]
mod test {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn metric_labels_equal_the_json_names() {
        for kind in FindingKind::ALL {
            assert_eq!(json!(kind), kind.name());
        }
        for severity in Severity::ALL {
            assert_eq!(json!(severity), severity.name());
        }
    }

    #[test]
    fn report_keeps_its_released_shape() {
        let finding = Finding::new(Severity::Critical, FindingKind::Disk, "n1", "full".into());
        let report = DoctorReport::new(vec![finding.with_action("empty it")]);
        let finding = json!({
            "severity": "critical", "kind": "disk", "subject": "n1", "problem": "full", "action": "empty it",
        });
        assert_eq!(
            json!(report),
            json!({"status": "critical", "findings": [finding]})
        );
        let healthy = json!({"status": "ok", "node": "n1", "nodes": 3, "sets": 4, "findings": []});
        let report: DoctorReport = from_value(healthy.clone()).unwrap();
        assert!(report.is_healthy());
        assert_eq!(json!(report), healthy);
    }

    #[test]
    fn unknown_severity_is_a_warning() {
        assert_eq!(from_value(json!("notice")).ok(), Some(Severity::Warning));
    }
}
