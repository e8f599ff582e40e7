//! Commands that a client gave up on do not run later.
