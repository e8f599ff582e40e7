//! Confirmed messages survive crashes, faults of disks, outages and recoveries.

pub mod backup;
mod blocks;
mod crash;
mod damage;
mod dead_letters;
mod deadlines;
mod disk_full;
mod downtime;
mod faults;
mod outages;
mod rescue;
