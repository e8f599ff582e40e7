//! Passes one e-mail to an SMTP server, and tells a refusal of its recipient from every other failure.

use lettre::Message;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Tls, TlsParameters};
use lettre::transport::smtp::commands::{Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{Error, SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};
use percent_encoding::percent_decode_str;
use url::Url;

use super::drain::DeliveryResult;
use leveret_net::tls::describe_error;

/// The enhanced status codes that are about the recipient's address or mailbox (RFC 3463, RFC 7505).
const RECIPIENT_CODES: [&str; 6] = ["5.1.1", "5.1.2", "5.1.3", "5.1.6", "5.1.10", "5.2.1"];

/// The words with which a server that has no enhanced codes refuses to relay the broker's mail.
const RELAY_WORDS: [&str; 3] = ["relay", "auth", "rcpthosts"];

/// An SMTP server, and the way to reach it.
pub(super) struct SmtpServer {
    address: String,
    tls: Tls,
    hello: ClientId,
    login: Option<Credentials>,
}

impl SmtpServer {
    /// Parses `smtp[s]://[USER:PASSWORD@]HOST[:PORT][/EHLO-NAME][?tls=required|opportunistic]`. A password makes TLS required.
    pub fn from_url(text: &str) -> Option<Self> {
        let url = Url::parse(text)
            .ok()
            .filter(|url| url.fragment().is_none())?;
        let host = url.host_str()?;
        let decode = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
        let login = match url.password() {
            Some(password) => Some(Credentials::new(decode(url.username())?, decode(password)?)),
            None => None,
        };
        let parameters = || TlsParameters::new(host.trim_matches(['[', ']']).to_owned()).ok();
        let (tls, port) = match (url.scheme(), url.query()) {
            ("smtps", None | Some("tls=required" | "tls=opportunistic")) => {
                (Tls::Wrapper(parameters()?), SUBMISSIONS_PORT)
            }
            ("smtp", None) if login.is_none() => (Tls::None, SMTP_PORT),
            ("smtp", None) => (Tls::Required(parameters()?), SMTP_PORT),
            ("smtp", Some("tls=opportunistic")) if login.is_none() => {
                (Tls::Opportunistic(parameters()?), SUBMISSION_PORT)
            }
            ("smtp", Some("tls=required" | "tls=opportunistic")) => {
                (Tls::Required(parameters()?), SUBMISSION_PORT)
            }
            _ => return None,
        };
        let hello = match url.path().trim_matches('/') {
            "" => ClientId::default(),
            name => ClientId::Domain(name.to_owned()),
        };
        let address = format!("{host}:{}", url.port().unwrap_or(port));
        Some(Self {
            address,
            tls,
            hello,
            login,
        })
    }

    async fn connect(&self) -> Result<AsyncSmtpConnection, Error> {
        let wrapper = match &self.tls {
            Tls::Wrapper(parameters) => Some(parameters.clone()),
            _ => None,
        };
        let mut smtp =
            AsyncSmtpConnection::connect_tokio1(&*self.address, None, &self.hello, wrapper, None)
                .await?;
        match &self.tls {
            Tls::Opportunistic(_) if !smtp.can_starttls() => {}
            Tls::Opportunistic(parameters) | Tls::Required(parameters) => {
                smtp.starttls(parameters.clone(), &self.hello).await?
            }
            _ => {}
        }
        if let Some(login) = &self.login {
            smtp.auth(DEFAULT_MECHANISMS, login).await?;
        }
        Ok(smtp)
    }

    /// Sends a message that has one recipient. The caller sets the deadline.
    pub async fn send(&self, message: &Message) -> DeliveryResult {
        let sending = async {
            let mut smtp = self.connect().await?;
            smtp.send(message.envelope(), &message.formatted()).await?;
            smtp.abort().await;
            Ok::<_, Error>(())
        };
        let Err(error) = sending.await else {
            return DeliveryResult::Delivered;
        };
        let reason = format!("the mail server: {}", describe_error(&error));
        match error.is_permanent() && self.refuses_recipient(message).await == Some(true) {
            true => DeliveryResult::PermanentFailure(reason),
            false => DeliveryResult::Failed(reason),
        }
    }

    /// Repeats the envelope. Some servers refuse the sender only at `RCPT`, and then refuse every recipient, also the sender itself.
    async fn refuses_recipient(&self, message: &Message) -> Option<bool> {
        let (from, to) = (message.envelope().from()?, message.envelope().to().first()?);
        let mut smtp = self.connect().await.ok()?;
        smtp.command(Mail::new(Some(from.clone()), Vec::new()))
            .await
            .ok()?;
        let refusal = smtp
            .command(Rcpt::new(to.clone(), Vec::new()))
            .await
            .err()
            .filter(|error| matches!(error.status().map(u16::from), Some(501 | 550..=553 | 556)))?;
        match concerns_recipient(&refusal.to_string()) {
            Some(is_about_recipient) => Some(is_about_recipient),
            None => Some(
                smtp.command(Rcpt::new(from.clone(), Vec::new()))
                    .await
                    .is_ok(),
            ),
        }
    }
}

/// Returns whether a refusal at `RCPT` is about the recipient, if its text tells.
fn concerns_recipient(reply: &str) -> Option<bool> {
    match reply.split_whitespace().find(|word| word.starts_with("5.")) {
        Some(code) => Some(RECIPIENT_CODES.contains(&code)),
        None => RELAY_WORDS
            .iter()
            .any(|word| reply.to_lowercase().contains(word))
            .then_some(false),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_some_codes_prove_that_the_recipient_is_refused() {
        for (reply, expected) in [
            ("5.1.1 no such user", Some(true)),
            ("5.1.8 sender domain not found", Some(false)),
            ("5.7.1 access denied", Some(false)),
            ("Relay not permitted", Some(false)),
            ("SMTP authentication is required", Some(false)),
            ("Sender verify failed", None),
        ] {
            assert_eq!(concerns_recipient(reply), expected, "{reply}");
        }
    }

    #[test]
    fn a_password_always_requires_tls() {
        for url in [
            "smtp://a:b@localhost",
            "smtp://a:b@localhost?tls=opportunistic",
        ] {
            assert!(
                matches!(SmtpServer::from_url(url).unwrap().tls, Tls::Required(_)),
                "{url}"
            );
        }
        assert!(matches!(
            SmtpServer::from_url("smtp://localhost").unwrap().tls,
            Tls::None
        ));
        assert!(SmtpServer::from_url("smtp://localhost?tls=requierd").is_none());
    }
}
