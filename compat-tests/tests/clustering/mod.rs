//! Membership, the placement of replicas, and queue moves.

mod cluster;
mod cluster_members;
mod formation;
mod membership;
pub mod replica_moves;
mod restarts;
mod scheduling;
mod sets;
mod stale_topology;
mod surplus_sets;
mod zones;
