//! Basic types that all layers share: IDs, time, limits, byte encoding, digests and hash maps.
//!
//! This layer does not depend on AMQP, Raft, files or sockets.

mod clock;
pub mod coding;
mod digest;
pub mod erlang;
mod error;
mod hash;
mod id;
pub mod json_limit;
mod level;
mod limit;
pub mod limits;
pub mod network;
pub mod text;
mod timestamp;
pub mod uuid;

#[cfg(feature = "sim")]
pub use clock::SIMULATED;
pub use clock::{Clock, Millis, SystemClock, Timestamp, WallClock, is_simulated};
pub use digest::Digest;
pub use error::{BrokerError, ErrorCause, ErrorCode};
pub use hash::{HashMap, HashSet};
pub use id::{
    ChannelId, ConsumerId, LiveRun, NodeId, PipeId, Position, PositionRun, QueueId, SessionId,
    SetId, SourceSequence,
};
pub use level::{ClusterLevel, Feature};
#[cfg(feature = "sim")]
pub use limit::IS_TINY;
pub use limit::Limit;
pub use timestamp::{TimeFormat, UtcTime, date_and_time};
