//! Pausing and resuming a queue's deliveries, with the routes of LavinMQ. Requires the configure permission.

use crate::api::web::error::ApiError;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_control::PauseError;
use leveret_topology::{Permission, QueueRecord, Resource};

/// `PUT queues/VHOST/QUEUE/pause`.
pub async fn pause(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    change(context, vhost, name, true).await
}

/// `PUT queues/VHOST/QUEUE/resume`.
pub async fn resume(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    change(context, vhost, name, false).await
}

async fn change(context: &Context, vhost: &str, name: &str, paused: bool) -> HandlerResult {
    let user = &context.caller.principal;
    let queue = context.read_topology(|topology| {
        let record = topology
            .queue(vhost, name)
            .ok_or_else(ApiError::not_found)?;
        topology.access(user).check_permission(
            vhost,
            Resource::Queue(name),
            Permission::Configure,
        )?;
        record.check_not_delayed_queue()?;
        Ok::<_, ApiError>(record.clone())
    })?;
    set_paused(context, &queue, paused).await?;
    Ok(ApiResponse::NoContent)
}

/// Pauses or resumes a queue, and waits until that is in effect. The caller must already have been authorised.
pub async fn set_paused(
    context: &Context,
    queue: &QueueRecord,
    paused: bool,
) -> Result<(), ApiError> {
    let Err(error) = context.node().cluster.pause_queue(queue.id, paused).await else {
        return Ok(());
    };
    let action = if paused { "pause" } else { "resume" };
    let reason = format!("cannot {action} {}: {error}", queue.title());
    Err(match error {
        PauseError::Deleted => ApiError::not_found(),
        PauseError::NoTopology | PauseError::SetUnavailable(_) => ApiError::unavailable(&reason),
    })
}
