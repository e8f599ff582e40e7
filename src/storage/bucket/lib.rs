//! The client of the S3 bucket for tiered storage. Every request has a deadline, and no error contains a secret.

mod connect;
mod settings;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;

use leveret_runtime::Supervisor;

pub use object_store;
pub use settings::{BucketCredentials, BucketEncryption, BucketSettings};

const CAUSE_CHARS_MAX: usize = 200;

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket exists, and lacks the object or the requested part of it.
    #[error("the object is missing or too short")]
    Missing,
    /// Any other failure. The text names the bucket, and the setting that may be wrong.
    #[error("{0}")]
    Failed(String),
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
    store: Mutex<Arc<dyn ObjectStore>>,
    counters: Arc<BucketCounters>,
}

impl Bucket {
    /// Creates the client, without sending a request.
    ///
    /// # Errors
    /// The settings are invalid, or the CA certificates cannot be read.
    pub fn open(settings: &BucketSettings, supervisor: &Supervisor) -> Result<Self, BucketError> {
        let counters = Arc::default();
        Ok(Self {
            settings: settings.clone(),
            store: Mutex::new(connect::store(settings, &counters, supervisor)?),
            counters,
        })
    }

    /// Uses another implementation in place of S3.
    pub fn with_store(settings: BucketSettings, store: Arc<dyn ObjectStore>) -> Self {
        Self {
            settings,
            store: Mutex::new(store),
            counters: Arc::default(),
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
        *self.store.lock() = connect::store(
            &BucketSettings {
                credentials,
                ..self.settings.clone()
            },
            &self.counters,
            supervisor,
        )?;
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

    fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store.lock())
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

    /// Takes only the code of a response or the innermost cause, because a URL or a response may contain a token.
    fn describe(&self, error: &object_store::Error) -> BucketError {
        let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| {
            error.source()
        });
        let text = causes.last().map(ToString::to_string).unwrap_or_default();
        let code = text
            .split_once("<Code>")
            .and_then(|(_, rest)| rest.split('<').next());
        let check = match code {
            Some("NoSuchKey" | "InvalidRange") => return BucketError::Missing,
            None if matches!(error, object_store::Error::NotFound { .. })
                && !text.contains("status code") =>
            {
                return BucketError::Missing;
            }
            Some("NoSuchBucket" | "InvalidBucketName") => "leveret.tier.bucket",
            Some("InvalidAccessKeyId") => "leveret.tier.access_key_id",
            Some("SignatureDoesNotMatch") => "leveret.tier.secret_access_key",
            Some("AuthorizationHeaderMalformed" | "PermanentRedirect") => "leveret.tier.region",
            Some("NotImplemented") => "leveret.tier.encryption",
            Some("AccessDenied") => "the permissions of the credentials",
            Some(_) => "the S3 server",
            None => "leveret.tier.endpoint and the S3 server",
        };
        self.counters.errors.fetch_add(1, Relaxed);
        let cause: String = code
            .unwrap_or(&text)
            .chars()
            .take_while(|one| !one.is_control() && *one != '<')
            .take(CAUSE_CHARS_MAX)
            .collect();
        BucketError::Failed(format!(
            "a request to {} has failed ({cause}); check {check}",
            self.settings.url()
        ))
    }

    /// Writes an object. The server verifies its MD5 digest.
    pub fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), BucketError>> {
        self.request(async move {
            self.store()
                .put(&self.path(key), bytes.into())
                .await
                .map(drop)
        })
    }

    /// Reads a part of an object. The result is shorter if the object ends within the range.
    pub fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, BucketError>> {
        self.request(async move { self.store().get_range(&self.path(key), range).await })
    }

    /// Has the server copy an object.
    pub fn copy<'a>(
        &'a self,
        from: &'a str,
        to: &'a str,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        self.request(async move { self.store().copy(&self.path(from), &self.path(to)).await })
    }

    /// Deletes objects, whether or not they exist.
    pub fn delete(&self, keys: &[String]) -> BoxFuture<'_, Result<(), BucketError>> {
        let paths: Vec<_> = keys.iter().map(|key| Ok(self.path(key))).collect();
        self.request(
            self.store()
                .delete_stream(stream::iter(paths).boxed())
                .map_ok(drop)
                .try_collect(),
        )
    }

    /// Returns the full key and the size of each object in a directory and its subdirectories.
    pub fn list(&self, directory: &str) -> BoxFuture<'_, Result<Vec<(String, u64)>, BucketError>> {
        let objects = self.store().list(Some(&self.path(directory)));
        self.request(
            objects
                .map_ok(|one| (one.location.into(), one.size))
                .try_collect(),
        )
    }

    /// Checks the endpoint, the bucket's name and the credentials, without changing anything.
    ///
    /// # Errors
    /// [`BucketError::Failed`].
    pub async fn probe(&self) -> Result<(), BucketError> {
        self.list("probe").await.map(drop)
    }
}
