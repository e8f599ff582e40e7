//! Management API operations that the SQS and CMQ front ends use: queue statistics and shovels.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use crate::api::link::shovels;
use crate::api::message::history::SampleRanges;
use crate::api::message::peek;
use crate::api::node::node_query::{EndedShovelsQuery, ShovelRestart, ShovelsQuery};
use crate::api::node::peers;
use crate::api::queue::queue_stats;
use crate::api::topology::policies;
use crate::api::web::auth::ApiUser;
use crate::api::web::error::ApiError;
use crate::api::web::request::ApiRequest;
use crate::api::{Api, Context};
use leveret_base::Timestamp;
use leveret_http::{ClusterServices, ShovelRefused, ShovelResult, TimeLimits};
use leveret_queue::set::QueueStats;
use leveret_shovel::COMPONENT;
use leveret_topology::QueueRecord;

/// Returns the operations of `api` that other front ends use.
pub fn cluster_services(api: &Arc<Api>) -> Box<dyn ClusterServices> {
    Box::new(ApiServices(Arc::clone(api)))
}

struct ApiServices(Arc<Api>);

impl ClusterServices for ApiServices {
    fn time_limits(&self) -> TimeLimits {
        self.0.time_limits()
    }

    fn queue_stats<'a>(&'a self, queues: &'a [QueueRecord]) -> BoxFuture<'a, Vec<QueueStats>> {
        Box::pin(stats_of_queues(&self.0, queues))
    }

    fn oldest_ready_time<'a>(&'a self, queue: &'a QueueRecord) -> BoxFuture<'a, Option<Timestamp>> {
        Box::pin(oldest_ready_time(&self.0, queue))
    }

    fn start_shovel<'a>(
        &'a self,
        vhost: &'a str,
        name: &'a str,
        definition: &'a Value,
    ) -> BoxFuture<'a, Result<(), ShovelRefused>> {
        Box::pin(async move {
            let started = start_shovel(&self.0, vhost, name, definition).await;
            started.map_err(|error| ShovelRefused(error.reason.to_string()))
        })
    }

    fn shovel_status<'a>(&'a self, vhost: &'a str, name: &'a str) -> BoxFuture<'a, Option<Value>> {
        Box::pin(shovel_status(&self.0, vhost, name))
    }

    fn shovel_result<'a>(
        &'a self,
        vhost: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Option<ShovelResult>> {
        Box::pin(shovel_result(&self.0, vhost, name))
    }

    fn unavailable_reason(&self) -> Option<String> {
        crate::api::node::health::unavailable_reason(&context(&self.0, ApiUser::operator()))
    }

    fn stop_shovel<'a>(&'a self, vhost: &'a str, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(stop_shovel(&self.0, vhost, name))
    }
}

/// Creates a context for an operation that has no HTTP request.
pub(super) fn context(api: &Arc<Api>, caller: ApiUser) -> Context {
    Context {
        api: Arc::clone(api),
        request: ApiRequest {
            method: axum::http::Method::GET,
            path: Vec::new(),
            query: Default::default(),
            headers: Default::default(),
            body: Vec::new(),
        },
        vhost: None,
        caller,
        peer: std::net::Ipv4Addr::LOCALHOST.into(),
        ranges: SampleRanges::default(),
        unreachable_nodes: Default::default(),
        warnings: Default::default(),
    }
}

async fn stats_of_queues(api: &Arc<Api>, queues: &[QueueRecord]) -> Vec<QueueStats> {
    let summary = queue_stats::of_records(&context(api, ApiUser::operator()), queues).await;
    summary.into_iter().map(|summary| summary.stats).collect()
}

async fn oldest_ready_time(api: &Arc<Api>, queue: &QueueRecord) -> Option<Timestamp> {
    peek::oldest(&context(api, ApiUser::operator()), queue).await
}

async fn start_shovel(
    api: &Arc<Api>,
    vhost: &str,
    name: &str,
    value: &Value,
) -> Result<(), ApiError> {
    let context = context(api, ApiUser::operator());
    let defined = || shovels::stored(&context, vhost, name).ok();
    let before = defined();
    let commands = policies::parameter_commands(COMPONENT, vhost, name, value)?;
    for command in commands {
        context.change_settings(command).await?;
    }
    if before.is_some() && before == defined() {
        // Restart only an unchanged definition. A new or changed shovel starts by itself, and may already have consumed messages.
        let request = ShovelRestart {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
        };
        peers::ask_all(&context, request).await;
    }
    Ok(())
}

async fn shovel_status(api: &Arc<Api>, vhost: &str, name: &str) -> Option<Value> {
    let context = context(api, ApiUser::operator());
    shovels::stored(&context, vhost, name).ok()?;
    let mut rows = peers::ask_rows(&context, ShovelsQuery {}).await.into_iter();
    let row = rows.find(|row| row.vhost == vhost && row.name == name);
    // No node lists a shovel that is defined but has not started yet.
    Some(row.map_or_else(|| json!({"state": "starting"}), |row| json!(row)))
}

async fn shovel_result(api: &Arc<Api>, vhost: &str, name: &str) -> Option<ShovelResult> {
    let mut rows = peers::ask_rows(&context(api, ApiUser::operator()), EndedShovelsQuery {}).await;
    rows.retain(|row| row.vhost == vhost && row.name == name);
    let last = rows.into_iter().max_by_key(|row| row.ended_at);
    last.map(|row| ShovelResult {
        ended_at: Timestamp(row.ended_at),
        stopped: row.stopped,
        forwarded: row.forwarded,
        skipped: row.skipped,
    })
}

async fn stop_shovel(api: &Arc<Api>, vhost: &str, name: &str) {
    let delete = policies::parameter_deletion(COMPONENT, vhost, name);
    let deleted = context(api, ApiUser::operator())
        .change_settings(delete)
        .await;
    if deleted.is_err() {
        tracing::warn!(
            vhost,
            name,
            "could not delete a shovel; it is still defined"
        );
    }
}
