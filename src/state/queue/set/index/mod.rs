//! The structures that list messages by their positions in the log, and the pages to which they move when memory is short.

pub(super) mod budget;
mod clock;
mod deadlines;
mod garbage;
mod keys;
mod live;
mod packed_map;
mod page_access;
pub(super) mod paged_table;
pub(super) mod pages;
mod piece;
pub(super) mod relocation;
pub(super) mod sorted;
mod stream;

pub use self::budget::IndexBudget;
pub use self::clock::ClockShift;
pub(crate) use self::deadlines::{Deadlines, Timer};
pub(crate) use self::garbage::{Garbage, RetainedSize};
pub(crate) use self::keys::{KeyRecord, KeyTable};
pub use self::live::LiveMap;
pub(crate) use self::packed_map::{Keyed, PackedMap};
pub(crate) use self::page_access::{PageAccess, PageContext};
pub(crate) use self::paged_table::{TimedEntry, TimedTable, copy_table_page};
pub(crate) use self::pages::{
    LostPages, NEVER, PageRef, RUNS_MAX, Run, decode_page, encode_page, get_run, put_run,
};
pub use self::pages::{MemoryPages, PageError, Pages};
pub(crate) use self::piece::Piece;
pub(crate) use self::relocation::{Relocation, SlotLayout};
pub(crate) use self::sorted::{AT_ONCE, DueKey, DuePiece, SortedRuns, copy_details};
pub(crate) use self::stream::{OffsetRun, StreamIndex};
