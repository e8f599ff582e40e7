//! Runs `object_store` over the broker's own HTTP client.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{
    self, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, ObjectStore, RetryConfig};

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

#[derive(Clone)]
struct Transport(Arc<HttpClient>, Arc<BucketCounters>);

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
        let (Self(client, counters), wanted) = (self, range_bytes(&request).unwrap_or(0));
        let (mut head, body) = request.into_parts();
        let (body, method, begin) = (
            body.collect().await?.to_bytes(),
            head.method.clone(),
            Instant::now(),
        );
        // Some servers accept S3's newer checksums without verifying them.
        if method == Method::PUT && !body.is_empty() {
            let body = body.clone();
            let digest = tokio::task::spawn_blocking(move || STANDARD.encode(Md5::digest(body)))
                .await
                .map_err(interrupted)?;
            head.headers.insert(
                "content-md5",
                HeaderValue::try_from(digest).map_err(interrupted)?,
            );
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

/// Builds the client. It reads no environment variable, and asks a metadata service only for [`BucketCredentials::Instance`].
pub(crate) fn store(
    settings: &BucketSettings,
    counters: &Arc<BucketCounters>,
    supervisor: &Supervisor,
) -> Result<Arc<dyn ObjectStore>, BucketError> {
    let invalid =
        |error: object_store::Error| BucketError::Failed(format!("leveret.tier: {error}"));
    let tls = TlsClientOptions {
        authorities: settings.authorities.clone(),
        ..TlsClientOptions::default()
    }
    .open();
    let tls =
        tls.map_err(|error| BucketError::Failed(format!("leveret.tier.cacertfile: {error}")))?;
    let client = HttpClient::with_tls(supervisor, REQUEST_TIME_MAX, tls);
    // The callers repeat their work too. These retries cover a pooled connection that the server has closed, and brief throttling.
    let retry = RetryConfig {
        max_retries: 2,
        retry_timeout: Duration::from_secs(5),
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::new()
        .with_http_connector(Transport(Arc::new(client), Arc::clone(counters)))
        .with_bucket_name(&settings.name)
        .with_region(&settings.region)
        // With this style, the endpoint is used as it is.
        .with_virtual_hosted_style_request(true)
        .with_endpoint(settings.url())
        .with_unsigned_payload(true)
        .with_retry(retry);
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
        BucketCredentials::Instance => builder,
    };
    let encryption = "aws_server_side_encryption".parse().map_err(invalid)?;
    let builder = match &settings.encryption {
        None => builder,
        Some(BucketEncryption::Aes256) => builder.with_config(encryption, "AES256"),
        Some(BucketEncryption::Kms(None)) => builder.with_config(encryption, "aws:kms"),
        Some(BucketEncryption::Kms(Some(key))) => builder.with_sse_kms_encryption(key),
    };
    Ok(Arc::new(builder.build().map_err(invalid)?))
}
