//! Runs `object_store` over the broker's own HTTP client.
//!
//! Requests to the bucket arrive here with their signature, and leave unchanged. The HTTP client adds only what HTTP requires: the `Host`
//! that was signed, a body's `Content-Length`, and a login that the proxy removes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fmt, io};

use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Full};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    self, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, RetryConfig};

use crate::client::BucketClient;
use crate::{BucketCounters, BucketCredentials, BucketEncryption, BucketError, BucketSettings};
use leveret_net::http_client::{HttpClient, HttpClientError};
use leveret_net::tls::TlsClientOptions;
use leveret_runtime::Supervisor;

/// A request may take this long, plus the time that its bytes need at [`BYTES_PER_SECOND_MIN`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const BYTES_PER_SECOND_MIN: usize = 256 << 10;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(3600);
/// The largest response, apart from a requested range.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// `object_store` has no setting for this address.
const ECS_AGENT: &str = "http://169.254.170.2";

#[derive(Clone)]
struct Transport {
    direct: Arc<HttpClient>,
    proxied: Option<Arc<HttpClient>>,
    settings: Arc<BucketSettings>,
    counters: Arc<BucketCounters>,
}

/// Returns the URL to use, and whether a proxy applies. The agents and the metadata service are always on the node's own host.
fn route(settings: &BucketSettings, url: &Uri) -> (String, bool) {
    let origin = |url: &str| url.parse::<url::Url>().ok().map(|url| url.origin());
    let url = url.to_string();
    if origin(&url) == origin(&settings.url()) {
        return (url, true);
    }
    let may_proxy = matches!(settings.credentials, BucketCredentials::WebIdentity(..));
    match (url.strip_prefix(ECS_AGENT), &settings.credentials_endpoint) {
        (Some(path), Some(agent)) => (format!("{agent}{path}"), false),
        _ => (url, may_proxy),
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<client::HttpClient> {
        Ok(client::HttpClient::new(self.clone()))
    }
}

fn interrupted(error: impl ToString) -> HttpError {
    HttpError::new(
        HttpErrorKind::Interrupted,
        io::Error::other(error.to_string()),
    )
}

fn range_bytes(request: &HttpRequest) -> Option<usize> {
    let (first, last) = request
        .headers()
        .get("range")?
        .to_str()
        .ok()?
        .strip_prefix("bytes=")?
        .split_once('-')?;
    last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (counters, wanted) = (&self.counters, range_bytes(&request).unwrap_or(0));
        let (mut head, body) = request.into_parts();
        let (url, may_proxy) = route(&self.settings, &head.uri);
        head.uri = url.parse().map_err(interrupted)?;
        let proxied = self.proxied.as_ref().filter(|_| may_proxy);
        let client = proxied.unwrap_or(&self.direct);
        let (body, method, begin) = (
            body.collect().await?.to_bytes(),
            head.method.clone(),
            Instant::now(),
        );
        // The requests for credentials are not signed. A server may refuse them without a length.
        if matches!(method, Method::PUT | Method::POST) && !head.headers.contains_key(AUTHORIZATION)
        {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        counters
            .puts
            .fetch_add((method == Method::PUT).into(), Relaxed);
        counters.sent_bytes.fetch_add(body.len() as u64, Relaxed);
        let limit = RESPONSE_TIMEOUT
            + Duration::from_secs(((wanted + body.len()) / BYTES_PER_SECOND_MIN) as u64);
        let response = tokio::time::timeout(
            limit,
            client.exchange(
                Request::from_parts(head, Full::new(body)),
                wanted + DOCUMENT_BYTES_MAX,
            ),
        )
        .await;
        if method == Method::GET {
            counters.gets.fetch_add(1, Relaxed);
            counters
                .get_microseconds
                .fetch_add(begin.elapsed().as_micros() as u64, Relaxed);
        }
        let (head, body) = response
            .unwrap_or(Err(HttpClientError::Timeout(limit)))
            .map_err(interrupted)?
            .into_parts();
        let body = body.ok_or_else(|| interrupted("the response is incomplete or too large"))?;
        counters
            .received_bytes
            .fetch_add(body.len() as u64, Relaxed);
        Ok(Response::from_parts(head, body.into()))
    }
}

/// Returns the bucket's URL in the form in which `object_store` signs it, for example with its host in lower case.
fn signed_url(settings: &BucketSettings) -> String {
    let url = settings.url();
    url::Url::parse(&url).map_or(url, |url| url.as_str().trim_end_matches('/').to_owned())
}

/// Builds the client. It reads no environment variable, and asks only the configured source for credentials.
pub(crate) fn client(
    settings: &BucketSettings,
    counters: &Arc<BucketCounters>,
    supervisor: &Supervisor,
) -> Result<BucketClient, BucketError> {
    let invalid =
        |error: object_store::Error| BucketError::Failed(format!("leveret.tier: {error}"));
    let tls = TlsClientOptions {
        authorities: settings.authorities.clone(),
        ..TlsClientOptions::default()
    }
    .open();
    let tls =
        tls.map_err(|error| BucketError::Failed(format!("leveret.tier.cacertfile: {error}")))?;
    let proxied = settings.proxy.as_ref().map(|proxy| {
        HttpClient::with_proxy(supervisor, REQUEST_TIME_MAX, tls.clone(), &proxy.0)
            .map_err(|error| BucketError::Failed(format!("leveret.tier.proxy: {error}")))
    });
    let transport = Transport {
        proxied: proxied.transpose()?.map(Arc::new),
        direct: Arc::new(HttpClient::with_tls(supervisor, REQUEST_TIME_MAX, tls)),
        settings: Arc::new(settings.clone()),
        counters: Arc::clone(counters),
    };
    // The callers repeat their work too. These retries cover a pooled connection that the server has closed, and brief throttling.
    let retry = RetryConfig {
        max_retries: 2,
        retry_timeout: Duration::from_secs(5),
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::new()
        .with_http_connector(transport)
        .with_bucket_name(&settings.name)
        .with_region(&settings.region)
        // With this style, the endpoint is used as it is.
        .with_virtual_hosted_style_request(true)
        .with_endpoint(signed_url(settings))
        .with_unsigned_payload(true)
        .with_retry(retry);
    let encryption = "aws_server_side_encryption".parse().map_err(invalid)?;
    let builder = match &settings.encryption {
        None => builder,
        Some(BucketEncryption::Aes256) => builder.with_config(encryption, "AES256"),
        Some(BucketEncryption::Kms(None)) => builder.with_config(encryption, "aws:kms"),
        Some(BucketEncryption::Kms(Some(key))) => builder.with_sse_kms_encryption(key),
    };
    // The client keeps this builder, whose `Debug` would show a secret.
    let without_credentials = builder.clone();
    let builder = match &settings.credentials {
        BucketCredentials::Static(id, secret, token) => token.iter().fold(
            builder
                .with_access_key_id(id)
                .with_secret_access_key(secret),
            AmazonS3Builder::with_token,
        ),
        BucketCredentials::WebIdentity(file, role) => builder
            .with_config(AmazonS3ConfigKey::WebIdentityTokenFile, file)
            .with_config(AmazonS3ConfigKey::RoleArn, role),
        BucketCredentials::PodIdentity(url, file) => builder
            .with_config(AmazonS3ConfigKey::ContainerCredentialsFullUri, url)
            .with_config(AmazonS3ConfigKey::ContainerAuthorizationTokenFile, file),
        BucketCredentials::Ecs(path) => {
            builder.with_config(AmazonS3ConfigKey::ContainerCredentialsRelativeUri, path)
        }
        BucketCredentials::Instance => builder,
    };
    let builder = match &settings.credentials_endpoint {
        None => builder,
        Some(url) => builder
            .with_config(AmazonS3ConfigKey::StsEndpoint, url)
            .with_metadata_endpoint(url),
    };
    let store = builder.build().map_err(invalid)?;
    let credentials = Arc::clone(store.credentials());
    Ok(BucketClient {
        store: Arc::new(store),
        builder: Some(without_credentials.with_credentials(Arc::clone(&credentials))),
        credentials: Some(credentials),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_bucket_and_sts_take_the_proxy() {
        let settings = |credentials| BucketSettings {
            name: "b".into(),
            endpoint: Some("https://S3.example.com:443".into()),
            credentials_endpoint: Some("http://127.0.0.1:1".into()),
            credentials,
            ..BucketSettings::default()
        };
        let (ecs, web) = (
            settings(BucketCredentials::Ecs("/task".into())),
            settings(BucketCredentials::WebIdentity(String::new(), String::new())),
        );
        let (object, local) = ("https://s3.example.com/b/key", "http://127.0.0.1:1/task");
        for (settings, url, expected, may_proxy) in [
            (&ecs, object, object, true),
            (&ecs, &format!("{ECS_AGENT}/task"), local, false),
            (&web, local, local, true),
        ] {
            let routed = route(settings, &url.parse().unwrap());
            assert_eq!(routed, (expected.to_owned(), may_proxy));
        }
    }
}
