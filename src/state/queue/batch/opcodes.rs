//! The first byte of each encoded command.

pub(super) const PUBLISH: u8 = 1;
pub(super) const OPAQUE: u8 = 2;
pub(super) const CREATE: u8 = 3;
pub(super) const CONFIGURE: u8 = 4;
pub(super) const DELETE: u8 = 5;
pub(super) const PURGE: u8 = 6;
pub(super) const INSPECT: u8 = 7;
pub(super) const SUBSCRIBE: u8 = 8;
pub(super) const UNSUBSCRIBE: u8 = 9;
pub(super) const GRANT: u8 = 10;
pub(super) const LIMIT_CHANNEL: u8 = 11;
pub(super) const GET: u8 = 12;
pub(super) const SETTLE: u8 = 13;
pub(super) const CLOSE_SESSION: u8 = 14;
pub(super) const OPEN_PIPE: u8 = 15;
pub(super) const DEAD_LETTERED: u8 = 16;
pub(super) const TICK: u8 = 17;
pub(super) const RETIRE: u8 = 19;
/// Opcode 18 is retired: it was an unconditional variant of this command.
pub(super) const CLOSE_NODE: u8 = 20;
pub(super) const NODE_RETURNED: u8 = 21;
pub(super) const ENABLE_LEVEL: u8 = 22;
pub(super) const REWIND: u8 = 23;
pub(super) const SETTLE_BY_RECEIPT: u8 = 24;
pub(super) const RECEIVE: u8 = 25;
/// A settlement by receipt that includes a claim.
pub(super) const SETTLE_BY_RECEIPT_CLAIMED: u8 = 26;
pub(super) const PICK: u8 = 27;
pub(super) const READ_AHEAD: u8 = 28;
pub(super) const RECALL: u8 = 29;
pub(super) const CHANGE_PART: u8 = 30;
pub(super) const INSPECT_PART: u8 = 31;
pub(super) const EXPORT_WINDOW: u8 = 32;
pub(super) const PURGE_ALL: u8 = 33;
pub(super) const OPEN_POOL: u8 = 34;
pub(super) const RESIZE_POOL: u8 = 35;
pub(super) const CLAIM: u8 = 36;
pub(super) const SET_CREDIT: u8 = 37;
pub(super) const TRACK_STREAM: u8 = 38;
pub(super) const ANNOTATE: u8 = 39;
pub(super) const EXPORT_FORWARDED: u8 = 40;
pub(super) const ANNOUNCE_SEND: u8 = 41;
pub(super) const DETACH: u8 = 42;
pub(super) const DECLARE: u8 = 43;
pub(super) const CONFIGURE_AT: u8 = 44;
pub(super) const REQUIRE_EPOCH: u8 = 45;
