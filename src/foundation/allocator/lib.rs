//! The global allocator of the `leveret` binary.
//!
//! It has a crate of its own because the allocator's entry points are compiled in the crate that declares it, and the binary's crate is
//! optimised for size. The library does not link it, so a program that embeds a node keeps its own allocator.

use std::hint::black_box;
use std::thread::{Builder, sleep};
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Starts a thread that returns freed memory to the system within seconds.
///
/// The memory alarm measures resident memory, and mimalloc returns memory only while it is being used. A node whose publishers are all
/// blocked would therefore keep its alarm. The end of a thread that has allocated makes mimalloc do that work, without unsafe code.
pub fn return_freed_memory() {
    std::thread::spawn(|| {
        loop {
            drop(Builder::new().spawn(|| black_box(Box::new(0_u8))));
            sleep(Duration::from_secs(1));
        }
    });
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod test {
    use super::*;

    fn resident_pages() -> usize {
        let sizes = std::fs::read_to_string("/proc/self/statm").unwrap();
        sizes.split(' ').nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn an_idle_process_returns_the_memory_that_it_has_freed() {
        return_freed_memory();
        let blocks = black_box(vec![vec![1_u8; 15_000_000]; 10]);
        let peak = resident_pages();
        drop(blocks);
        let has_shrunk = (0..120).any(|_| {
            sleep(Duration::from_millis(500));
            resident_pages() < peak / 4
        });
        assert!(has_shrunk);
    }
}
