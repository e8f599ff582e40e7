//! The SMS gateway: an HTTP service that the operator configures with a URL, headers and a body template.
//!
//! A template is JSON or a form. Values are escaped for that format, and are never searched for placeholders themselves.

use std::fmt;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Uri, header};
use serde_json::Value;

use super::guard::{AddressGuard, AddressRefused};
use leveret_base::text::percent_encode;

/// The maximum length of a text, as in SNS.
pub const TEXT_CHARS_MAX: usize = 1600;
const DEFAULT_TEMPLATE: &str = r#"{"to":"{{number}}","text":"{{message}}"}"#;
/// The placeholders, in the order of the values for [`render`]. The last is optional.
const PLACEHOLDERS: [&str; 3] = ["{{number}}", "{{message}}", "{{id}}"];

/// The settings of the SMS gateway.
#[derive(Clone, PartialEq, Eq)]
pub struct SmsOptions {
    url: Option<String>,
    headers: Vec<(HeaderName, HeaderValue)>,
    template: String,
}

impl Default for SmsOptions {
    fn default() -> Self {
        Self {
            url: None,
            headers: Vec::new(),
            template: DEFAULT_TEMPLATE.to_owned(),
        }
    }
}

/// Leaves out every setting, because each may contain credentials.
impl fmt::Debug for SmsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SmsOptions").finish_non_exhaustive()
    }
}

/// The reason why an SMS subscription is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SmsRefused {
    /// No gateway is configured.
    #[error("sms needs a gateway: leveret.sms.url is not set")]
    NoGateway,
    /// The gateway's address is not allowed.
    #[error("the SMS gateway cannot be used: {0}")]
    Gateway(#[from] AddressRefused),
    /// The endpoint is not a phone number.
    #[error("a phone number is + and a country code, with at most 15 digits in total (E.164)")]
    Number,
}

/// Returns a phone number in E.164 form. As in SNS, a single `-`, `/` or `.` may separate its digits.
fn phone_number(text: &str) -> Option<String> {
    let groups: Vec<&str> = text.strip_prefix('+')?.split(['-', '/', '.']).collect();
    let is_digits =
        |group: &&str| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit());
    let digits = groups.concat();
    let valid = groups.iter().all(is_digits)
        && (2..=15).contains(&digits.len())
        && !digits.starts_with('0');
    valid.then(|| format!("+{digits}"))
}

fn host_of(url: &str) -> Option<String> {
    let url = url.parse::<Uri>().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    matches!(url.scheme_str(), Some("http" | "https")).then(|| host.to_owned())
}

fn is_json(template: &str) -> bool {
    template.trim_start().starts_with(['{', '['])
}

/// Replaces each placeholder with its escaped value.
fn render(template: &str, values: [&str; 3]) -> String {
    let values = values.map(|value| match is_json(template) {
        true => {
            let quoted = Value::from(value).to_string();
            quoted[1..quoted.len() - 1].to_owned()
        }
        false => percent_encode(value),
    });
    let (mut body, mut rest) = (String::new(), template);
    loop {
        let found = PLACEHOLDERS.iter().zip(&values);
        let found = found.filter_map(|(name, value)| Some((rest.find(name)?, name.len(), value)));
        let Some((at, length, value)) = found.min() else {
            return body + rest;
        };
        body.extend([&rest[..at], value]);
        rest = &rest[at + length..];
    }
}

impl SmsOptions {
    /// Sets the gateway's URL.
    ///
    /// # Errors
    /// A description of the expected value.
    pub fn set_url(&mut self, url: &str) -> Result<(), &'static str> {
        host_of(url)
            .filter(|_| !url.contains("{{"))
            .ok_or("an http or https URL without placeholders")?;
        self.url = Some(url.to_owned());
        Ok(())
    }

    /// Sets a header of every request.
    ///
    /// # Errors
    /// A description of the expected value.
    pub fn set_header(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let name = name.parse::<HeaderName>().ok();
        let name =
            name.filter(|name| ![header::CONTENT_LENGTH, header::TRANSFER_ENCODING].contains(name));
        let name = name.ok_or(
            "an HTTP header name in the key, other than Content-Length and Transfer-Encoding",
        )?;
        let mut value =
            HeaderValue::from_bytes(value.as_bytes()).map_err(|_| "an HTTP header value")?;
        value.set_sensitive(true);
        self.headers.retain(|(known, _)| *known != name);
        self.headers.push((name, value));
        Ok(())
    }

    /// Sets the template of the request body.
    ///
    /// # Errors
    /// A description of the expected value.
    pub fn set_template(&mut self, template: &str) -> Result<(), &'static str> {
        // These values are valid JSON only inside a string.
        let sample = render(template, ["x"; 3]);
        if !PLACEHOLDERS[..2].iter().all(|name| template.contains(name)) || sample.contains("{{") {
            return Err(
                "a template with {{number}} and {{message}}, and no other placeholder but {{id}}",
            );
        }
        let is_form =
            || sample.split('&').all(|pair| pair.contains('=')) && !sample.contains([' ', '<']);
        match is_json(template) {
            true if serde_json::from_str::<Value>(&sample).is_err() => {
                return Err("valid JSON, with each placeholder inside a string");
            }
            false if !is_form() => {
                return Err("JSON, or a URL-encoded form such as to={{number}}&text={{message}}");
            }
            _ => template.clone_into(&mut self.template),
        }
        Ok(())
    }

    /// Returns whether headers or a template are set without a URL, and so would have no effect.
    #[must_use]
    pub fn lacks_url(&self) -> bool {
        self.url.is_none() && *self != Self::default()
    }

    pub(super) fn url(&self) -> Option<&str> {
        self.url.as_deref()
    }

    pub(super) fn check_endpoint(
        &self,
        guard: &AddressGuard,
        endpoint: &str,
    ) -> Result<(), SmsRefused> {
        guard.check_name(&self.url().and_then(host_of).ok_or(SmsRefused::NoGateway)?)?;
        phone_number(endpoint).map(drop).ok_or(SmsRefused::Number)
    }

    /// Returns the headers and body of the request for one text, or `None` if the endpoint is not a phone number.
    pub(super) fn request(
        &self,
        endpoint: &str,
        text: &str,
        id: &str,
    ) -> Option<(Vec<(HeaderName, HeaderValue)>, Bytes)> {
        let body = render(&self.template, [&phone_number(endpoint)?, text, id]);
        let mut headers = self.headers.clone();
        if !headers.iter().any(|(name, _)| name == header::CONTENT_TYPE) {
            let content_type = match is_json(&self.template) {
                true => "application/json",
                false => "application/x-www-form-urlencoded",
            };
            headers.push((header::CONTENT_TYPE, HeaderValue::from_static(content_type)));
        }
        Some((headers, body.into()))
    }
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    #[test]
    fn phone_numbers_are_validated() {
        assert_eq!(
            phone_number("+15/55-123.4567").as_deref(),
            Some("+15551234567")
        );
        for invalid in [
            "",
            "+",
            "15551234567",
            "+0123",
            "+15--55",
            "+1555.",
            "+1 555",
            "+1234567890123456",
            "+1\",\"a",
        ] {
            assert_eq!(phone_number(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn values_stay_text_in_json_and_in_forms() {
        let (mut options, text) = (SmsOptions::default(), "\"a\"\n\\&to=1 {{number}} ä");
        let (headers, body) = options.request("+1-555", text, "7").unwrap();
        assert_eq!(headers[0].1, "application/json");
        assert_eq!(
            serde_json::from_slice::<Value>(&body).unwrap(),
            json!({"to": "+1555", "text": text})
        );
        options
            .set_template("To={{number}}&Body={{message}}&Ref={{id}}")
            .unwrap();
        let (headers, body) = options.request("+1555", "a&To=1 {{id}}", "7").unwrap();
        assert_eq!(headers[0].1, "application/x-www-form-urlencoded");
        assert_eq!(body, "To=%2B1555&Body=a%26To%3D1%20%7B%7Bid%7D%7D&Ref=7");
    }

    #[test]
    fn invalid_settings_are_refused() {
        let mut options = SmsOptions::default();
        for template in [
            "to={{number}}",
            "to={{number}}&text={{message}}&from={{sender}}",
            r#"{"to": {{number}}, "text": "{{message}}"}"#,
            "<sms to=\"{{number}}\">{{message}}</sms>",
        ] {
            assert!(options.set_template(template).is_err(), "{template}");
        }
        assert!(options.set_url("ftp://example.com").is_err());
        assert!(
            options.set_header("a b", "c").is_err() && options.set_header("a", "b\nc").is_err()
        );
        assert!(!options.lacks_url());
        options.set_header("Authorization", "secret").unwrap();
        assert!(options.lacks_url() && !format!("{options:?}").contains("secret"));
    }

    #[test]
    fn subscription_needs_a_gateway_at_an_allowed_address() {
        let (mut options, guard) = (SmsOptions::default(), AddressGuard::default());
        assert_eq!(
            options.check_endpoint(&guard, "+1555"),
            Err(SmsRefused::NoGateway)
        );
        options.set_url("http://127.0.0.1/").unwrap();
        assert!(matches!(
            options.check_endpoint(&guard, "+1555"),
            Err(SmsRefused::Gateway(_))
        ));
    }
}
