use std::sync::Arc;

use bytes::Bytes;

use super::*;

fn options() -> LogOptions {
    LogOptions {
        segment_size_bytes: 16 * 1024,
        cache_bytes: 1024,
        read_cache_bytes: 4096,
        direct: true,
        spare_segments: 1,
        require_newest_segment: true,
        host: None,
    }
}

fn record(index: u64) -> Record {
    Record {
        index,
        meta: Bytes::copy_from_slice(&index.to_le_bytes()),
        payload: Bytes::from(vec![index as u8; 500]),
    }
}

fn append(log: &Log, range: std::ops::Range<u64>) {
    for index in range {
        log.append(vec![record(index)], Box::new(|result| result.unwrap()));
    }
    log.sync_barrier().unwrap();
}

#[test]
fn appended_records_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(Arc::new(OsDisk), dir.path(), options()).unwrap();
    log.save_hard_state(
        Bytes::from_static(b"vote"),
        Box::new(|result| result.unwrap()),
    );
    append(&log, 1..200);
    log.truncate_after(Some(150)).unwrap();
    append(&log, 151..180);
    log.purge(60, Bytes::from_static(b"p")).unwrap();
    log.close().unwrap();
    drop(log);
    let (log, recovered) = Log::open(Arc::new(OsDisk), dir.path(), options()).unwrap();
    assert_eq!(recovered.hard_state.as_deref(), Some(&b"vote"[..]));
    assert_eq!((recovered.first, recovered.last), (Some(61), Some(179)));
    for index in 1..180 {
        assert_eq!(log.get(index).unwrap(), record(index));
    }
    assert_eq!(log.read(61, 180, usize::MAX).unwrap().len(), 119);
    let first = log.segments()[0];
    let even: Vec<_> = (2..=first.last).step_by(2).collect();
    let expected = log.compacted_size(&even, &|_, payload| payload.clone());
    let size = log.compact_segment(first.first, &even, &|_, payload| payload.clone());
    assert_eq!(size.unwrap(), expected.unwrap());
    assert!(matches!(log.get(1), Err(LogError::Gone { .. })));
    assert_eq!(log.get(2).unwrap(), record(2));
    log.delete_segment(first.first).unwrap();
    append(&log, 180..400);
    log.close().unwrap();
    let (log, _) = Log::open(Arc::new(OsDisk), dir.path(), options()).unwrap();
    assert!(matches!(log.get(2), Err(LogError::Gone { .. })));
    assert_eq!(log.read(61, 400, usize::MAX).unwrap().len(), 339);
}

#[test]
fn nearly_full_size_spare_is_reused_as_a_full_segment() {
    let dir = tempfile::tempdir().unwrap();
    for spare in 1..=4 {
        std::fs::write(
            dir.path().join(format!("{spare}.spare")),
            vec![0; 60 * 1024],
        )
        .unwrap();
    }
    let options = LogOptions {
        segment_size_bytes: 64 * 1024,
        spare_segments: 4,
        ..options()
    };
    let (log, _) = Log::open(Arc::new(OsDisk), dir.path(), options).unwrap();
    append(&log, 1..150);
    assert_eq!(log.segments().len(), 2, "{:?}", log.segments());
}

#[test]
fn idle_log_keeps_only_its_newest_records_in_memory() {
    #[derive(Default)]
    struct Host(std::sync::OnceLock<Arc<HostedWriter>>);
    impl std::fmt::Debug for Host {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("Host")
        }
    }
    impl WriterHost for Host {
        fn host(&self, turns: Arc<HostedWriter>) -> WakeWriter {
            self.0.get_or_init(|| turns);
            Arc::new(|| {})
        }
    }
    let (dir, host) = (tempfile::tempdir().unwrap(), Arc::new(Host::default()));
    let options = LogOptions {
        host: Some(host.clone()),
        ..LogOptions::default()
    };
    let (log, _) = Log::open(Arc::new(OsDisk), dir.path(), options).unwrap();
    append(&log, 1..5_001);
    assert!(log.cached(1).is_some());
    host.0.get().unwrap().idle();
    assert!(log.cached(3_000).is_none() && log.cached(4_000).is_some());
    assert_eq!(log.get(3_000).unwrap(), record(3_000));
}
