//! The methods of a request's [`Context`] that handlers use.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use super::auth::{self, ApiUser};
use super::list;
use crate::api::{ApiError, ApiResponse, Context, HandlerResult};
use leveret_core::{Broker, DirectClient, Principal};
use leveret_topology::{QueueRecord, SettingsCommand, Topology, TopologyCommand};

impl Context {
    /// Copies the context, for work that continues after the response has started.
    pub(crate) fn fork(&self) -> Self {
        Self {
            api: Arc::clone(&self.api),
            request: self.request.clone(),
            vhost: self.vhost.clone(),
            caller: self.caller.clone(),
            peer: self.peer,
            ranges: self.ranges,
            unreachable_nodes: Mutex::default(),
            warnings: Mutex::default(),
        }
    }

    pub(crate) fn node(&self) -> &Arc<Broker> {
        &self.api.node
    }

    pub(crate) fn read_topology<T>(&self, read: impl FnOnce(&Topology) -> T) -> T {
        self.api.read_topology(read)
    }

    /// Authenticates credentials from the request's body.
    pub(crate) async fn login(&self, user: &str, password: &str) -> Result<ApiUser, ApiError> {
        if self.api.options.front.without_basic {
            return Err(ApiError::not_authorised("Not_Authorized"));
        }
        let peer = SocketAddr::new(self.peer, 0);
        let credentials = leveret_client::Credentials::Password {
            user: user.to_owned(),
            password: password.to_owned().into(),
        };
        auth::login(self.node(), credentials, peer).await
    }

    pub(crate) fn path(&self) -> Vec<&str> {
        self.request.segments()
    }

    pub(crate) fn is_method(&self, method: &str) -> bool {
        self.request.method.as_str() == method
    }

    /// Returns a handle that acts as the caller in a virtual host.
    pub(crate) fn direct(&self, vhost: &str) -> DirectClient {
        DirectClient::new(self.node(), &self.caller.principal, vhost)
    }

    /// Applies a topology command. The caller must already have been authorised.
    pub(crate) async fn change_topology(&self, command: TopologyCommand) -> Result<(), ApiError> {
        let user = Some(self.caller.principal.clone())
            .filter(|user| !user.name().is_empty())
            .unwrap_or_else(Principal::operator);
        DirectClient::new(self.node(), &user, "")
            .change_topology(command)
            .await?;
        Ok(())
    }

    /// Like [`Self::change_topology`], for a setting.
    pub(crate) async fn change_settings(&self, command: SettingsCommand) -> Result<(), ApiError> {
        self.change_topology(TopologyCommand::Settings(command))
            .await
    }

    /// Logs warnings about settings that have no effect, and adds them to the response.
    pub(crate) fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            tracing::warn!("{warning}");
            self.warnings.lock().push(warning);
        }
    }

    /// Whether the user may see the objects in a virtual host.
    pub(crate) fn can_see_objects_in(&self, vhost: &str) -> bool {
        self.caller.is_administrator() || self.has_vhost_access(vhost)
    }

    /// Whether the user may see a virtual host itself and its limits.
    pub(crate) fn can_see_vhost(&self, vhost: &str) -> bool {
        self.caller.is_monitor() || self.has_vhost_access(vhost)
    }

    pub(crate) fn has_vhost_access(&self, vhost: &str) -> bool {
        self.read_topology(|topology| topology.access(&self.caller.principal).allows_vhost(vhost))
    }

    pub(crate) fn has_vhost(&self, vhost: &str) -> bool {
        self.read_topology(|topology| topology.has_vhost(vhost))
    }

    pub(crate) fn has_user(&self, name: &str) -> bool {
        self.read_topology(|topology| topology.user_table().user(name).is_some())
    }

    /// Returns a queue's record, or fails with 404.
    pub(crate) fn find_queue(&self, vhost: &str, name: &str) -> Result<QueueRecord, ApiError> {
        let record = self.read_topology(|topology| topology.queue(vhost, name).cloned());
        record.ok_or_else(ApiError::not_found)
    }

    pub(crate) fn vhost(&self) -> Option<&str> {
        self.vhost.as_deref()
    }

    /// Returns the virtual host that a list is restricted to, by the path or the `x-vhost` header.
    pub(crate) fn vhost_filter(&self) -> Option<String> {
        let header = self
            .request
            .header("x-vhost")
            .filter(|name| !name.is_empty());
        self.vhost().or(header).map(str::to_owned)
    }

    /// Whether the request selects a virtual host for its list, and the user may see the objects in it.
    pub(crate) fn lists_vhost(&self, vhost: &str) -> bool {
        self.vhost_filter().is_none_or(|wanted| wanted == vhost) && self.can_see_objects_in(vhost)
    }

    /// Returns the virtual hosts for which [`Self::lists_vhost`] holds.
    pub(crate) fn listed_vhosts(&self) -> Vec<String> {
        let mut vhosts: Vec<String> = self
            .read_topology(|topology| topology.vhost_table().names().map(str::to_owned).collect());
        vhosts.retain(|vhost| self.lists_vhost(vhost));
        vhosts
    }

    /// Responds with 200 and an object, restricted to the requested columns.
    pub(crate) fn object_response(&self, row: Value) -> HandlerResult {
        Ok(ApiResponse::Json(list::columns(&self.request, row)))
    }

    /// Responds with 200 and an unpaginated list.
    pub(crate) fn list_response(&self, rows: Vec<Value>) -> HandlerResult {
        Ok(ApiResponse::Json(list::unpaged(&self.request, rows)?))
    }
}
