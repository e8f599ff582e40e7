//! The parser for Erlang terms.

pub use leveret_base::erlang::*;

/// The name of [`ErlangTerm`] before 0.3.0.
#[deprecated(since = "0.3.0", note = "renamed to `ErlangTerm`")]
pub type Term = ErlangTerm;

/// The name of [`TermError`] before 0.3.0.
#[deprecated(since = "0.3.0", note = "renamed to `TermError`")]
pub type Wrong = TermError;

/// The name of [`TermReader`] before 0.3.0.
#[deprecated(since = "0.3.0", note = "renamed to `TermReader`")]
pub type Reader<'t> = TermReader<'t>;
