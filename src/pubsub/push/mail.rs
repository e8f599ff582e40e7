//! Sends messages as e-mail through the configured SMTP server.
//!
//! An `email` subscription gets the text and an unsubscribe link. An `email-json` subscription gets the same JSON as an HTTP endpoint. A
//! permanent SMTP error is not retried. Each message uses its own connection.

use std::fmt;
use std::time::Duration;

use lettre::message::{Mailbox, header::ContentType};
use lettre::transport::smtp::Error as SmtpError;
use lettre::{Address, AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};

use super::drain::DeliveryResult;

type Transport = AsyncSmtpTransport<Tokio1Executor>;

/// The timeout for the whole SMTP exchange. It must be shorter than the message's lease.
const TIMEOUT: Duration = Duration::from_secs(25);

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
    Transport::from_url(text).is_ok()
}

/// Sends e-mail through one SMTP server.
pub struct Mailer {
    transport: Transport,
    from: Mailbox,
}

/// The content of one e-mail.
pub struct Email<'a> {
    pub to: &'a str,
    pub subject: String,
    pub text: String,
    /// The message ID. It is the same on every attempt, so that mail servers can detect duplicates.
    pub id: &'a str,
}

impl Mailer {
    /// Returns `None` if no server is configured.
    pub fn new(options: &MailOptions) -> Option<Self> {
        let transport = Transport::from_url(&options.server).ok()?;
        Some(Self {
            transport: transport.timeout(Some(TIMEOUT)).build(),
            from: options.from.parse().ok()?,
        })
    }

    pub async fn send(&self, email: Email<'_>) -> DeliveryResult {
        let Ok(to) = email.to.parse::<Address>() else {
            return DeliveryResult::PermanentFailure(
                "the endpoint is not an e-mail address".to_owned(),
            );
        };
        let id = format!("<{}@{}>", email.id, self.from.email.domain());
        let message = Message::builder()
            .from(self.from.clone())
            .to(to.into())
            .subject(email.subject)
            .message_id(Some(id))
            .header(ContentType::TEXT_PLAIN)
            .body(email.text);
        let message = match message {
            Ok(message) => message,
            Err(error) => return DeliveryResult::PermanentFailure(error.to_string()),
        };
        match tokio::time::timeout(TIMEOUT, self.transport.send(message)).await {
            Ok(Ok(_)) => DeliveryResult::Delivered,
            Ok(Err(error)) => classify_error(&error),
            Err(_) => DeliveryResult::Failed(format!(
                "the mail server did not finish within {} s",
                TIMEOUT.as_secs()
            )),
        }
    }
}

fn classify_error(error: &SmtpError) -> DeliveryResult {
    let reason = format!("the mail server: {error}");
    match error.is_permanent() {
        true => DeliveryResult::PermanentFailure(reason),
        false => DeliveryResult::Failed(reason),
    }
}

#[cfg(test)]
mod test {
    use super::*;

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
