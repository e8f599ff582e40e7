//! The audit log: one line for each change or deletion that a user made or was denied.
//!
//! It lets an operator find out, for example, who purged a queue. Each interface that accepts changes decides which events to record, and
//! records them once the outcome is known: AMQP, the HTTP API and the command line, the control socket, and the inter-node listener. The
//! log target is `audit`, so `log.audit.level` applies.
//!
//! Invariants: user-supplied names are quoted, so they cannot imitate another field, and secrets are never logged.

use std::fmt;

/// Displays a user-supplied name quoted and escaped.
#[derive(Clone, Copy, Debug)]
pub struct Name<'a>(pub &'a str);

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.0.escape_debug())
    }
}

/// Records that `user`, connected from `from`, performed `action`. If it was denied, `refused` is the reason.
pub fn record(user: &str, from: &dyn fmt::Display, action: &str, refused: Option<&str>) {
    let user = Name(user);
    match refused {
        None => tracing::info!(target: "audit", %user, %from, "audit: {action}"),
        Some(refused) => {
            tracing::info!(target: "audit", %user, %from, refused, "audit: refused: {action}");
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn name_cannot_escape_its_quotes() {
        let name = "a' from=10.0.0.1\n2026";
        assert_eq!(Name(name).to_string(), r"'a\' from=10.0.0.1\n2026'");
        assert_eq!(Name("größe").to_string(), "'größe'");
    }
}
