//! Pausing and resuming a queue's deliveries, with the routes of LavinMQ. Requires the configure permission.

use super::error::ApiError;
use super::{ApiResponse, Context, HandlerResult};
use leveret_cluster::PauseError;
use leveret_topology::{Permission, Resource};

/// `PUT queues/VHOST/QUEUE/pause`.
pub async fn pause(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    set_paused(context, vhost, name, true).await
}

/// `PUT queues/VHOST/QUEUE/resume`.
pub async fn resume(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    set_paused(context, vhost, name, false).await
}

async fn set_paused(context: &Context, vhost: &str, name: &str, paused: bool) -> HandlerResult {
    let (cluster, user) = (&context.node().cluster, &context.caller.principal);
    let (queue, title) = cluster.topology().read(|topology| {
        let record = topology
            .queue(vhost, name)
            .ok_or_else(ApiError::not_found)?;
        topology.access(user).check_permission(
            vhost,
            Resource::Queue(name),
            Permission::Configure,
        )?;
        record.check_not_delayed_queue()?;
        Ok::<_, ApiError>((record.id, record.title()))
    })?;
    let Err(error) = cluster.pause_queue(queue, paused).await else {
        return Ok(ApiResponse::NoContent);
    };
    let action = if paused { "pause" } else { "resume" };
    let reason = format!("cannot {action} {title}: {error}");
    Err(match error {
        PauseError::NotUpgraded => ApiError::bad_request(reason),
        PauseError::Deleted => ApiError::not_found(),
        PauseError::NoTopology | PauseError::SetUnavailable(_) => ApiError::unavailable(&reason),
    })
}
