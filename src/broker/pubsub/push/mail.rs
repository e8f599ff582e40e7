//! Sends messages as e-mail through the configured SMTP server.
//!
//! An `email` subscription gets the text and an unsubscribe link. An `email-json` subscription gets the same JSON as an HTTP endpoint. A
//! message is given up only if the server refuses its recipient. Each message uses its own connection.

use std::fmt;
use std::time::Duration;

use data_encoding::HEXLOWER;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, MIME_VERSION_1_0};
use lettre::{Address, Message};
use sha2::{Digest as _, Sha256};

use super::drain::DeliveryResult;
use super::smtp::SmtpServer;

/// The timeout for the whole SMTP exchange. It must be shorter than the message's lease.
const TIMEOUT: Duration = Duration::from_secs(25);
/// The maximum length of a subject, a sender's name or a message ID. It keeps header lines below the 998 bytes of RFC 5322.
const HEADER_CHARS_MAX: usize = 200;

/// The SMTP settings.
#[derive(Clone, PartialEq, Eq)]
pub struct MailOptions {
    /// The server's URL. If it is empty, no e-mail is sent.
    pub server: String,
    /// The sender's address.
    pub from: String,
}

impl Default for MailOptions {
    fn default() -> Self {
        Self {
            server: String::new(),
            from: "leveret@localhost".to_owned(),
        }
    }
}

/// Leaves out the URL, which may contain a password.
impl fmt::Debug for MailOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("MailOptions");
        shown.field("from", &self.from).finish_non_exhaustive()
    }
}

/// Returns whether the text is an e-mail address.
#[must_use]
pub fn is_email_address(text: &str) -> bool {
    text.parse::<Address>().is_ok()
}

/// Returns whether the text is a valid sender: an address, or `Name <address>`.
#[must_use]
pub fn is_sender(text: &str) -> bool {
    text.parse::<Mailbox>().is_ok()
}

/// Returns whether the text is an SMTP server URL.
#[must_use]
pub fn is_smtp_url(text: &str) -> bool {
    SmtpServer::from_url(text).is_some()
}

/// Sends e-mail through one SMTP server.
pub struct Mailer {
    server: SmtpServer,
    from: Mailbox,
}

/// The content of one e-mail.
pub struct Email<'a> {
    /// Replaces the name in the configured sender.
    pub sender_name: Option<&'a str>,
    pub to: &'a str,
    pub subject: String,
    pub text: String,
    /// The message ID. It is the same on every attempt, so that mail servers can detect duplicates.
    pub id: &'a str,
}

impl Mailer {
    /// Returns `None` if no server is configured.
    pub fn new(options: &MailOptions) -> Option<Self> {
        Some(Self {
            server: SmtpServer::from_url(&options.server)?,
            from: options.from.parse().ok()?,
        })
    }

    fn compose(&self, email: Email<'_>) -> Result<Message, String> {
        let to = email.to.parse::<Address>();
        let to = to.map_err(|_| "the endpoint is not an e-mail address")?;
        let name = email
            .sender_name
            .map(header_text)
            .or_else(|| self.from.name.clone());
        let id = format!("<{}@{}>", message_id(email.id), self.from.email.domain());
        let message = Message::builder()
            .from(Mailbox::new(name, self.from.email.clone()))
            .to(to.into())
            .subject(header_text(&email.subject))
            .message_id(Some(id))
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN)
            .body(email.text);
        message.map_err(|error| error.to_string())
    }

    pub async fn send(&self, email: Email<'_>) -> DeliveryResult {
        let message = match self.compose(email) {
            Ok(message) => message,
            Err(why) => return DeliveryResult::PermanentFailure(why),
        };
        let result = tokio::time::timeout(TIMEOUT, self.server.send(&message)).await;
        result.unwrap_or_else(|_| {
            DeliveryResult::Failed(format!(
                "the mail server did not finish within {} s",
                TIMEOUT.as_secs()
            ))
        })
    }
}

/// Shortens a user's text to one header line.
fn header_text(text: &str) -> String {
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(HEADER_CHARS_MAX).map(printable).collect()
}

/// Returns the left part of a `Message-ID`: the message's own ID if it is valid there, and otherwise its digest.
fn message_id(id: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    match (1..=HEADER_CHARS_MAX).contains(&id.len()) && id.chars().all(plain) {
        true => id.to_owned(),
        false => HEXLOWER.encode(&Sha256::digest(id)),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn headers_are_valid_whatever_the_publisher_sent() {
        let options = MailOptions {
            server: "smtp://127.0.0.1".to_owned(),
            ..MailOptions::default()
        };
        let mailer = Mailer::new(&options).unwrap();
        for text in [
            "s".repeat(1500),
            "😀".repeat(1500),
            "a \"b\" <c>\r\nBcc: d@example.com".to_owned(),
        ] {
            let email = Email {
                sender_name: Some(&text),
                to: "anna@example.com",
                subject: text.clone(),
                text: text.replace("Bcc", ""),
                id: &text,
            };
            let sent = String::from_utf8(mailer.compose(email).unwrap().formatted()).unwrap();
            assert!(
                sent.lines()
                    .all(|line| line.len() <= 998 && !line.starts_with("Bcc")),
                "{sent}"
            );
            assert!(sent.contains("MIME-Version: 1.0\r\n"), "{sent}");
            assert!(
                sent.contains(&format!(
                    "<{}@localhost>",
                    HEXLOWER.encode(&Sha256::digest(&text))
                )),
                "{sent}"
            );
        }
    }

    #[test]
    fn mail_options_are_validated() {
        for (url, valid) in [
            ("smtp://127.0.0.1:25", true),
            ("smtps://a:b@mail.example.com", true),
            ("smtp://mail.example.com:587?tls=required", true),
            ("mail.example.com", false),
            ("http://mail.example.com", false),
            ("", false),
        ] {
            assert_eq!(is_smtp_url(url), valid, "{url}");
        }
        assert!(is_sender("Orders <orders@example.com>") && is_sender("orders@example.com"));
        assert!(
            !is_sender("orders")
                && !is_email_address("a b@example.com")
                && is_email_address("a@example.com")
        );
        let options = MailOptions {
            server: "smtps://a:secret@mail.example.com".to_owned(),
            ..MailOptions::default()
        };
        assert!(!format!("{options:?}").contains("secret"));
        assert!(Mailer::new(&options).is_some() && Mailer::new(&MailOptions::default()).is_none());
    }
}
