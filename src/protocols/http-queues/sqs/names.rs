//! Queue URLs and ARNs, and the naming rules for new queues.
//!
//! Clients both echo URLs and build them by hand, so the last path segment is taken as the queue's name. The rest is ignored, except for an
//! account ID that belongs to a virtual host. Any existing queue can be addressed by name; SQS's naming rules apply only to new queues.

use std::sync::Arc;

use super::error::{self, SqsError};
use super::{Fields, SqsCall};
use leveret_base::text::percent_encode;
use leveret_http::url::decode;
use leveret_topology::QueueRecord;

pub const FIFO: &str = ".fifo";
const NAME_MAX: usize = 80;

/// Checks that a name is valid for a new queue.
///
/// # Errors
/// Fails if the name breaks SQS's rules.
pub fn check_new_name(name: &str) -> Result<(), SqsError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let stem = name.strip_suffix(FIFO).unwrap_or(name);
    if name.len() <= NAME_MAX && !stem.is_empty() && stem.chars().all(plain) {
        return Ok(());
    }
    let text =
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length";
    Err(SqsError::new(error::VALUE, text))
}

/// Returns the account ID and queue name in a URL or a path.
fn parse_url(url: &str) -> Option<(&str, String)> {
    let path = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/')?.1,
        None => url,
    };
    let path = path.split(['?', '#']).next()?.trim_end_matches('/');
    let (before, name) = path.rsplit_once('/').unwrap_or(("", path));
    let account = before.rsplit('/').next().unwrap_or_default();
    let name = decode(name, false).filter(|name| !name.is_empty())?;
    Some((account, name))
}

/// Account and name of `arn:aws:sqs:REGION:ACCOUNT:NAME`.
pub fn parse_arn(arn: &str) -> Option<(&str, &str)> {
    let mut parts = arn.splitn(6, ':');
    let head = (parts.next()?, parts.next()?, parts.next()?);
    let (_, account, name) = (parts.next()?, parts.next()?, parts.next()?);
    (head.0 == "arn" && head.2 == "sqs" && !name.is_empty()).then_some((account, name))
}

impl SqsCall {
    /// The URL of a queue.
    pub fn url(&self, queue: &QueueRecord) -> String {
        self.url_of(&queue.vhost, &queue.name)
    }

    pub fn url_of(&self, vhost: &str, name: &str) -> String {
        let account = self.queues.account(vhost);
        format!("{}/{account}/{}", self.base_url, percent_encode(name))
    }

    /// The ARN of a queue.
    pub fn arn(&self, vhost: &str, name: &str) -> String {
        self.queues.queue_arn(vhost, name)
    }

    fn vhost_for_account(&self, account: &str) -> String {
        self.queues.vhost_of_account(account, &self.vhost)
    }

    /// Looks up a queue that the user may see.
    pub fn find_queue(&self, vhost: &str, name: &str) -> Result<Arc<QueueRecord>, SqsError> {
        let found = self.queues.find_queue(&self.user, vhost, name)?;
        found.ok_or_else(SqsError::no_queue)
    }

    /// The queue that `QueueUrl` names.
    pub fn queue(&self) -> Result<Arc<QueueRecord>, SqsError> {
        let url = self.fields().require("QueueUrl")?;
        let (account, name) = parse_url(url).ok_or_else(SqsError::no_queue)?;
        self.find_queue(&self.vhost_for_account(account), &name)
    }

    /// The queue that an ARN names.
    pub fn queue_in_arn(&self, arn: &str) -> Result<Arc<QueueRecord>, SqsError> {
        let (account, name) = parse_arn(arn).ok_or_else(SqsError::no_queue)?;
        self.find_queue(&self.vhost_for_account(account), name)
    }

    /// Returns the virtual host in which to look up `QueueName`.
    pub fn requested_vhost(&self, fields: Fields<'_>) -> Result<String, SqsError> {
        let owner = fields.text("QueueOwnerAWSAccountId")?;
        Ok(owner.map_or_else(|| self.vhost.clone(), |owner| self.vhost_for_account(owner)))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_queue_name_is_the_last_segment_of_its_url() {
        for (url, account, name) in [
            (
                "http://localhost:9324/000000000000/orders",
                "000000000000",
                "orders",
            ),
            (
                "https://sqs.eu-west-1.amazonaws.com/123456789012/a.fifo",
                "123456789012",
                "a.fifo",
            ),
            ("http://x/queue/orders/", "queue", "orders"),
            ("/000000000000/my%20queue%2F1", "000000000000", "my queue/1"),
            ("orders", "", "orders"),
        ] {
            assert_eq!(parse_url(url), Some((account, name.to_owned())), "{url}");
        }
        for url in ["", "http://localhost", "http://localhost/", "/a/%ff"] {
            assert_eq!(parse_url(url), None, "{url}");
        }
    }

    #[test]
    fn arn_name_is_everything_after_the_fifth_colon() {
        let read = parse_arn("arn:aws:sqs:us-east-1:000000000000:a:b");
        assert_eq!(read, Some(("000000000000", "a:b")));
        for arn in [
            "",
            "orders",
            "arn:aws:sns:us-east-1:000000000000:a",
            "arn:aws:sqs:us-east-1:000000000000:",
        ] {
            assert_eq!(parse_arn(arn), None, "{arn}");
        }
    }

    #[test]
    fn new_queue_names_are_validated() {
        for valid in ["a", "a-b_9", "a.fifo", &"n".repeat(80)] {
            assert!(check_new_name(valid).is_ok(), "{valid}");
        }
        for invalid in ["", ".fifo", "a.b", "ä", "/my/test", &"n".repeat(81)] {
            assert!(check_new_name(invalid).is_err(), "{invalid}");
        }
    }
}
