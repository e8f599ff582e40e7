//! The global allocator of the `leveret` binary.
//!
//! It has a crate of its own because the allocator's entry points are compiled in the crate that declares it, and the binary's crate is
//! optimised for size. The library does not link it, so a program that embeds a node keeps its own allocator.

/// mimalloc returns freed memory to the system within seconds, which matters because the memory alarm measures resident memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
