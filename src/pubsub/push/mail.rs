//! Messages as e-mail, by the SMTP server that the configuration names.
//!
//! Shape: who subscribed with `email` gets the text and a link to leave; with `email-json` what endpoints over HTTP get. What the
//! server refuses for good is not tried again.
//! Limits: a connection for each message. Not here: who gets which message.

use std::fmt;
use std::time::Duration;

use lettre::message::{Mailbox, header::ContentType};
use lettre::transport::smtp::Error as SmtpError;
use lettre::{Address, AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};

use super::drain::Tried;

type Transport = AsyncSmtpTransport<Tokio1Executor>;

/// For the whole conversation: less than the lease of what is sent.
const TIMEOUT: Duration = Duration::from_secs(25);

/// What the configuration says.
#[derive(Clone, PartialEq, Eq)]
pub struct MailOptions {
    /// The server's URL; empty: no e-mail is sent.
    pub server: String,
    /// Who sends.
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

/// The URL may hold a password.
impl fmt::Debug for MailOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("MailOptions");
        shown.field("from", &self.from).finish_non_exhaustive()
    }
}

/// Whether a text is an address of e-mail.
#[must_use]
pub fn is_address(text: &str) -> bool {
    text.parse::<Address>().is_ok()
}

/// Whether a text says who sends: an address, or `Name <address>`.
#[must_use]
pub fn is_sender(text: &str) -> bool {
    text.parse::<Mailbox>().is_ok()
}

/// Whether a text is the URL of an SMTP server.
#[must_use]
pub fn is_server(text: &str) -> bool {
    Transport::from_url(text).is_ok()
}

/// See the module's head.
pub struct Mailer {
    transport: Transport,
    from: Mailbox,
}

/// What one e-mail says.
pub struct Letter<'a> {
    pub to: &'a str,
    pub subject: String,
    pub text: String,
    /// The same in each try, so that mail servers know a repeat.
    pub id: &'a str,
}

impl Mailer {
    /// `None` if there is no server.
    pub fn new(options: &MailOptions) -> Option<Self> {
        let transport = Transport::from_url(&options.server).ok()?;
        Some(Self {
            transport: transport.timeout(Some(TIMEOUT)).build(),
            from: options.from.parse().ok()?,
        })
    }

    pub async fn send(&self, letter: Letter<'_>) -> Tried {
        let Ok(to) = letter.to.parse::<Address>() else {
            return Tried::Hopeless("the endpoint is no address of e-mail".to_owned());
        };
        let id = format!("<{}@{}>", letter.id, self.from.email.domain());
        let message = Message::builder()
            .from(self.from.clone())
            .to(to.into())
            .subject(letter.subject)
            .message_id(Some(id))
            .header(ContentType::TEXT_PLAIN)
            .body(letter.text);
        let message = match message {
            Ok(message) => message,
            Err(error) => return Tried::Hopeless(error.to_string()),
        };
        match tokio::time::timeout(TIMEOUT, self.transport.send(message)).await {
            Ok(Ok(_)) => Tried::Delivered,
            Ok(Err(error)) => refused(&error),
            Err(_) => Tried::Failed(format!(
                "the mail server was not done within {} s",
                TIMEOUT.as_secs()
            )),
        }
    }
}

fn refused(error: &SmtpError) -> Tried {
    let why = format!("the mail server: {error}");
    match error.is_permanent() {
        true => Tried::Hopeless(why),
        false => Tried::Failed(why),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn what_the_configuration_may_say_is_known() {
        for (url, good) in [
            ("smtp://127.0.0.1:25", true),
            ("smtps://a:b@mail.example.com", true),
            ("smtp://mail.example.com:587?tls=required", true),
            ("mail.example.com", false),
            ("http://mail.example.com", false),
            ("", false),
        ] {
            assert_eq!(is_server(url), good, "{url}");
        }
        assert!(is_sender("Orders <orders@example.com>") && is_sender("orders@example.com"));
        assert!(
            !is_sender("orders") && !is_address("a b@example.com") && is_address("a@example.com")
        );
        let options = MailOptions {
            server: "smtps://a:secret@mail.example.com".to_owned(),
            ..MailOptions::default()
        };
        assert!(!format!("{options:?}").contains("secret"));
        assert!(Mailer::new(&options).is_some() && Mailer::new(&MailOptions::default()).is_none());
    }
}
