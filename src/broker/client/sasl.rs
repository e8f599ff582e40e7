//! Reads the responses of the SASL mechanisms.

use bytes::Bytes;

use super::Credentials;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::table_from_body;

impl Credentials {
    /// Parses the credentials in a SASL response. Returns `None` if it is malformed or the mechanism is unsupported.
    #[must_use]
    pub fn from_sasl(mechanism: &str, response: &[u8]) -> Option<Self> {
        match mechanism {
            "PLAIN" => plain(response),
            "AMQPLAIN" => amqplain(response),
            "EXTERNAL" => Some(Self::Certificate),
            "ANONYMOUS" => Some(Self::Anonymous),
            _ => None,
        }
    }
}

/// NUL, user, NUL, password. An authorization identity before the first NUL must be the user, and a third NUL is malformed.
fn plain(response: &[u8]) -> Option<Credentials> {
    let mut parts = response.split(|byte| *byte == 0);
    let (authorization_id, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    if !(authorization_id.is_empty() || authorization_id == user) || parts.next().is_some() {
        return None;
    }
    password_credentials(user, password)
}

/// Parses a field table without its length prefix. LOGIN and PASSWORD must each be a long string or byte array, and other fields are
/// ignored.
fn amqplain(response: &[u8]) -> Option<Credentials> {
    let table = table_from_body(response).ok()?;
    let entry = |name: &str| match table.inner().get(name)? {
        AMQPValue::LongString(text) => Some(text.as_bytes()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice()),
        _ => None,
    };
    password_credentials(entry("LOGIN")?, entry("PASSWORD")?)
}

fn password_credentials(user: &[u8], password: &[u8]) -> Option<Credentials> {
    Some(Credentials::Password {
        user: std::str::from_utf8(user).ok()?.to_owned(),
        password: Bytes::copy_from_slice(password),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn valid_responses_parse_and_malformed_ones_are_rejected() {
        let good = |user: &str, password: &'static [u8]| {
            Some(Credentials::Password {
                user: user.to_owned(),
                password: Bytes::from_static(password),
            })
        };
        let more = b"\x05LOGINx\0\0\0\x01a\x06LOCALEt\x01\x08PASSWORDS\0\0\0\0";
        let login = b"\x05LOGINS\0\0\0\x01a\x08PASSWORDS\0\0\0\x02bc";
        for (mechanism, response, expected) in [
            ("PLAIN", &b"\0guest\0secret"[..], good("guest", b"secret")),
            ("PLAIN", b"\0u\0", good("u", b"")),
            ("PLAIN", b"other\0u\0p", None),
            ("PLAIN", b"\0u\0p\0", None),
            ("PLAIN", b"\0u", None),
            ("PLAIN", b"", None),
            ("PLAIN", b"\0\xff\0p", None),
            ("AMQPLAIN", login, good("a", b"bc")),
            ("AMQPLAIN", more, good("a", b"")),
            ("AMQPLAIN", &login[..login.len() - 1], None),
            ("AMQPLAIN", b"\x05LOGINS\0\0\0\x01a", None),
            ("AMQPLAIN", b"\x05LOGINI\0\0\0\x01", None),
            ("AMQPLAIN", b"", None),
            ("EXTERNAL", b"anything", Some(Credentials::Certificate)),
            ("ANONYMOUS", b"", Some(Credentials::Anonymous)),
            ("SCRAM-SHA-256", b"", None),
        ] {
            assert_eq!(
                Credentials::from_sasl(mechanism, response),
                expected,
                "{response:?}"
            );
        }
    }
}
