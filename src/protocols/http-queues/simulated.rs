//! SQS requests for the simulated cluster, which has no sockets. Compiled only with the feature `sim`.
//!
//! A request is signed as an SDK would sign it, and is then answered by the same function as a request from a listener.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::http::Request;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use ring::hmac::{HMAC_SHA256, Key, sign};

use super::listener::dispatch_request;
use super::sigv4::sha256;
use super::wire::QueueRequest;
use super::{QueueApi, QueuesOptions};
use leveret_core::Broker;
use leveret_http::ClusterServices;
use leveret_pubsub::push::{PushOptions, PushService, TrustedRoots};

const HOST: &str = "simulated";
const ALGORITHM: &str = "AWS4-HMAC-SHA256";

impl QueueApi {
    /// Creates the handlers of a simulated node with default options. They have no listener and push no messages.
    #[must_use]
    pub fn simulated(node: &Arc<Broker>, services: Box<dyn ClusterServices>) -> Option<Arc<Self>> {
        let trust = TrustedRoots::read(None).ok()?;
        let pushes = PushService::new(
            Arc::clone(node),
            PushOptions::default(),
            trust,
            Arc::default(),
        );
        let options = QueuesOptions::default();
        Some(Self::new(Arc::clone(node), services, pushes, options))
    }

    /// Answers an SQS action in the JSON protocol with a status and a body. `date` is the value of `X-Amz-Date`.
    pub async fn simulated_sqs(
        self: Arc<Self>,
        (key, secret): (&str, &str),
        date: &str,
        action: &str,
        body: String,
    ) -> Option<(u16, Bytes)> {
        let scope = format!("{}/us-east-1/sqs/aws4_request", date.get(..8)?);
        let canonical = format!(
            "POST\n/\n\nhost:{HOST}\n\nhost\n{}",
            sha256(body.as_bytes())
        );
        let signed = [ALGORITHM, date, &scope, &sha256(canonical.as_bytes())].join("\n");
        let mut signature = format!("AWS4{secret}").into_bytes();
        for part in scope.split('/').chain([signed.as_str()]) {
            let tag = sign(&Key::new(HMAC_SHA256, &signature), part.as_bytes());
            signature = tag.as_ref().to_vec();
        }
        let authorization = format!(
            "{ALGORITHM} Credential={key}/{scope}, SignedHeaders=host, Signature={}",
            HEXLOWER.encode(&signature)
        );
        let request = Request::post("/")
            .header("host", HOST)
            .header("x-amz-date", date)
            .header("x-amz-target", format!("AmazonSQS.{action}"))
            .header("authorization", authorization);
        let (parts, ()) = request.body(()).ok()?.into_parts();
        let peer = (Ipv4Addr::LOCALHOST, 1).into();
        let response =
            dispatch_request(self, QueueRequest::new(parts, body.into(), "http", peer)).await;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        Some((status, body.ok()?))
    }
}
