//! Tests of the trace files: events are read back despite disk faults and power loss, and the files stay within their limits.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::files::TraceFiles;
use super::record::put;
use super::*;
use leveret_amqp::{AMQPValue, FieldTable, Properties};
use leveret_base::{Millis, Timestamp};
use leveret_log::faulty_disk::FaultyDisk;
use leveret_log::{Disk, OsDisk};

const HOUR: Millis = Millis(3_600_000);

fn uid(name: &str) -> Uid {
    Uid::parse(name.as_bytes()).unwrap()
}

/// Encodes one record for each name, a millisecond apart.
fn batch(from: u64, names: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    for (time, name) in (from..).zip(names) {
        let common = fields(|fields| {
            fields.text(Field::Vhost, "/").text(Field::Queue, "q");
        });
        let mut run = EventRun::default();
        run.add(&MessageSequence::new(uid(name), None), |_| {});
        assert!(put(
            &mut out,
            (Kind::Acked, Timestamp(time)),
            &common,
            &run.bytes
        ));
    }
    out
}

fn open(dir: &Path, bytes_max: u64, age_max: Millis) -> TraceFiles {
    TraceFiles::open(dir.to_owned(), Arc::new(OsDisk), (bytes_max, age_max)).unwrap()
}

fn names(files: &TraceFiles) -> Vec<String> {
    let contents = files.since(Timestamp(0)).into_iter();
    let bodies = contents.flat_map(|(_, content)| content.bodies().0);
    let events = bodies.flat_map(Event::parse_record);
    events
        .map(|event| String::from_utf8(event.uid().to_vec()).unwrap())
        .collect()
}

fn only_file(dir: &Path) -> PathBuf {
    let mut names = OsDisk.list(dir).unwrap();
    assert_eq!(names.len(), 1, "{names:?}");
    dir.join(names.remove(0))
}

#[test]
fn truncated_file_keeps_its_complete_records_and_accepts_appends() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), 1 << 20, HOUR)
        .append(&mut batch(1_000, &["a", "b", "c"]))
        .unwrap();
    let path = only_file(dir.path());
    let original = std::fs::read(&path).unwrap();
    let record = (original.len() - 8) / 3;
    for cut in 0..=original.len() {
        std::fs::write(&path, &original[..cut]).unwrap();
        let mut files = open(dir.path(), 1 << 20, HOUR);
        let left = cut.saturating_sub(8) / record;
        assert_eq!(names(&files), ["a", "b", "c"][..left], "cut at {cut}");
        files.append(&mut batch(2_000, &["d"])).unwrap();
        let mut want = ["a", "b", "c"][..left].to_vec();
        want.push("d");
        assert_eq!(names(&files), want, "cut at {cut}");
        for name in OsDisk.list(dir.path()).unwrap() {
            std::fs::remove_file(dir.path().join(name)).unwrap();
        }
    }
}

#[test]
fn reading_stops_at_a_flipped_bit() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path(), 1 << 20, HOUR)
        .append(&mut batch(1_000, &["a", "b", "c"]))
        .unwrap();
    let path = only_file(dir.path());
    let original = std::fs::read(&path).unwrap();
    let record = (original.len() - 8) / 3;
    for at in 0..original.len() {
        let mut changed = original.clone();
        changed[at] ^= 4;
        std::fs::write(&path, &changed).unwrap();
        let intact = at.saturating_sub(8) / record;
        assert_eq!(
            names(&open(dir.path(), 1 << 20, HOUR)),
            ["a", "b", "c"][..intact],
            "bit of byte {at}"
        );
    }
}

#[test]
fn oldest_files_are_deleted_at_the_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let bytes_max = 16_000;
    let mut files = open(dir.path(), bytes_max, HOUR);
    for time in 0..2_000 {
        files
            .append(&mut batch(1_000 + time, &[&format!("m{time}")]))
            .unwrap();
        assert!(files.bytes() <= bytes_max);
    }
    let left = names(&files);
    let first = 2_000 - left.len();
    assert!(left.len() > 200, "only {} are left", left.len());
    let want: Vec<String> = (first..2_000).map(|time| format!("m{time}")).collect();
    assert_eq!(left, want);
    assert_eq!(names(&open(dir.path(), bytes_max, HOUR)), want);
}

#[test]
fn expired_files_are_deleted_without_new_events() {
    let dir = tempfile::tempdir().unwrap();
    let mut files = open(dir.path(), 1 << 20, HOUR);
    files.append(&mut batch(1_000, &["old"])).unwrap();
    files.make_room(Timestamp(HOUR.0), 0).unwrap();
    assert_eq!(names(&files), ["old"]);
    files.make_room(Timestamp(HOUR.0 + 1_001), 0).unwrap();
    assert_eq!(files.bytes(), 0);
    files.append(&mut batch(HOUR.0 * 2, &["new"])).unwrap();
    assert_eq!(names(&files), ["new"]);
}

fn trace(dir: &Path, disk: Arc<dyn Disk>) -> Trace {
    Trace::open(TraceOptions {
        dir: dir.to_owned(),
        disk,
        bytes_max: 1 << 20,
        age_max: HOUR,
        collector: None,
        node: String::new(),
    })
}

#[test]
fn full_disk_only_drops_events() {
    let disk = FaultyDisk::new(1);
    disk.fill_after(0);
    let trace = trace(Path::new("/trace"), Arc::new(disk));
    for _ in 0..3 {
        trace.record(Kind::Acked, Some(&uid("a")), |_| {});
        assert!(trace.read(&TraceQuery::default()).events.is_empty());
    }
    assert_eq!(trace.stats(), [0, 3, 0]);
}

#[test]
fn run_is_one_record_and_is_read_back_as_single_events() {
    let dir = tempfile::tempdir().unwrap();
    let trace = trace(dir.path(), Arc::new(OsDisk));
    let common = fields(|fields| {
        fields.text(Field::Vhost, "/").text(Field::Queue, "q");
    });
    let names: Vec<String> = (0..5_000).map(|number| format!("m{number}")).collect();
    let mut run = EventRun::default();
    for (number, name) in (0..).zip(&names) {
        run.add(&MessageSequence::new(uid(name), Some(number)), |_| {});
    }
    trace.record_run((Kind::Acked, Timestamp(1)), &common, &mut run);
    let query = TraceQuery {
        vhost: "/".to_owned(),
        queue: Some("q".to_owned()),
        count: 10_000,
        ..TraceQuery::default()
    };
    let events = trace.read(&query).events;
    let found = events.iter().map(|event| {
        let last = event.fields().last();
        (event.uid().to_vec(), last)
    });
    let want = (0..).zip(&names).map(|(number, name)| {
        let number = Value::Number(number);
        (name.clone().into_bytes(), Some((Field::Number, number)))
    });
    assert!(found.eq(want));
    assert!(
        trace.stats()[2] < 5_000 * 20,
        "the common fields are written once per run"
    );
}

#[test]
fn single_event_records_of_the_old_format_are_readable() {
    let mut body = vec![Kind::Acked as u8];
    body.extend_from_slice(&77_u64.to_le_bytes());
    body.extend_from_slice(b"\x02m1\x01\x01/\x04\x01q\x87\x05");
    let events: Vec<Event> = Event::parse_record(body.into()).collect();
    let [event] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!(
        (event.kind(), event.time),
        (Some(Kind::Acked), Timestamp(77))
    );
    assert_eq!(event.uid(), b"m1");
    let fields: Vec<_> = event.detached().fields().map(|(field, _)| field).collect();
    assert_eq!(fields, [Field::Vhost, Field::Queue, Field::Number]);
}

fn publish(trace: &Trace, name: &str, queue: &str) {
    let mut headers = FieldTable::default();
    headers.insert("order".into(), AMQPValue::LongInt(4711));
    let properties = Properties {
        message_id: Some(Bytes::copy_from_slice(name.as_bytes())),
        headers: Some(headers),
        ..Properties::default()
    };
    trace.record(Kind::Published, Some(&uid(name)), |fields| {
        fields
            .text(Field::Vhost, "/")
            .text(Field::Exchange, "x")
            .text(Field::RoutingKey, queue)
            .text(Field::To, queue);
        fields.text(Field::Properties, properties.encode());
    });
}

#[test]
fn events_are_found_by_every_filter() {
    let dir = tempfile::tempdir().unwrap();
    let trace = trace(dir.path(), Arc::new(OsDisk));
    publish(&trace, "m1", "a");
    publish(&trace, "m2", "b");
    trace.record(Kind::Acked, Some(&uid("m1")), |fields| {
        fields.text(Field::Vhost, "/").text(Field::Queue, "a");
    });
    for queue in ["a", "b"] {
        trace.record(Kind::Purged, None, |fields| {
            fields.text(Field::Vhost, "/").text(Field::Queue, queue);
        });
    }
    let all = || TraceQuery {
        vhost: "/".to_owned(),
        count: 100,
        ..TraceQuery::default()
    };
    let text = |text: &str| Some(text.to_owned());
    let header = |value: &str| Some(("order".to_owned(), value.to_owned()));
    let cases = [
        (all(), "published published acked purged purged"),
        (
            TraceQuery {
                message_id: text("m1"),
                ..all()
            },
            "published",
        ),
        (
            TraceQuery {
                message_id: text("m3"),
                ..all()
            },
            "",
        ),
        (
            TraceQuery {
                header: header("4711"),
                ..all()
            },
            "published published",
        ),
        (
            TraceQuery {
                header: header("1"),
                ..all()
            },
            "",
        ),
        (
            TraceQuery {
                queue: text("a"),
                ..all()
            },
            "published acked purged",
        ),
        (
            TraceQuery {
                exchange: text("x"),
                queue: text("b"),
                ..all()
            },
            "published",
        ),
        (
            TraceQuery {
                routing_key: text("b"),
                ..all()
            },
            "published",
        ),
        (
            TraceQuery {
                uids: Some([uid("m1")].into()),
                ..all()
            },
            "published acked purged",
        ),
        (
            TraceQuery {
                vhost: "other".to_owned(),
                ..all()
            },
            "",
        ),
        (
            TraceQuery {
                until: Some(Timestamp(1)),
                ..all()
            },
            "",
        ),
    ];
    for (query, want) in cases {
        let events = trace.read(&query).events;
        let kinds: Vec<&str> = events
            .iter()
            .map(|event| event.kind().unwrap().name())
            .collect();
        assert_eq!(kinds.join(" "), want, "{query:?}");
    }
}

#[test]
fn pages_contain_every_event_exactly_once() {
    let dir = tempfile::tempdir().unwrap();
    let trace = trace(dir.path(), Arc::new(OsDisk));
    for number in 0..500 {
        publish(&trace, &format!("m{number}"), "a");
        if number % 50 == 0 {
            trace.flush();
        }
    }
    let (mut since, mut got) = (Timestamp(0), Vec::new());
    loop {
        let page = trace.read(&TraceQuery {
            vhost: "/".to_owned(),
            count: 7,
            since,
            ..TraceQuery::default()
        });
        got.extend(page.events.iter().map(|event| event.uid().to_vec()));
        let Some(next) = page.next else { break };
        assert!(next > since);
        since = next;
    }
    let want: Vec<Vec<u8>> = (0..500)
        .map(|number| format!("m{number}").into_bytes())
        .collect();
    assert_eq!(got, want);
}
