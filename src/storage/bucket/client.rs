//! Chooses the options of a request before `object_store` signs it.
//!
//! Amazon S3 refuses a request whose `Content-MD5` or `x-amz-*` header is not signed. `object_store` takes further headers only for a whole
//! store, so such a request gets a store of its own. All stores share their connections and credentials.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, HeaderValue};
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3Builder, AwsCredentialProvider};
use object_store::{ClientOptions, ObjectStore, Result};

const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

/// The stores for one set of credentials.
#[derive(Debug)]
pub(crate) struct BucketClient {
    /// The store for requests without further options.
    pub store: Arc<dyn ObjectStore>,
    /// This and the builder are `None` if another implementation takes the place of S3.
    pub credentials: Option<AwsCredentialProvider>,
    pub builder: Option<AmazonS3Builder>,
}

fn with_header(builder: AmazonS3Builder, name: HeaderName, value: HeaderValue) -> AmazonS3Builder {
    let headers = HeaderMap::from_iter([(name, value)]);
    builder.with_client_options(ClientOptions::new().with_default_headers(headers))
}

impl BucketClient {
    fn store_with(
        &self,
        options: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder,
    ) -> Result<Arc<dyn ObjectStore>> {
        Ok(match self.builder.clone() {
            Some(builder) => Arc::new(options(builder).build()?),
            None => Arc::clone(&self.store),
        })
    }

    /// Returns a store that sends the MD5 digest of `body`. Some servers accept the SHA-256 digests of `object_store` without verifying
    /// them, and it computes them on the runtime's threads.
    pub async fn store_for_upload(&self, body: Bytes) -> Result<Arc<dyn ObjectStore>> {
        if self.builder.is_none() {
            return Ok(Arc::clone(&self.store));
        }
        let digest =
            tokio::task::spawn_blocking(move || STANDARD.encode(Md5::digest(body))).await?;
        let digest =
            HeaderValue::try_from(digest).map_err(|error| object_store::Error::Generic {
                store: "S3",
                source: error.into(),
            })?;
        self.store_with(|builder| with_header(builder, CONTENT_MD5, digest))
    }

    /// Some servers refuse a copy without a length.
    pub fn store_for_copy(&self) -> Result<Arc<dyn ObjectStore>> {
        self.store_with(|builder| with_header(builder, CONTENT_LENGTH, 0.into()))
    }

    /// Returns a store that sends one request for each object.
    pub fn store_for_single_deletions(&self) -> Result<Arc<dyn ObjectStore>> {
        self.store_with(|builder| builder.with_disable_bulk_delete(true))
    }
}
