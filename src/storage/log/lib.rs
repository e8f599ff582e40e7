//! A broker set's log, which is also its message store. It uses standard threads and does not interpret payloads.
//!
//! [`Log`] keeps the newest records in memory, and one writer thread group-commits them to segments. Older records can be read by index for
//! as long as their segment exists. Messages that outlive their segment move to [`blocks`]. This layer also stores snapshots
//! ([`snapshot_file`]) and index pages ([`page_file`]).
//!
//! Invariants:
//! - A record whose `done` callback reported success is on disk and survives any crash.
//! - Every read is checked against a CRC. Only the caller of [`Log::read_parts`] does that itself.
//! - A failed write or sync poisons the log: nothing more is written until it is reopened.
//!
//! Memory use is the tail cache, two read caches, one write buffer, and about 100 bytes per file. Higher layers decide which
//! records are live, when to purge, and what a snapshot contains.

mod appender;
mod blocks;
mod cache;
mod compaction;
pub mod directory;
mod discard;
mod disk;
mod disk_os;
mod error;
mod hosted_writer;
mod install;
mod legacy;
mod note;
mod options;
pub mod page_file;
mod read_buffers;
mod reading;
mod record;
mod recovery;
mod repair;
mod reserve;
mod segment;
mod segment_file;
pub mod snapshot_file;
mod spare;
mod staging;
mod stats;
mod tail_cache;
mod wal;
mod writer;
mod writer_thread;

pub use blocks::{
    BLOCK_BYTES, BlockFileBuilder, BlockFileInfo, BlockIndex, BlockReader, IndexedRun, StoredRun,
};
pub use compaction::ShrinkPayload;
pub use discard::{erase, truncate_at_damage};
pub use disk::{Disk, DiskFile, DiskSpace, OpenMode};
pub use disk_os::OsDisk;
pub use error::LogError;
pub use hosted_writer::{HostedWriter, WakeWriter, WriterHost};
pub use note::{read_note, remove_note, write_note};
pub use options::LogOptions;
pub use page_file::PageFiles;
pub use reading::ReadPayloadPart;
pub use record::Record;
pub use recovery::{Damage, Recovered};
pub use repair::{RepairedSegment, SegmentRepair};
pub use reserve::{DiskReserve, RESERVE_FILE, ReservedDisk};
pub use segment::SegmentInfo;
pub use staging::{Checkpoint, StagedLog};
pub use stats::LogStats;
pub use wal::{Log, WriteCallback};
pub use writer_thread::OnStall;

#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod fault_test;
#[cfg(any(test, feature = "testing"))]
pub mod faulty_disk;
#[cfg(test)]
mod install_test;
#[cfg(test)]
mod log_test;
#[cfg(test)]
mod rename_test;
#[cfg(test)]
mod repair_test;
#[cfg(test)]
mod truncate_test;
