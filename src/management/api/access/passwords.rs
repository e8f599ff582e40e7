//! Validation and hashing of new passwords: RabbitMQ's `credential_validator.*` and `password_hashing_module`.
//!
//! A pattern that takes too many steps counts as not matching. Passwords that are supplied as hashes are not validated.

use crate::api::web::error::ApiError;
use leveret_topology::{Hashing, Pattern, hash_password};

/// How new passwords are validated and hashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PasswordPolicy {
    /// The hashing algorithm for new passwords.
    pub hashing: Hashing,
    /// The rule that new passwords must satisfy.
    pub rule: PasswordRule,
}

/// A validation rule for new passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PasswordRule {
    /// Any non-empty password.
    #[default]
    Any,
    /// At least this many bytes.
    Longer(usize),
    /// Contains a match of this regular expression.
    Like(String),
}

impl PasswordPolicy {
    /// Validates and hashes a new password.
    ///
    /// # Errors
    /// 400 if the password violates the rule.
    pub fn hash(&self, password: &str) -> Result<(String, Hashing), ApiError> {
        if password.is_empty() {
            return Err(ApiError::bad_request("Empty passwords are not allowed"));
        }
        match &self.rule {
            PasswordRule::Longer(min) if password.len() < *min => Err(ApiError::bad_request(
                format!("minimum required password length: {min}"),
            )),
            PasswordRule::Like(pattern) if !Pattern::new(pattern.clone()).search(password) => {
                Err(ApiError::bad_request(
                    "provided password does not match the validator's regular expression",
                ))
            }
            _ => Ok((
                hash_password(self.hashing, rand::random(), password),
                self.hashing,
            )),
        }
    }
}
