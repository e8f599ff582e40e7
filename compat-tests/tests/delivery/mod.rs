//! Order, leases, deadlines and redeliveries, as consumers see them.

mod bursts;
mod clocks;
mod fair_queues;
mod redeclaration;
mod repeated_work;
mod rewind;
mod stale_commands;
mod streams;
mod unchanged_requests;
mod workers;
