//! Backups taken while messages move between broker sets.
