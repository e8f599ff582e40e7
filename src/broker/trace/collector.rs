//! The address of an OpenTelemetry collector, and the headers and certificates with which the broker connects to it.

use std::io;
use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Uri};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_util::either::Either;

use leveret_net::tls::{self, ClientStream, TlsClient, TlsClientOptions, TlsError};

/// The standard port of OTLP over HTTP.
const OTLP_PORT: u16 = 4318;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// The path of the traces service, below a collector's base URL.
const TRACES_PATH: &str = "/v1/traces";
/// Headers that describe the request's framing and body, and therefore cannot be configured.
const RESERVED_HEADERS: [&str; 5] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "transfer-encoding",
];

/// A text is not the address of a collector. The message describes the expected format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an address such as http://collector:4318 or https://collector:4318")]
pub struct InvalidEndpoint;

/// A header cannot be sent to a collector. The message describes the expected format, and never contains the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHeader {
    /// The name is malformed or reserved.
    #[error("the name of an HTTP header that the broker does not set itself")]
    Name,
    /// The value is malformed.
    #[error("a non-empty header value without control characters")]
    Value,
}

/// An HTTP header for every request to the collector. Its value is a secret, which `Debug` hides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorHeader(HeaderName, HeaderValue);

impl CollectorHeader {
    /// Validates a header.
    ///
    /// # Errors
    /// [`InvalidHeader`].
    pub fn new(name: &str, value: &str) -> Result<Self, InvalidHeader> {
        let name = HeaderName::try_from(name).ok();
        let name = name.filter(|name| !RESERVED_HEADERS.contains(&name.as_str()));
        let name = name.ok_or(InvalidHeader::Name)?;
        let value = HeaderValue::from_bytes(value.as_bytes()).ok();
        let value = value.filter(|value| !value.is_empty());
        let mut value = value.ok_or(InvalidHeader::Value)?;
        value.set_sensitive(true);
        Ok(Self(name, value))
    }

    /// Returns the name, in lower case.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.as_str()
    }
}

/// An OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorEndpoint {
    /// The URL to which spans are posted. It always has a port, and never credentials.
    url: String,
    /// Additional request headers, such as credentials.
    pub headers: Vec<CollectorHeader>,
    /// The files for an `https` URL. The collector is verified with the system's CAs, unless `authorities` names others.
    pub tls: TlsClientOptions,
}

impl CollectorEndpoint {
    /// Parses a base URL such as `http://collector:4318`, which may have a path. The default port is 4318, or 443 for `https`.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        Self::from_base_url(text, OTLP_PORT)
    }

    /// Parses a base URL as OpenTelemetry's environment variables define it: the default port is that of the scheme.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn parse_standard(text: &str) -> Result<Self, InvalidEndpoint> {
        Self::from_base_url(text, HTTP_PORT)
    }

    /// Parses the complete URL of the traces service. No path is appended to it.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn parse_traces_url(text: &str) -> Result<Self, InvalidEndpoint> {
        Self::from_url(text, HTTP_PORT)
    }

    fn from_base_url(text: &str, plain_port: u16) -> Result<Self, InvalidEndpoint> {
        let mut endpoint = Self::from_url(text, plain_port)?;
        endpoint.url = format!("{}{TRACES_PATH}", endpoint.url.trim_end_matches('/'));
        Ok(endpoint)
    }

    fn from_url(text: &str, plain_port: u16) -> Result<Self, InvalidEndpoint> {
        let (scheme, rest) = text.split_once("://").ok_or(InvalidEndpoint)?;
        let default_port = match scheme {
            "http" => plain_port,
            "https" => HTTPS_PORT,
            _ => return Err(InvalidEndpoint),
        };
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let plain = |c: char| c.is_ascii_graphic() && !"@?#".contains(c);
        if host.is_empty() || !rest.chars().all(plain) {
            return Err(InvalidEndpoint);
        }
        let port = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'));
        let url = match port {
            Some((name, port)) if !name.is_empty() && port.parse::<u16>().is_ok() => {
                format!("{scheme}://{host}/{path}")
            }
            Some(_) => return Err(InvalidEndpoint),
            None => format!("{scheme}://{host}:{default_port}/{path}"),
        };
        url.parse::<Uri>().map_err(|_| InvalidEndpoint)?;
        Ok(Self {
            url,
            headers: Vec::new(),
            tls: TlsClientOptions::default(),
        })
    }

    /// Returns the URL to which spans are posted.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Whether the URL's scheme is `https`.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.url.starts_with("https:")
    }

    /// Checks that the configured certificates and key are usable.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn check_files(&self) -> Result<(), TlsError> {
        match self.uses_tls() {
            true => tls::build_client(&self.tls).map(drop),
            false => Ok(()),
        }
    }

    pub(super) fn request_headers(&self) -> Vec<(HeaderName, HeaderValue)> {
        let configured = self.headers.iter().cloned();
        let configured = configured.map(|CollectorHeader(name, value)| (name, value));
        let json = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        configured.chain([json]).collect()
    }
}

/// Opens a connection to a collector. `tls` keeps the content of the `files` for the next one.
pub(super) async fn connect(
    to: Uri,
    files: TlsClientOptions,
    tls: Arc<OnceCell<TlsClient>>,
) -> io::Result<Either<TcpStream, ClientStream<TcpStream>>> {
    let address = to.authority().map_or("", |authority| authority.as_str());
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    if to.scheme_str() != Some("https") {
        return Ok(Either::Left(stream));
    }
    let host = to.host().unwrap_or_default();
    let tls = tls.get_or_try_init(|| files.open_shared()).await?;
    Ok(Either::Right(
        tls.connect(files.server_name.as_deref().unwrap_or(host), stream)
            .await?,
    ))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn endpoint_is_parsed_with_otlp_defaults() {
        for (text, url) in [
            ("http://collector:4318", "http://collector:4318/v1/traces"),
            ("http://collector", "http://collector:4318/v1/traces"),
            ("https://collector", "https://collector:443/v1/traces"),
            ("http://[::1]:80/otlp/", "http://[::1]:80/otlp/v1/traces"),
            ("http://[::1]", "http://[::1]:4318/v1/traces"),
        ] {
            assert_eq!(CollectorEndpoint::parse(text).unwrap().url(), url);
        }
        for text in [
            "",
            "collector:4318",
            "grpc://a",
            "http://",
            "http://a:b",
            "http://a b",
            "http://[::1",
            "https://u@a",
        ] {
            assert!(CollectorEndpoint::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn header_is_validated_and_its_value_is_hidden() {
        let header = CollectorHeader::new("Authorization", "Bearer s3cret").unwrap();
        assert!(!format!("{header:?}").contains("s3cret"));
        for (name, value, error) in [
            ("a b", "x", InvalidHeader::Name),
            ("Content-Length", "1", InvalidHeader::Name),
            ("a", "x\r\nb: y", InvalidHeader::Value),
            ("a", "", InvalidHeader::Value),
        ] {
            assert_eq!(CollectorHeader::new(name, value), Err(error), "{name}");
        }
    }
}
