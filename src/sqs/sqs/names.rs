//! What queues are called: URLs, ARNs, and names that may be given to new ones.
//!
//! Clients echo URLs, and make them by hand: a queue is the last part of the path, whatever stands before it, but for an account
//! that is a vhost's. Any queue of the broker is reached by its name; only new ones have SQS's rules.

use std::sync::Arc;

use super::fault::{self, Fault};
use super::{Call, Fields};
use leveret_base::text::escaped;
use leveret_management::api::decode;
use leveret_topology::QueueRecord;

pub const FIFO: &str = ".fifo";
const NAME_MAX: usize = 80;

/// Whether a new queue may be called so.
///
/// # Errors
/// If not.
pub fn check_new(name: &str) -> Result<(), Fault> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let stem = name.strip_suffix(FIFO).unwrap_or(name);
    if name.len() <= NAME_MAX && !stem.is_empty() && stem.chars().all(plain) {
        return Ok(());
    }
    let text =
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length";
    Err(Fault::new(fault::VALUE, text))
}

/// Account and name of a URL or a path.
fn read_url(url: &str) -> Option<(&str, String)> {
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
fn read_arn(arn: &str) -> Option<(&str, &str)> {
    let mut parts = arn.splitn(6, ':');
    let head = (parts.next()?, parts.next()?, parts.next()?);
    let (_, account, name) = (parts.next()?, parts.next()?, parts.next()?);
    (head.0 == "arn" && head.2 == "sqs" && !name.is_empty()).then_some((account, name))
}

impl Call {
    /// The URL of a queue.
    pub fn url(&self, queue: &QueueRecord) -> String {
        self.url_of(&queue.vhost, &queue.name)
    }

    pub fn url_of(&self, vhost: &str, name: &str) -> String {
        let account = self.queues.account(vhost);
        format!("{}/{account}/{}", self.base, escaped(name))
    }

    /// The ARN of a queue.
    pub fn arn(&self, vhost: &str, name: &str) -> String {
        let region = &self.queues.options.region;
        format!("arn:aws:sqs:{region}:{}:{name}", self.queues.account(vhost))
    }

    fn vhost_named(&self, account: &str) -> String {
        let vhost = self.queues.vhost_of(account);
        vhost.unwrap_or_else(|| self.vhost.clone())
    }

    /// A queue that the user may know of.
    pub fn look_up(&self, vhost: &str, name: &str) -> Result<Arc<QueueRecord>, Fault> {
        let found = self.queues.look_up(&self.user, vhost, name)?;
        found.ok_or_else(Fault::no_queue)
    }

    /// The queue that `QueueUrl` names.
    pub fn queue(&self) -> Result<Arc<QueueRecord>, Fault> {
        let url = self.fields().need("QueueUrl")?;
        let (account, name) = read_url(url).ok_or_else(Fault::no_queue)?;
        self.look_up(&self.vhost_named(account), &name)
    }

    /// The queue that an ARN names.
    pub fn queue_of(&self, arn: &str) -> Result<Arc<QueueRecord>, Fault> {
        let (account, name) = read_arn(arn).ok_or_else(Fault::no_queue)?;
        self.look_up(&self.vhost_named(account), name)
    }

    /// The vhost in which `QueueName` is looked for.
    pub fn vhost_wanted(&self, fields: Fields<'_>) -> Result<String, Fault> {
        let owner = fields.text("QueueOwnerAWSAccountId")?;
        Ok(owner.map_or_else(|| self.vhost.clone(), |owner| self.vhost_named(owner)))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_queue_is_the_last_part_of_its_url() {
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
            assert_eq!(read_url(url), Some((account, name.to_owned())), "{url}");
        }
        for url in ["", "http://localhost", "http://localhost/", "/a/%ff"] {
            assert_eq!(read_url(url), None, "{url}");
        }
    }

    #[test]
    fn the_name_in_an_arn_is_all_behind_the_fifth_colon() {
        let read = read_arn("arn:aws:sqs:us-east-1:000000000000:a:b");
        assert_eq!(read, Some(("000000000000", "a:b")));
        for arn in [
            "",
            "orders",
            "arn:aws:sns:us-east-1:000000000000:a",
            "arn:aws:sqs:us-east-1:000000000000:",
        ] {
            assert_eq!(read_arn(arn), None, "{arn}");
        }
    }

    #[test]
    fn new_queues_have_plain_names() {
        for good in ["a", "a-b_9", "a.fifo", &"n".repeat(80)] {
            assert!(check_new(good).is_ok(), "{good}");
        }
        for bad in ["", ".fifo", "a.b", "ä", "/my/test", &"n".repeat(81)] {
            assert!(check_new(bad).is_err(), "{bad}");
        }
    }
}
