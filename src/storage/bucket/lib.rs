//! The client of the S3 bucket for tiered storage. Every request has a deadline, and no error contains a secret.

mod client;
mod connect;
mod settings;

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, RetryError};
use parking_lot::Mutex;
use tokio::time::Instant;

use client::BucketClient;
use leveret_runtime::{Backoff, Supervisor};

pub use object_store;
pub use settings::{BucketCredentials, BucketEncryption, BucketSettings, ProxyUrl, is_plain_url};

const CAUSE_CHARS_MAX: usize = 200;
/// The time for which [`with_retries`] repeats a request, and its shortest and longest pause.
const RETRY_TIME_MAX: Duration = Duration::from_secs(120);
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket exists, and lacks the object or the requested part of it.
    #[error("the object is missing or too short")]
    Missing,
    /// The server is unreachable, throttles requests, or reports another error that may pass.
    #[error("{0}")]
    Unavailable(String),
    /// Any other failure. The text names the bucket, and the setting that may be wrong.
    #[error("{0}")]
    Failed(String),
}

/// Repeats a request for up to two minutes while the bucket is unavailable. This is for work that cannot simply begin again.
///
/// # Errors
/// That of the last attempt.
pub async fn with_retries<'a, T>(
    request: impl Fn() -> BoxFuture<'a, Result<T, BucketError>>,
) -> Result<T, BucketError> {
    let (deadline, mut backoff) = (
        Instant::now() + RETRY_TIME_MAX,
        Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1),
    );
    loop {
        match request().await {
            Err(BucketError::Unavailable(_)) if Instant::now() < deadline => backoff.sleep().await,
            result => return result,
        }
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |&error| error.source())
}

/// Returns the innermost cause of an error. The outer ones have the URL, which may contain a token.
fn root_cause(error: &object_store::Error) -> String {
    causes(error)
        .last()
        .map(ToString::to_string)
        .unwrap_or_default()
}

/// Returns the HTTP request that has failed, if that is the cause.
fn failed_request(error: &object_store::Error) -> Option<&RetryError> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Returns whether the server was unreachable or overloaded, so that more requests would not help.
fn is_outage(error: &object_store::Error) -> bool {
    failed_request(error).is_some_and(|request| match request.status() {
        Some(StatusCode::NOT_IMPLEMENTED) => false,
        Some(status) => status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
        None => true,
    })
}

fn error_code(cause: &str) -> Option<&str> {
    cause.split_once("<Code>")?.1.split('<').next()
}

/// Takes only the code of a response or the start of a cause, because a response may contain a token.
fn summary(cause: &str) -> String {
    let text = error_code(cause).unwrap_or(cause).chars();
    let plain = text.take_while(|one| !one.is_control() && !matches!(one, '<' | '{'));
    plain.take(CAUSE_CHARS_MAX).collect()
}

/// The totals of a node's requests.
#[derive(Debug, Default)]
pub struct BucketCounters {
    /// The number of PUT requests.
    pub puts: AtomicU64,
    /// The number of GET requests.
    pub gets: AtomicU64,
    /// The time that those have taken.
    pub get_microseconds: AtomicU64,
    /// The size of the requests' bodies.
    pub sent_bytes: AtomicU64,
    /// The size of the responses' bodies.
    pub received_bytes: AtomicU64,
    /// The number of operations that have failed.
    pub errors: AtomicU64,
}

/// A bucket. Keys are relative to the configured prefix.
#[derive(Debug)]
pub struct Bucket {
    settings: BucketSettings,
    client: Mutex<Arc<BucketClient>>,
    counters: Arc<BucketCounters>,
    has_last_put_failed: AtomicBool,
}

impl Bucket {
    /// Creates the client, without sending a request.
    ///
    /// # Errors
    /// The settings are invalid, or the CA certificates cannot be read.
    pub fn open(settings: &BucketSettings, supervisor: &Supervisor) -> Result<Self, BucketError> {
        let counters = Arc::default();
        let client = connect::client(settings, &counters, supervisor)?;
        Ok(Self {
            settings: settings.clone(),
            client: Mutex::new(Arc::new(client)),
            counters,
            has_last_put_failed: false.into(),
        })
    }

    /// Uses another implementation in place of S3.
    pub fn with_store(settings: BucketSettings, store: Arc<dyn ObjectStore>) -> Self {
        Self {
            settings,
            client: Mutex::new(Arc::new(BucketClient {
                store,
                credentials: None,
                builder: None,
            })),
            counters: Arc::default(),
            has_last_put_failed: false.into(),
        }
    }

    /// Uses these credentials from now on.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn set_credentials(
        &self,
        credentials: BucketCredentials,
        supervisor: &Supervisor,
    ) -> Result<(), BucketError> {
        let client = connect::client(
            &BucketSettings {
                credentials,
                ..self.settings.clone()
            },
            &self.counters,
            supervisor,
        )?;
        *self.client.lock() = Arc::new(client);
        Ok(())
    }

    /// Returns the bucket and the prefix as a URL. It leaves out the endpoint, which may change.
    pub fn location(&self) -> String {
        format!("s3://{}/{}", self.settings.name, self.path(""))
            .trim_end_matches('/')
            .to_owned()
    }

    /// Returns the totals of the requests.
    pub fn counters(&self) -> &BucketCounters {
        &self.counters
    }

    fn client(&self) -> Arc<BucketClient> {
        Arc::clone(&self.client.lock())
    }

    fn path(&self, key: &str) -> Path {
        format!("{}/{key}", self.settings.prefix).into()
    }

    /// The future is boxed, so that its callers need not compile the client.
    fn request<'a, T>(
        &'a self,
        work: impl Future<Output = object_store::Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T, BucketError>> {
        Box::pin(async move { work.await.map_err(|error| self.describe(&error)) })
    }

    fn describe(&self, error: &object_store::Error) -> BucketError {
        let request = failed_request(error);
        let code = request.and_then(RetryError::body).and_then(error_code);
        let setting = match code {
            Some("NoSuchKey" | "InvalidRange") => return BucketError::Missing,
            None if matches!(error, object_store::Error::NotFound { .. }) && request.is_none() => {
                return BucketError::Missing;
            }
            Some("NoSuchBucket" | "InvalidBucketName") => "leveret.tier.bucket",
            Some("InvalidAccessKeyId") => "leveret.tier.access_key_id",
            Some("SignatureDoesNotMatch") => "leveret.tier.secret_access_key",
            Some("AuthorizationHeaderMalformed" | "PermanentRedirect") => "leveret.tier.region",
            Some("NotImplemented") => "leveret.tier.encryption",
            Some("AccessDenied") => "the permissions of the credentials",
            _ => "",
        };
        let check = match code {
            _ if !setting.is_empty() => setting,
            Some(_) => "the S3 server",
            None if self.settings.proxy.is_some() => {
                "leveret.tier.proxy, leveret.tier.endpoint and the S3 server"
            }
            None => "leveret.tier.endpoint and the S3 server",
        };
        self.counters.errors.fetch_add(1, Relaxed);
        let (url, cause) = (self.settings.url(), summary(&root_cause(error)));
        let text = format!("a request to {url} has failed ({cause}); check {check}");
        match setting.is_empty() {
            true => BucketError::Unavailable(text),
            false => BucketError::Failed(text),
        }
    }

    /// Writes an object. The server verifies its MD5 digest.
    pub fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), BucketError>> {
        self.request(async move {
            let store = self.client().store_for_upload(bytes.clone()).await?;
            let result = store.put(&self.path(key), bytes.into()).await;
            self.has_last_put_failed.store(result.is_err(), Relaxed);
            result.map(drop)
        })
    }

    /// Reads a part of an object. The result is shorter if the object ends within the range.
    pub fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, BucketError>> {
        self.request(async move { self.client().store.get_range(&self.path(key), range).await })
    }

    /// Has the server copy an object.
    pub fn copy<'a>(
        &'a self,
        from: &'a str,
        to: &'a str,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        self.request(async move {
            let store = self.client().store_for_copy()?;
            store.copy(&self.path(from), &self.path(to)).await
        })
    }

    /// Deletes objects, whether or not they exist.
    ///
    /// If the server refuses to delete them together, they are deleted one by one. Servers without `DeleteObjects` differ in their
    /// errors, so any refusal counts.
    pub fn delete(&self, keys: &[String]) -> BoxFuture<'_, Result<(), BucketError>> {
        let paths = Vec::from_iter(keys.iter().map(|key| self.path(key)));
        Box::pin(async move {
            let (client, paths) = (self.client(), || {
                stream::iter(paths.clone()).map(Ok).boxed()
            });
            let together = client.store.delete_stream(paths()).map_ok(drop);
            let store = match together.try_collect().await {
                Ok(()) => return Ok(()),
                Err(error) if is_outage(&error) => Err(error),
                Err(_) => client.store_for_single_deletions(),
            };
            let store = store.map_err(|error| self.describe(&error))?;
            let mut results = store.delete_stream(paths());
            while let Some(result) = results.next().await {
                match result.map_err(|error| self.describe(&error)) {
                    // Unlike Amazon S3, some servers report a missing object.
                    Ok(_) | Err(BucketError::Missing) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }

    /// Returns each object in a directory and its subdirectories, with its key below that directory and its size.
    pub fn list(&self, directory: &str) -> BoxFuture<'_, Result<Vec<(String, u64)>, BucketError>> {
        let path = self.path(directory);
        let (objects, depth) = (self.client().store.list(Some(&path)), path.parts().count());
        let below = move |key: Path| Path::from_iter(key.parts().skip(depth)).into();
        self.request(
            objects
                .map_ok(move |one| (below(one.location), one.size))
                .try_collect(),
        )
    }

    /// Checks the endpoint, the bucket's name and the credentials. It writes an object only if the last write has failed.
    pub fn probe(&self) -> BoxFuture<'_, Result<(), BucketError>> {
        let credentials = self.client().credentials.clone();
        Box::pin(async move {
            if let Some(source) = credentials
                && let Err(error) = source.get_credential().await
            {
                let cause = summary(&root_cause(&error));
                return Err(BucketError::Failed(format!(
                    "the node cannot get credentials for the bucket ({cause}); check leveret.tier.credentials and their source"
                )));
            }
            if self.has_last_put_failed.load(Relaxed) {
                self.probe_writes().await?;
            }
            self.list("probe").await.map(drop)
        })
    }

    /// Writes an empty object, and deletes it.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn probe_writes(&self) -> Result<(), BucketError> {
        const KEY: &str = "probe/write";
        self.put(KEY, Bytes::new()).await?;
        self.delete(&[KEY.to_owned()]).await
    }
}
