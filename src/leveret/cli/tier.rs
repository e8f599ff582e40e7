//! `leveret tier`: inspects and manages tiered storage.

use std::fmt::Display;
use std::time::{Duration, Instant};

use clap::Subcommand;
use leveret::config::Config;
use serde_json::{Value, json};

use super::ctl::client::{api_path, decode};
use super::message::{api_call, api_request, api_send};
use leveret_api_types::tier::{
    DiscardedObject, RECALL_PARAMETER, SetTierStatus, TierReport, UNUSED_ADVICE,
};
use leveret_bucket::{Bucket, BucketSettings};

const CHECK_TIMEOUT: Duration = Duration::from_secs(600);
const CHECK_POLL: Duration = Duration::from_millis(250);
const OFF: &str = "tiered storage is off, because no node has leveret.tier.bucket";

/// The subcommands of `leveret tier`.
#[derive(Debug, Subcommand)]
pub enum TierCommand {
    /// Show each broker set's local and tiered bytes, and any problems
    Status,
    /// Verify that every object exists in the bucket
    Check,
    /// Stop uploading, and fetch all objects back to the nodes' disks
    Recall,
    /// End a recall, and upload again
    Resume,
    /// Give up the messages of a missing or corrupt object
    Discard {
        /// The object, as `status` names it
        key: String,
    },
    /// Declare that no other cluster needs this cluster's objects. This ends a conflict, and lets the cluster delete all unused ones
    Claim,
}

fn report(config: &Config, method: &str, action: &[&str]) -> Result<TierReport, String> {
    let path = api_path(&[&["leveret", "tier"], action].concat());
    api_call(config, method, &path, &json!({}))
}

fn sets(report: &TierReport) -> impl Iterator<Item = &SetTierStatus> {
    report.nodes.iter().flat_map(|node| &node.sets)
}

/// Returns one line for each problem.
fn problems(report: &TierReport) -> String {
    let of_nodes = report
        .nodes
        .iter()
        .filter_map(|node| Some(format!("{}: {}\n", node.name, node.problem.as_ref()?)));
    let unknown = report
        .unknown_sets
        .iter()
        .map(|set| format!("set {set}: unknown, because no leader has reported\n"));
    let of_sets = sets(report).flat_map(|set| {
        let corrupt = set
            .corrupt_objects
            .iter()
            .map(|key| format!("{key} is missing or corrupt"));
        set.problems
            .iter()
            .cloned()
            .chain(corrupt)
            .map(|problem| format!("set {}: {problem}\n", set.set))
    });
    of_nodes.chain(unknown).chain(of_sets).collect()
}

fn claim(config: &Config) -> Result<String, String> {
    let report = report(config, "POST", &["claim"])?;
    match report.unknown_sets.first() {
        Some(set) => Err(format!(
            "broker set {set} has no leader; repeat the command later"
        )),
        None => Ok("this cluster now owns its objects, and deletes the unused ones\n".to_owned()),
    }
}

fn describe(report: &TierReport, location: &str) -> String {
    let state = match report.recalling {
        false => "in use",
        true if report.unknown_sets.is_empty()
            && sets(report).all(|set| set.objects == 0)
            && report.nodes.iter().all(|node| !node.needs_bucket) =>
        {
            "the recall is complete"
        }
        true => "recalling",
    };
    let mut text = format!(
        "{location}: {state}\n set   local MiB  to upload  tiered MiB   objects     unused\n"
    );
    let mut rows = Vec::from_iter(sets(report));
    rows.sort_by_key(|row| row.set);
    for row @ SetTierStatus {
        set,
        objects,
        released_objects,
        ..
    } in rows
    {
        let [local, pending, tiered] = [row.local_bytes, row.pending_bytes, row.tiered_bytes]
            .map(|bytes| bytes.div_ceil(1 << 20));
        text += &format!(
            "{set:>4} {local:>11} {pending:>10} {tiered:>11} {objects:>9} {released_objects:>10}\n"
        );
    }
    for directory in sets(report).flat_map(|set| &set.unused_directories) {
        text += &format!("This cluster no longer uses {directory}\n");
    }
    let unclaimed: u64 = sets(report).map(|set| set.unclaimed_objects).sum();
    if unclaimed > 0 {
        text += &format!("{unclaimed} unused objects stay in the bucket. {UNUSED_ADVICE}\n");
    }
    text + &problems(report)
}

fn check(config: &Config) -> Result<String, String> {
    let (first, begin) = (report(config, "POST", &["check"])?, Instant::now());
    let leaders = |report: &TierReport| {
        Vec::from_iter(
            report
                .nodes
                .iter()
                .flat_map(|node| node.sets.iter().map(|set| (node.name.clone(), set.set))),
        )
    };
    let mut last = first.clone();
    while sets(&last).any(|set| set.checking) {
        std::thread::sleep(CHECK_POLL);
        last = report(config, "GET", &[])?;
        if begin.elapsed() > CHECK_TIMEOUT || leaders(&last) != leaders(&first) {
            return Err(
                "the check has not finished, because it took too long or a leader has changed"
                    .to_owned(),
            );
        }
    }
    match problems(&last).trim_end() {
        "" => Ok(format!(
            "all {} objects exist\n",
            sets(&last).map(|set| set.objects).sum::<u64>()
        )),
        problems => Err(problems.to_owned()),
    }
}

/// Runs the command, and returns its output.
///
/// # Errors
/// The node refuses the request, or the check finds a problem.
pub fn tier(config: &Config, command: &TierCommand) -> Result<String, String> {
    let (status, recall) = (
        report(config, "GET", &[])?,
        api_path(&["global-parameters", RECALL_PARAMETER]),
    );
    let location = status.nodes.iter().find_map(|node| node.location.as_ref());
    match (command, location) {
        (TierCommand::Status, None) => Ok(format!("{OFF}\n{}", problems(&status))),
        (TierCommand::Status, Some(location)) => Ok(describe(&status, location)),
        (TierCommand::Resume, _) if !status.recalling => Ok("no recall is in effect\n".to_owned()),
        (TierCommand::Resume, _) => api_send(config, "DELETE", &recall, &Value::Null)
            .map(|_| "ended the recall\n".to_owned()),
        (_, None) => Err(OFF.to_owned()),
        (TierCommand::Check, _) => check(config),
        (TierCommand::Recall, _) => {
            api_send(config, "PUT", &recall, &json!({"value": true}))?;
            Ok("started the recall; `leveret tier status` shows its progress\n".to_owned())
        }
        (TierCommand::Claim, _) => claim(config),
        (TierCommand::Discard { key }, _) => {
            let path = api_path(&["leveret", "tier", "objects", key]);
            let body = api_request(config, "DELETE", &path, &Value::Null)?.into_body_if_found()?;
            let missing = || format!("no broker set with a leader uses the object '{key}'");
            let discarded: DiscardedObject = decode(&body.ok_or_else(missing)?)?;
            Ok(format!("gave up {} messages\n", discarded.messages))
        }
    }
}

/// Lists the bucket, and writes, reads and deletes an object, for `config check`. An error names the step.
pub(super) fn check_bucket(settings: &BucketSettings) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let supervisor = leveret_runtime::Supervisor::default();
    runtime.block_on(async {
        let bucket = Bucket::open(settings, &supervisor).map_err(|error| error.to_string())?;
        let location = bucket.location();
        let listed = bucket.probe().await;
        listed.map_err(|error| format!("cannot list {location}: {error}"))?;
        // Several nodes may check at once, so each uses its own key.
        let key = format!("probe/check-{:016x}", rand::random::<u64>());
        let failed = |step, cause: &dyn Display| format!("cannot {step} {location}/{key}: {cause}");
        let written = bucket.put(&key, key.clone().into()).await;
        written.map_err(|error| failed("write", &error))?;
        let read = bucket.get(&key, 0..key.len() as u64).await;
        let deleted = bucket.delete(std::slice::from_ref(&key)).await;
        if read.map_err(|error| failed("read", &error))? != key {
            return Err(failed("read", &"the server has returned other bytes"));
        }
        deleted.map_err(|error| failed("delete", &error))
    })
}
