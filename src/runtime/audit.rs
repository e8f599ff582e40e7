//! Who did it: a line for each thing that somebody changed or deleted, or was not allowed to.
//!
//! Need: the morning after, an operator asks who purged the queue. Shape: each door at which changes are asked for writes here
//! when it knows how it went: AMQP (`broker::deeds`), the HTTP API and the command line behind it (`http::api::audit`), the
//! control socket (`http::control`), the listener for peers (`cluster::peer::control`). The target of its lines is `audit`, so
//! `log.audit.level` is theirs.
//! Invariants: names that somebody chose stand in quotes, so none of them can look like another field; no secret comes here.
//! Not here: what is worth a line.

use std::fmt;

/// A name that somebody chose, in quotes.
#[derive(Clone, Copy, Debug)]
pub struct Name<'a>(pub &'a str);

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.0.escape_debug())
    }
}

/// `deed` was done by `user`, who came `from` there; or was refused, and why.
pub fn tell(user: &str, from: &dyn fmt::Display, deed: &str, refused: Option<&str>) {
    let user = Name(user);
    match refused {
        None => tracing::info!(target: "audit", %user, %from, "audit: {deed}"),
        Some(refused) => {
            tracing::info!(target: "audit", %user, %from, refused, "audit: refused: {deed}");
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_quotes() {
        let name = "a' from=10.0.0.1\n2026";
        assert_eq!(Name(name).to_string(), r"'a\' from=10.0.0.1\n2026'");
        assert_eq!(Name("größe").to_string(), "'größe'");
    }
}
