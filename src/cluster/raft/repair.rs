//! Repairs corrupt log segments with records from peers, and fetches the messages for corrupt or missing block files.
//!
//! Corruption in a sealed segment, found on opening or while reading, must neither stop the replica nor shorten its log, because
//! acknowledged entries must be kept. The log reports which records it needs ([`SegmentRepair`]). A peer supplies those that it has
//! applied, which are identical on all replicas, and the repaired segment replaces the corrupt one.
//!
//! A peer is used only if it has applied the segment's whole range, because uncommitted entries may differ and a repaired segment is never
//! truncated. The peer may no longer have records at or below the purge mark. One segment is repaired at a time, in memory.
//!
//! The cleaner repairs a block file by rewriting it, with the messages that [`fetch_slots`] gets from the peers.
//!
//! [`super::rebuild`] handles corruption in the newest segment. A corrupt replica without peers fails to start.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::block_job::SuppliedEntries;
use super::liveness::LiveSlots;
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::start::LoadError;
use super::transport::{Peer, Transport};
use super::wire;
use super::{Group, GroupOptions, RaftError, TransitProgress};
use leveret_base::{NodeId, SetId};
use leveret_log::{self as log, Log, LogError, Record, Recovered, SegmentRepair};

/// How long startup waits for a peer that has the lost records.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches lost records from this replica's peers.
pub(super) struct Repairer {
    set: SetId,
    peers: Vec<(NodeId, String)>,
    transport: Arc<dyn Transport>,
    /// Ensures that one repair runs at a time.
    lock: tokio::sync::Mutex<()>,
}

impl Repairer {
    pub(super) fn new(options: &GroupOptions) -> Self {
        let others = options.peers.iter();
        Self {
            set: options.set,
            peers: others
                .filter(|(node, _)| *node != options.node)
                .cloned()
                .collect(),
            transport: Arc::clone(&options.transport),
            lock: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Fetches the records that `repair` needs from the first peer that has them all. The error lists each peer's failure.
    async fn fetch(
        &self,
        repair: &SegmentRepair,
        peers: &[(NodeId, String)],
    ) -> Result<BTreeMap<u64, Record>, String> {
        let mut reasons = Vec::new();
        for (node, address) in peers {
            let peer = Peer {
                set: self.set,
                node: *node,
                address: address.clone(),
            };
            match self.fetch_from(&peer, repair).await {
                Ok(fetched) => return Ok(fetched),
                Err(reason) => reasons.push(format!("node {node}: {reason}")),
            }
        }
        Err(reasons.join("; "))
    }

    async fn fetch_from(
        &self,
        peer: &Peer,
        repair: &SegmentRepair,
    ) -> Result<BTreeMap<u64, Record>, String> {
        let (mut fetched, last) = (BTreeMap::new(), repair.range().end.saturating_sub(1));
        self.request(peer, repair.wanted(), last, |record| {
            // A record from blocks has neither its header nor its commands, so it cannot replace an entry that Raft needs.
            if !record.meta.is_empty() || !repair.is_required(record.index) {
                fetched.insert(record.index, record);
            }
        })
        .await?;
        let missing = repair
            .wanted()
            .iter()
            .find(|index| repair.is_required(**index) && !fetched.contains_key(index));
        match missing {
            Some(index) => Err(format!("does not have entry {index} any more")),
            None => Ok(fetched),
        }
    }

    /// Passes those of the `wanted` records that a peer still has to `each`. Fails unless the peer has applied entry `last`.
    async fn request(
        &self,
        peer: &Peer,
        mut wanted: &[u64],
        last: u64,
        mut each: impl FnMut(Record),
    ) -> Result<(), String> {
        while let (Some(&from), Some(&upto)) = (wanted.first(), wanted.last()) {
            let frame = wire::put_records_request(from, upto + 1);
            let progress = TransitProgress::default();
            let response = self.transport.fetch(peer, frame, &progress);
            let response = progress.timeout(REQUEST_TIMEOUT, response).await;
            let response = response.ok_or_else(|| "timed out".to_owned())?;
            let response = response.map_err(|error| error.to_string())?;
            let found =
                wire::decode_records_response(&response).map_err(|error| error.to_string())?;
            if found.applied < last || found.next <= from {
                return Err(format!("has applied {} of {last}", found.applied));
            }
            let records = found.records.into_iter();
            records
                .filter(|record| wanted.binary_search(&record.index).is_ok())
                .for_each(&mut each);
            wanted = &wanted[wanted.partition_point(|index| *index < found.next)..];
        }
        Ok(())
    }
}

/// Returns the IDs and addresses of the other members.
fn other_members(shared: &GroupShared) -> Vec<(NodeId, String)> {
    let members = shared.addresses.lock().clone();
    members
        .into_iter()
        .filter(|(node, _)| *node != shared.node)
        .collect()
}

/// Fetches these slots from the other members. An entry is left out unless one member has all of its slots.
pub(super) async fn fetch_slots(shared: &GroupShared, mut wanted: LiveSlots) -> SuppliedEntries {
    let (mut supplied, extract) = (
        SuppliedEntries::new(),
        shared.machine.lock().slot_extractor(),
    );
    for (node, address) in other_members(shared) {
        let (set, indexes) = (shared.set, Vec::from_iter(wanted.keys().copied()));
        let (peer, last) = (
            Peer { set, node, address },
            indexes.last().copied().unwrap_or(0),
        );
        let requested = shared.repairer.request(
            &peer,
            &indexes,
            last,
            |Record { index, payload, .. }| {
                if let Some(payload) = wanted
                    .get(&index)
                    .and_then(|slots| extract(&[payload], slots))
                {
                    wanted.remove(&index);
                    supplied.insert(index, payload);
                }
            },
        );
        if let Err(reason) = requested.await {
            tracing::info!(%set, %node, reason, "a peer has not supplied the unreadable messages");
        }
    }
    supplied
}

/// Opens a replica's log, first repairing from a peer any sealed segment whose corruption affects entries that Raft needs.
pub(super) async fn open_log(
    options: &GroupOptions,
    repairer: &Repairer,
) -> Result<(Log, Recovered), LoadError> {
    let mut attempted = Vec::new();
    loop {
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        let mut log_options = options.log.clone();
        log_options.require_newest_segment = !loss_accepted(options);
        let open = move || Ok(Log::open(disk, dir, log_options));
        let opened = blocking(open).await;
        let error = match opened.map_err(|error| RaftError::Log(error.to_string()))? {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let loss_error = || data_loss_error(options, &error);
        match error {
            LogError::Damaged { .. } => {}
            LogError::NewestSegmentMissing { .. } => return Err(loss_error()),
            _ => return Err(RaftError::Log(error.to_string()).into()),
        }
        let segment = damaged_segment(&error).filter(|segment| !attempted.contains(segment));
        let Some(segment) = segment.filter(|_| repairer.has_peers()) else {
            return Err(loss_error());
        };
        attempted.push(segment);
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        let plan_repair =
            move || SegmentRepair::plan(disk, &dir, segment).map_err(io::Error::other);
        let repair = blocking(plan_repair).await.map_err(|_| loss_error())?;
        let repair = Arc::new(repair.ok_or_else(loss_error)?);
        tracing::warn!(set = %options.set, %error, "a log segment is damaged; fetching its entries from peers");
        let until = Instant::now() + STARTUP_WAIT_MAX;
        let fetched = loop {
            match repairer.fetch(&repair, &repairer.peers).await {
                Ok(fetched) => break fetched,
                Err(reason) if Instant::now() > until => {
                    let reason = RaftError::Log(format!(
                        "{error}; no peer can supply the entries: {reason}"
                    ));
                    return Err(LoadError::Damage(reason));
                }
                Err(reason) => {
                    tracing::info!(set = %options.set, reason, "no peer has supplied the damaged entries yet; retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        };
        let count = fetched.len();
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        let put = move || {
            let repaired = repair.write(&fetched).map_err(io::Error::other)?;
            repaired
                .replace_file(&*disk, &dir)
                .map_err(io::Error::other)
        };
        let put = blocking(put).await;
        put.map_err(|error| RaftError::Log(error.to_string()))?;
        tracing::warn!(set = %options.set, segment, entries = count, "a damaged segment was repaired");
    }
}

/// A marker file in a replica's directory, with which an operator accepts the loss of the end of its log. The next start removes it.
const ACCEPT_LOSS_FILE: &str = "accept-loss";

/// Writes the marker that lets the next start continue without the lost entries.
pub(super) fn accept_loss(options: &GroupOptions) -> Result<(), RaftError> {
    let noted = log::write_note(&*options.disk, &options.dir, ACCEPT_LOSS_FILE, &[]);
    noted.map_err(|error| RaftError::Log(error.to_string()))
}

fn loss_accepted(options: &GroupOptions) -> bool {
    let names = options.disk.list(&options.dir);
    names.is_ok_and(|names| names.iter().any(|name| name == ACCEPT_LOSS_FILE))
}

/// Returns the error for a replica that lost part of its log, with instructions for recovering without peers.
fn data_loss_error(options: &GroupOptions, description: &impl ToString) -> LoadError {
    LoadError::Damage(RaftError::Log(format!(
        "{} (set {}); restore the file from a copy, or run `leveret rescue --discard-corrupt-data` to discard its contents",
        description.to_string(),
        options.set,
    )))
}

/// Fails if the log ends before its snapshot. A snapshot is taken only when all earlier entries are durable here, so entries were lost.
pub(super) fn check_log_reaches_snapshot(
    options: &GroupOptions,
    log: &Log,
    snapshot: Option<u64>,
) -> Result<(), LoadError> {
    let end = log.highest_index();
    if snapshot <= end || loss_accepted(options) {
        return Ok(());
    }
    let end = end.map_or_else(
        || "is empty".to_owned(),
        |end| format!("ends at entry {end}"),
    );
    let snapshot = snapshot.unwrap_or(0);
    let description = format!(
        "the newest segment is missing or truncated: the log {end}, but its snapshot is at entry {snapshot}"
    );
    Err(data_loss_error(options, &description))
}

/// Removes the accept-loss marker, if there is one, after a successful start.
pub(super) fn clear_accepted_loss(options: &GroupOptions) -> Result<(), RaftError> {
    if !loss_accepted(options) {
        return Ok(());
    }
    tracing::warn!(set = %options.set, "continuing with a truncated log; the most recently published messages may be missing");
    let removed = options.disk.remove(&options.dir.join(ACCEPT_LOSS_FILE));
    removed.map_err(|error| RaftError::Log(format!("{ACCEPT_LOSS_FILE}: {error}")))
}

/// Returns the number of the segment that a corruption error refers to.
fn damaged_segment(error: &LogError) -> Option<u64> {
    match error {
        LogError::Damaged { path, .. } => path.file_stem()?.to_str()?.parse().ok(),
        _ => None,
    }
}

/// Repairs the sealed segment that holds `index`, if that entry cannot be read.
pub(super) async fn repair_segment(shared: &GroupShared, index: u64) -> Result<(), RaftError> {
    let repairer = &shared.repairer;
    let _guard = repairer.lock.lock().await;
    let log = shared.log.clone();
    let plan_repair = move || match log.get(index) {
        Ok(_) | Err(LogError::Gone { .. } | LogError::Missing { .. }) => Ok(None),
        Err(error) => {
            let segment = log.sealed_segment(index);
            let segment = segment.ok_or_else(|| io::Error::other(error.clone()))?;
            let (disk, dir) = log.location();
            let repair = SegmentRepair::plan(disk, &dir, segment).map_err(io::Error::other)?;
            repair.map(Some).ok_or_else(|| io::Error::other(error))
        }
    };
    let planned = blocking(plan_repair).await;
    let Some(repair) = planned.map_err(|error| RaftError::Log(error.to_string()))? else {
        return Ok(());
    };
    let fetched = repairer.fetch(&repair, &other_members(shared)).await;
    let fetched = fetched.map_err(RaftError::Log)?;
    let (count, log) = (fetched.len(), shared.log.clone());
    let put = move || {
        let repaired = repair.write(&fetched).map_err(io::Error::other)?;
        log.install_repaired(repaired).map_err(io::Error::other)
    };
    let put = blocking(put).await;
    put.map_err(|error| RaftError::Log(error.to_string()))?;
    tracing::warn!(set = %shared.set, index, entries = count, "a damaged segment was repaired");
    Ok(())
}

impl Group {
    /// Reports that the entry at `index` cannot be read. Its file will be repaired from a peer.
    pub fn report_damage(&self, index: u64) {
        self.shared().note_damage(index);
    }
}
