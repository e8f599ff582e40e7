//! The forms in which a subscription's endpoint is shown to operators and to clients.

use super::record::{Subscription, SubscriptionProtocol};

const HIDDEN: &str = "****";
const INVALID: &str = "(invalid URL)";

impl Subscription {
    /// Returns its endpoint. A URL's user name, password and query are hidden, because they can hold credentials.
    #[must_use]
    pub fn redacted_endpoint(&self) -> String {
        if self.protocol != SubscriptionProtocol::Http {
            return self.endpoint.clone();
        }
        redact_url(&self.endpoint).unwrap_or_else(|| INVALID.to_owned())
    }

    /// Returns its endpoint as SNS shows it. Only a URL's password is hidden, so that clients can recognise their endpoints.
    #[must_use]
    pub fn endpoint_without_password(&self) -> String {
        if self.protocol != SubscriptionProtocol::Http {
            return self.endpoint.clone();
        }
        hide_password(&self.endpoint).unwrap_or_else(|| INVALID.to_owned())
    }
}

/// Returns `None` if the URL is malformed.
fn hide_password(url: &str) -> Option<String> {
    redact_url(url)?;
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let login = authority.rsplit_once('@').map_or("", |(login, _)| login);
    Some(match login.split_once(':') {
        Some((user, _)) => format!("{scheme}://{user}:{HIDDEN}{}", &rest[login.len()..]),
        None => url.to_owned(),
    })
}

/// Returns `None` if the URL is malformed, because its credentials could then be anywhere.
fn redact_url(url: &str) -> Option<String> {
    let url: http::Uri = url.parse().ok()?;
    let (scheme, authority) = (url.scheme_str()?, url.authority()?);
    let (login, address) = match authority.as_str().rsplit_once('@') {
        Some((_, address)) => (format!("{HIDDEN}@"), address),
        None => (String::new(), authority.as_str()),
    };
    // A password with an unescaped slash appears as an invalid port.
    if address != authority.host() && authority.port_u16().is_none() {
        return None;
    }
    let query = url
        .query()
        .map(|_| format!("?{HIDDEN}"))
        .unwrap_or_default();
    Some(format!("{scheme}://{login}{address}{}{query}", url.path()))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn clients_see_everything_but_the_password() {
        for (url, shown) in [
            (
                "https://example.com:81/a:b@c?d=e",
                Some("https://example.com:81/a:b@c?d=e"),
            ),
            ("http://ann@example.com", Some("http://ann@example.com")),
            (
                "http://ann:se@cret@[::1]:81/a?b",
                Some("http://ann:****@[::1]:81/a?b"),
            ),
            ("http://ann:se/cret@example.com/", None),
        ] {
            assert_eq!(hide_password(url).as_deref(), shown, "{url}");
        }
    }

    #[test]
    fn credentials_in_a_url_are_hidden() {
        for (url, shown) in [
            ("https://example.com/hook", Some("https://example.com/hook")),
            (
                "http://ann:secret@example.com:81/a",
                Some("http://****@example.com:81/a"),
            ),
            (
                "http://token@[::1]/a?key=secret#secret",
                Some("http://****@[::1]/a?****"),
            ),
            (
                "http://ann:se@cret@example.com/",
                Some("http://****@example.com/"),
            ),
            ("http://ann:se/cret@example.com/", None),
            ("ann:secret@example.com", None),
        ] {
            assert_eq!(redact_url(url).as_deref(), shown, "{url}");
        }
    }
}
