//! Refuses the attributes of queues and topics that ask for a protection which the broker does not give.

use serde_json::Value;

use super::QueuesOptions;

impl QueuesOptions {
    /// Checks an attribute that is otherwise only stored.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub(super) fn check_protection(&self, name: &str, value: &str) -> Result<(), &'static str> {
        let asks_for_encryption = match name {
            "Policy" if denies(&serde_json::from_str(value).unwrap_or_default()) => {
                return Err(
                    "the broker does not enforce policies, so one cannot deny anything; use the permissions of its users",
                );
            }
            "ArchivePolicy" if !["", "{}"].contains(&value) => {
                return Err("the broker keeps no archive of a topic");
            }
            "KmsMasterKeyId" => !value.is_empty(),
            "SqsManagedSseEnabled" => value.eq_ignore_ascii_case("true"),
            _ => false,
        };
        match asks_for_encryption && !self.is_encrypted_at_rest {
            true => Err(
                "the broker does not encrypt stored messages; encrypt its volumes, and set leveret.http.encrypted_at_rest = true",
            ),
            false => Ok(()),
        }
    }
}

fn denies(policy: &Value) -> bool {
    let statements = &policy["Statement"];
    let statements = statements
        .as_array()
        .map_or(std::slice::from_ref(statements), Vec::as_slice);
    statements.iter().any(|one| {
        one["Effect"]
            .as_str()
            .is_some_and(|effect| effect.eq_ignore_ascii_case("deny"))
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn denials_are_refused_and_so_is_encryption_unless_the_volumes_have_it() {
        for (name, value, accepted) in [
            (
                "Policy",
                r#"{"Statement": [{"Effect": "Allow"}]}"#,
                [true, true],
            ),
            (
                "Policy",
                r#"{"Statement": [{"Effect": "Allow"}, {"Effect": "Deny"}]}"#,
                [false, false],
            ),
            (
                "Policy",
                r#"{"Statement": {"Effect": "Deny"}}"#,
                [false, false],
            ),
            ("KmsMasterKeyId", "alias/aws/sqs", [false, true]),
            ("KmsMasterKeyId", "", [true, true]),
            (
                "ArchivePolicy",
                r#"{"MessageRetentionPeriod": "30"}"#,
                [false, false],
            ),
            ("SqsManagedSseEnabled", "True", [false, true]),
            ("SqsManagedSseEnabled", "false", [true, true]),
        ] {
            let options = [false, true].map(|is_encrypted_at_rest| QueuesOptions {
                is_encrypted_at_rest,
                ..QueuesOptions::default()
            });
            assert_eq!(
                options.map(|options| options.check_protection(name, value).is_ok()),
                accepted,
                "{name} {value}"
            );
        }
    }
}
