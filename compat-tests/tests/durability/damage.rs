//! The broker's behaviour with a corrupt data directory: torn writes and flipped bits.
//!
//! A directory is filled with confirmed messages, the process is killed, and each copy of the directory is corrupted in one place. A broker
//! started on a copy must either deliver only published bytes, in order, or report the problem and exit. `docs/formats.md` describes the
//! file layouts.
//!
//! For more flips: `COMPAT_DAMAGE_FLIPS=1000 cargo test --release -p compat-tests --test suites damage::`.

mod dead_letters;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed};
use compat_tests::{
    Broker, Settings, StartupFailure, TempDir, env_number, eventually, skip_on_external_broker,
};
use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;

const QUEUE: &str = "damaged";
/// Published after the start on a corrupt directory. All surviving messages are delivered before it.
const END_MARKER: &[u8] = b"the last one";
/// The number of messages in the small directory, one record each.
const FEW: usize = 40;
/// The number of messages in the large directory. It has a cold index page: 4096 runs are paged out once twice as many are queued.
const MANY: usize = 8500;
/// The bytes of a segment before its first frame.
const SEGMENT_HEADER_LEN: usize = 4096;
const FRAME_LEN: usize = 20;
const RECORD_HEADER_LEN: usize = 24;
/// The number of brokers started at the same time.
const PARALLELISM: usize = 2;
/// Small segments and frequent snapshots, so that a small directory has every kind of file.
const SMALL_SEGMENTS: Settings<'static> = &[
    ("leveret.segment_size", "1MiB"),
    ("leveret.snapshot_every", "1MiB"),
];

/// The body of a message. Neighbours differ in length, so that each is its own run in the index. Those after the first `FEW` are longer, so
/// that they fill several segments.
fn body(number: usize) -> Vec<u8> {
    let padding = number % 2 + if number < FEW { 0 } else { 150 };
    let mut body = format!("{number:08} of the damaged folder").into_bytes();
    body.resize(body.len() + padding, b'.');
    body
}

/// Publishes `count` messages, `window` at a time, each window confirmed before the next.
async fn fill(broker: &Broker, count: usize, window: usize) {
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    let mut waiting = Vec::new();
    for number in 0..count {
        let (options, body) = (BasicPublishOptions::default(), body(number));
        let sent = channel.basic_publish("".into(), QUEUE.into(), options, &body, persistent());
        waiting.push(sent.await.expect("sent"));
        if waiting.len() == window || number + 1 == count {
            for confirm in waiting.drain(..) {
                assert!(confirm.await.expect("answered").is_ack());
            }
        }
    }
}

fn run<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(work)
}

/// Copies a broker's data into a new temporary directory.
fn copy(from: &Path) -> TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    copy_into(&from.join("data"), &dir.path().join("data"));
    dir
}

fn copy_into(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("the broker's directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy_into(&entry.path(), &target);
        } else if entry.file_type().expect("a type").is_file() {
            // This skips the control socket, which is recreated at every start.
            std::fs::copy(entry.path(), target).expect("copied");
        }
    }
}

/// All files below `dir`, as sorted relative paths.
fn files(dir: &Path) -> Vec<PathBuf> {
    let (mut found, mut open) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(inner) = open.pop() {
        for entry in std::fs::read_dir(dir.join(&inner)).expect("a directory") {
            let entry = entry.expect("an entry");
            let path = inner.join(entry.file_name());
            if entry.file_type().expect("a type").is_dir() {
                open.push(path);
            } else if entry.file_type().expect("a type").is_file() {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// The newest segment of a broker set, relative to `dir`.
fn newest_segment(dir: &Path, set: &str) -> PathBuf {
    let mut segments = files(dir);
    segments
        .retain(|path| path.starts_with(set) && path.extension().is_some_and(|one| one == "seg"));
    segments.pop().expect("a segment")
}

/// The frames and records of a segment in order, by their lengths alone.
fn items(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut items: Vec<Range<usize>> = Vec::new();
    let mut at = SEGMENT_HEADER_LEN;
    while at + RECORD_HEADER_LEN <= bytes.len() && bytes[at] != 0 {
        let size = if bytes[at] == 0xB5 {
            FRAME_LEN
        } else {
            let payload = u32::from_le_bytes(bytes[at + 4..at + 8].try_into().unwrap());
            RECORD_HEADER_LEN + usize::from(bytes[at + 1]) + usize::try_from(payload).unwrap()
        };
        items.push(at..at + size);
        at += size;
    }
    items
}

/// The result of starting a broker on a corrupt directory.
enum Outcome {
    Refused(StartupFailure),
    /// The messages that came before [`END_MARKER`], and the broker's log.
    Served {
        got: Vec<usize>,
        log: String,
    },
    /// The process exited with an error while it was serving the client.
    Stopped {
        log: String,
    },
}

/// Starts a broker in `dir`, publishes [`END_MARKER`], and consumes everything up to it. Any wrong byte fails the test.
fn start_and_drain(dir: TempDir, case: &str) -> Outcome {
    let mut broker = match Broker::try_start_in_dir(dir, SMALL_SEGMENTS) {
        Ok(broker) => broker,
        Err(refused) => return Outcome::Refused(refused),
    };
    let mut got: Vec<usize> = Vec::new();
    let completed = run(async {
        tokio::time::timeout(RESPONSE_TIMEOUT, consume_all(&broker, &mut got, case))
            .await
            .unwrap_or_else(|_| panic!("{case}: the last message does not come"))
    });
    let sorted = got.windows(2).all(|pair| pair[0] < pair[1]);
    assert!(sorted, "{case}: out of order or twice: {got:?}");
    if completed.is_some() {
        let log = broker.log();
        return Outcome::Served { got, log };
    }
    let status = eventually(Duration::from_secs(10), || broker.exit_status());
    assert!(!status.success(), "{case}: ended with {status}");
    let log = broker.log();
    Outcome::Stopped { log }
}

/// `None` when the connection broke.
async fn consume_all(broker: &Broker, got: &mut Vec<usize>, case: &str) -> Option<()> {
    let connection = connect(broker.url()).await;
    let channel = channel_with_queue(&connection, QUEUE, FieldTable::default()).await;
    assert!(
        publish_confirmed(&channel, QUEUE, END_MARKER).await.ok()?,
        "{case}: nacked"
    );
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consuming = channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
    let mut deliveries = consuming.await.ok()?;
    while let Some(Ok(delivery)) = deliveries.next().await {
        if delivery.data == END_MARKER {
            return Some(());
        }
        let text = String::from_utf8_lossy(&delivery.data);
        let number = text.get(..8).and_then(|digits| digits.parse().ok());
        let number: usize = number.unwrap_or_else(|| panic!("{case}: delivered {text:?}"));
        assert_eq!(delivery.data, body(number), "{case}");
        got.push(number);
    }
    None
}

/// Asserts that the start failed with an error that names the file, and not with a panic.
fn assert_startup_error(refused: &StartupFailure, file: &Path, case: &str) {
    let StartupFailure { status, stderr } = refused;
    assert_eq!(status.code(), Some(1), "{case}: {stderr}");
    assert!(!stderr.contains("panicked"), "{case}: {stderr}");
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(stderr.contains(name), "{case}: does not name it: {stderr}");
}

/// Runs `work` on all cases, a few in parallel.
fn for_each_case<T: Send>(cases: Vec<T>, work: impl Fn(T) + Sync) {
    let count = cases.len();
    let cases = Mutex::new(cases.into_iter());
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PARALLELISM)
            .map(|_| {
                scope.spawn(|| {
                    loop {
                        let Some(case) = cases.lock().unwrap().next() else {
                            return;
                        };
                        work(case);
                    }
                })
            })
            .collect();
        for thread in threads {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
    });
    println!("{count} corrupt directories");
}

/// Publishes a few messages and kills the broker, so that no later frame proves its last write durable.
fn killed_broker_with_few_messages() -> (Broker, PathBuf, Vec<u8>) {
    let mut broker = Broker::start_with(SMALL_SEGMENTS);
    run(fill(&broker, FEW, 1));
    broker.kill();
    let segment = newest_segment(broker.data_dir(), "data/sets/1");
    let bytes = std::fs::read(broker.data_dir().join(&segment)).expect("the segment");
    (broker, segment, bytes)
}

/// The number of messages whose record ends at or before `at`.
fn messages_complete_before(items: &[Range<usize>], bytes: &[u8], at: usize) -> usize {
    let before = items.iter().filter(|item| item.end <= at);
    before
        .filter(|item| {
            bytes[(*item).clone()]
                .windows(22)
                .any(|part| part == b" of the damaged folder")
        })
        .count()
}

#[derive(Clone, Copy, Debug)]
enum Cut {
    /// The file ends there.
    Truncated,
    /// The file has its size, but nothing was written from there on.
    Zeros,
    /// The rest of the file contains stale sectors from its earlier use.
    StaleData,
}

#[test]
fn torn_write_keeps_everything_before_the_cut() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let (broker, segment, bytes) = killed_broker_with_few_messages();
    let items = items(&bytes);
    assert_eq!(messages_complete_before(&items, &bytes, bytes.len()), FEW);
    // Three messages are three frames and three records.
    let last = &items[items.len() - 6..];
    let span = last[0].start..last[5].end;
    let mut cuts: Vec<_> = (span.start..=span.end)
        .map(|at| (at, Cut::Truncated))
        .collect();
    for item in last {
        for at in [item.start, item.start + 1, item.end - 1] {
            cuts.push((at, Cut::Zeros));
            cuts.push((at, Cut::StaleData));
        }
    }
    for_each_case(cuts, |(at, kind)| {
        let case = format!("{kind:?} at {at} of {span:?}");
        let mut damaged = bytes.clone();
        match kind {
            Cut::Truncated => damaged.truncate(at),
            Cut::Zeros => damaged[at..].fill(0),
            Cut::StaleData => {
                for (index, byte) in damaged[at..].iter_mut().enumerate() {
                    *byte = bytes[SEGMENT_HEADER_LEN + index % 4096];
                }
            }
        }
        let dir = copy(broker.data_dir());
        std::fs::write(dir.path().join(&segment), &damaged).expect("written");
        match start_and_drain(dir, &case) {
            Outcome::Refused(refused) => assert_startup_error(&refused, &segment, &case),
            Outcome::Stopped { log } => panic!("{case}: stopped\n{log}"),
            Outcome::Served { got, .. } => {
                let complete = messages_complete_before(&items, &bytes, at);
                assert!(got.len() >= complete, "{case}: {} of {complete}", got.len());
                assert!(got.iter().copied().eq(0..got.len()), "{case}: {got:?}");
            }
        }
    });
}

/// Flips one bit of `file` in a copy of the directory.
fn copy_with_bit_flipped(from: &Path, file: &Path, at: usize) -> TempDir {
    let dir = copy(from);
    let path = dir.path().join(file);
    let mut bytes = std::fs::read(&path).expect("the file");
    bytes[at] ^= 1 << (at % 8);
    std::fs::write(path, bytes).expect("written");
    dir
}

/// About `count` offsets in `range`, including both ends.
fn sample_offsets(range: Range<usize>, count: usize) -> Vec<usize> {
    let mut sample_offsets: Vec<usize> = range
        .clone()
        .step_by(range.len().div_ceil(count).max(1))
        .collect();
    sample_offsets.extend(range.last());
    sample_offsets.dedup();
    sample_offsets
}

fn flip_count() -> usize {
    usize::try_from(env_number("COMPAT_DAMAGE_FLIPS", 60)).unwrap()
}

/// The offset that the error names.
fn reported_offset(refused: &StartupFailure) -> Option<usize> {
    let (_, rest) = refused.stderr.split_once("damaged at byte ")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[test]
fn a_flipped_bit_before_the_last_write_is_refused_with_file_and_offset() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let (broker, segment, bytes) = killed_broker_with_few_messages();
    let items = items(&bytes);
    // The frame of the last write proves that everything before it was durable.
    let last = items
        .iter()
        .rposition(|item| item.len() > FRAME_LEN)
        .unwrap();
    let last_frame = items[last - 1].clone();
    assert_eq!(last_frame.len(), FRAME_LEN);
    for_each_case(
        sample_offsets(SEGMENT_HEADER_LEN..last_frame.start, flip_count()),
        |at| {
            let case = format!("bit flipped at {at}");
            let item = items.iter().find(|item| item.contains(&at)).unwrap();
            match start_and_drain(
                copy_with_bit_flipped(broker.data_dir(), &segment, at),
                &case,
            ) {
                Outcome::Refused(refused) => {
                    assert_startup_error(&refused, &segment, &case);
                    assert_eq!(reported_offset(&refused), Some(item.start), "{case}");
                }
                Outcome::Served { .. } | Outcome::Stopped { .. } => panic!("{case}: not refused"),
            }
        },
    );
    for_each_case(
        sample_offsets(last_frame.start..bytes.len(), flip_count() / 2),
        |at| {
            let case = format!("bit flipped at {at}, in or after the last write");
            match start_and_drain(
                copy_with_bit_flipped(broker.data_dir(), &segment, at),
                &case,
            ) {
                Outcome::Refused(refused) => assert_startup_error(&refused, &segment, &case),
                Outcome::Stopped { log } => panic!("{case}: stopped\n{log}"),
                Outcome::Served { got, .. } => {
                    assert!(got.len() >= FEW - 1, "{case}: {} left", got.len());
                    assert!(got.iter().copied().eq(0..got.len()), "{case}: {got:?}");
                }
            }
        },
    );
}

/// Asserts that a flipped bit in the last record of either log is detected.
fn assert_last_record_is_protected(broker: &Broker) {
    for set in ["data/sets/0", "data/sets/1"] {
        let segment = newest_segment(broker.data_dir(), set);
        let bytes = std::fs::read(broker.data_dir().join(&segment)).expect("the segment");
        let items = items(&bytes);
        let record = items.iter().rfind(|item| item.len() > FRAME_LEN).unwrap();
        for_each_case(sample_offsets(record.clone(), flip_count() / 4), |at| {
            let case = format!("bit flipped at {at} of the last record {record:?} of {set}");
            match start_and_drain(
                copy_with_bit_flipped(broker.data_dir(), &segment, at),
                &case,
            ) {
                Outcome::Refused(refused) => {
                    assert_startup_error(&refused, &segment, &case);
                    assert_eq!(reported_offset(&refused), Some(record.start), "{case}");
                }
                Outcome::Served { .. } | Outcome::Stopped { .. } => panic!("{case}: not refused"),
            }
        });
    }
}

#[test]
fn corrupt_last_record_is_detected_after_a_clean_shutdown() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let mut broker = Broker::start_with(SMALL_SEGMENTS);
    run(fill(&broker, FEW, 1));
    broker.stop();
    assert_last_record_is_protected(&broker);
}

#[test]
fn corrupt_last_record_is_detected_after_an_idle_broker_is_killed() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let mut broker = Broker::start_with(SMALL_SEGMENTS);
    run(fill(&broker, FEW, 1));
    // Wait for the frame that follows the last record and proves it durable.
    for set in ["data/sets/0", "data/sets/1"] {
        let segment = broker
            .data_dir()
            .join(newest_segment(broker.data_dir(), set));
        eventually(RESPONSE_TIMEOUT, || {
            let bytes = std::fs::read(&segment).expect("the segment");
            let last = items(&bytes).pop()?;
            (last.len() == FRAME_LEN).then_some(())
        });
    }
    broker.kill();
    assert_last_record_is_protected(&broker);
}

#[test]
fn a_flipped_bit_in_any_file_never_becomes_a_wrong_message() {
    if skip_on_external_broker("corrupting the data directory") {
        return;
    }
    let mut broker = Broker::start_with(SMALL_SEGMENTS);
    run(fill(&broker, MANY, 200));
    // Stop cleanly, so that the last write of each log is marked durable and a snapshot is written.
    broker.stop();
    let all = files(&broker.data_dir().join("data"));
    for kind in ["seg", "idx", "snap", "page", "meta"] {
        let some = all
            .iter()
            .any(|path| path.extension().is_some_and(|one| one == kind));
        assert!(some, "no .{kind} in {all:?}");
    }
    let mut cases = Vec::new();
    for file in all {
        let file = Path::new("data").join(file);
        let bytes = std::fs::read(broker.data_dir().join(&file)).expect("the file");
        let used = bytes
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last + 1);
        let count = (flip_count() / 15).max(1);
        cases.extend(
            sample_offsets(0..used, count)
                .into_iter()
                .map(|at| (file.clone(), at)),
        );
    }
    for_each_case(cases, |(file, at)| {
        let case = format!("bit flipped at {at} of {}", file.display());
        let name = file.file_name().unwrap().to_str().unwrap();
        let extension = file.extension().and_then(|one| one.to_str());
        match start_and_drain(copy_with_bit_flipped(broker.data_dir(), &file, at), &case) {
            Outcome::Refused(refused) => assert_startup_error(&refused, &file, &case),
            Outcome::Served { got, log } => {
                assert!(extension != Some("meta"), "{case}: served");
                let (count, logged) = (got.len(), log.contains(name));
                assert!(count == MANY || logged, "{case}: {count} served\n{log}");
            }
            Outcome::Stopped { log } => {
                assert!(
                    log.contains(name),
                    "{case}: the log does not name the file\n{log}"
                );
            }
        }
    });
}
