//! The manual's code samples run, and its links resolve.
