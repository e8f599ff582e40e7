//! Findings about tiered storage.

use std::collections::BTreeSet;

use super::super::Api;
use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity};
use leveret_api_types::tier::UNUSED_ADVICE;
use leveret_base::SetId;

const EFFECT: &str = "No message is lost meanwhile, but disks may fill up and tiered messages may wait. Details: leveret tier status";

/// Returns the findings for this node and the broker sets that it leads.
pub fn tier_findings(api: &Api) -> Vec<Finding> {
    let status = api.node.cluster.tier().status();
    let corrupt = status.sets.iter().flat_map(|set| set.corrupt_objects.iter().map(move |key| {
        let problem = format!("the object {key} is missing or corrupt, so the queues with messages in it will stall");
        let action = format!("Restore the object from a copy of the bucket and run `leveret tier check`, \
            or give up its messages: leveret tier discard {key}");
        Finding::new(Severity::Critical, FindingKind::Bucket, SetId(set.set).title(), problem).with_action(action)
    }));
    // A node that cannot use the bucket has the same problem in all its sets.
    let of_sets = status
        .sets
        .iter()
        .flat_map(|set| &set.problems)
        .filter(|_| status.problem.is_none());
    let problems = BTreeSet::from_iter(status.problem.iter().chain(of_sets)).into_iter();
    let node = &api.names.node;
    let problems = problems.map(|problem| {
        Finding::new(
            Severity::Warning,
            FindingKind::Bucket,
            node,
            format!("tiered storage: {problem}"),
        )
        .with_action(EFFECT)
    });
    let unclaimed = status.sets.iter().filter(|set| set.unclaimed_objects > 0);
    let unused = unclaimed.map(|set| {
        let count = set.unclaimed_objects;
        let problem = format!(
            "this cluster no longer uses {count} objects in the bucket, but may not delete them"
        );
        let title = SetId(set.set).title();
        Finding::new(Severity::Warning, FindingKind::Bucket, title, problem)
            .with_action(UNUSED_ADVICE)
    });
    problems
        .chain(corrupt)
        .chain(unused)
        .take(FINDINGS_PER_KIND_MAX)
        .collect()
}
