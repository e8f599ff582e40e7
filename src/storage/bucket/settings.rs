//! The address of a bucket, and the credentials for it.

use std::fmt;
use std::path::PathBuf;

/// The source of the credentials.
#[derive(Clone, PartialEq, Eq)]
pub enum BucketCredentials {
    /// An access key's ID, its secret, and the session token of a temporary key.
    Static(String, String, Option<String>),
    /// The file with a web identity token, and the ARN of the role to assume.
    WebIdentity(String, String),
    /// The URL of the EKS Pod Identity agent, and the file with the pod's token.
    PodIdentity(String, String),
    /// The path of the task's credentials at the ECS agent.
    Ecs(String),
    /// The instance metadata service.
    Instance,
}

impl Default for BucketCredentials {
    fn default() -> Self {
        Self::Static(String::new(), String::new(), None)
    }
}

impl fmt::Debug for BucketCredentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("hidden")
    }
}

/// The URL of an HTTP proxy. It may have a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl(pub(crate) String);

impl ProxyUrl {
    /// Returns `None` unless the text has the form `http://[USER:PASSWORD@]HOST[:PORT]`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let url: http::Uri = text.parse().ok()?;
        let is_bare = url.scheme_str() == Some("http") && url.path_and_query()? == "/";
        (is_bare && text.parse::<url::Url>().is_ok()).then(|| Self(text.to_owned()))
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("hidden")
    }
}

/// Returns whether a text is an HTTP URL without a login, a query or a fragment.
#[must_use]
pub fn is_plain_url(text: &str) -> bool {
    let is_http = text.starts_with("http://") || text.starts_with("https://");
    is_http
        && !text.contains(['@', '?', '#'])
        && text.parse::<http::Uri>().is_ok()
        && text.parse::<url::Url>().is_ok()
}

/// Server-side encryption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketEncryption {
    /// With the server's own keys.
    Aes256,
    /// With this KMS key, or the default one.
    Kms(Option<String>),
}

/// The settings of a [`Bucket`](crate::Bucket).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketSettings {
    /// The bucket's name.
    pub name: String,
    /// The directory in it.
    pub prefix: String,
    /// The server's URL, unless it is Amazon S3.
    pub endpoint: Option<String>,
    /// The region.
    pub region: String,
    /// Whether the bucket's name is in the path, and not in the host name. By default it is with an `endpoint`, or if it has a dot.
    pub path_style: Option<bool>,
    /// The source of the credentials.
    pub credentials: BucketCredentials,
    /// The URL of STS, the ECS agent or the instance metadata service, unless it is Amazon's standard one.
    pub credentials_endpoint: Option<String>,
    /// The HTTP proxy for the bucket and STS.
    pub proxy: Option<ProxyUrl>,
    /// The CA certificates, unless they are those that the host trusts.
    pub authorities: Option<PathBuf>,
    /// Server-side encryption, unless the bucket's default applies.
    pub encryption: Option<BucketEncryption>,
}

impl BucketSettings {
    /// Returns whether the bucket's URL is one that requests can be signed for.
    #[must_use]
    pub fn has_valid_url(&self) -> bool {
        is_plain_url(&self.url())
    }

    /// Returns the URL of the bucket.
    pub(crate) fn url(&self) -> String {
        let amazon = format!("https://s3.{}.amazonaws.com", self.region);
        let endpoint = self
            .endpoint
            .as_ref()
            .unwrap_or(&amazon)
            .trim_end_matches('/');
        match self
            .path_style
            .unwrap_or(self.endpoint.is_some() || self.name.contains('.'))
        {
            true => format!("{endpoint}/{}", self.name),
            false => endpoint.replacen("://", &format!("://{}.", self.name), 1),
        }
    }
}
