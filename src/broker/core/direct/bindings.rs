//! Changes many bindings of queues at once, so that they share log entries.

use futures_util::future::join_all;

use leveret_base::{BrokerError, ErrorCode};
use leveret_client::BindingRequest;

use crate::direct::DirectClient;

/// Bindings that are added (`true`) or removed in order, until one fails.
pub type BindingChange = Vec<(BindingRequest, bool)>;

impl DirectClient {
    /// Applies independent changes, and returns their results once every node routes by them. With `stops_at_refusal`, a missing permission
    /// also fails all later changes.
    pub async fn change_bindings(
        &self,
        changes: Vec<BindingChange>,
        stops_at_refusal: bool,
    ) -> Vec<Result<(), BrokerError>> {
        let (mut started, mut refusal) = (Vec::new(), None::<BrokerError>);
        // A binding that exists now may be removed before its turn.
        let only_adds = changes.iter().flatten().all(|(_, binds)| *binds);
        for change in changes {
            let authorize = async {
                refusal.clone().map_or(Ok(()), Err)?;
                let mut commands = Vec::new();
                for (request, binds) in change {
                    let command = self.0.authorize_binding(request, true, only_adds).await?;
                    commands.extend(command.map(|command| (command, binds)));
                }
                Ok::<_, BrokerError>(commands)
            };
            let commands = authorize.await;
            refusal = commands
                .as_ref()
                .err()
                .filter(|error| stops_at_refusal && error.code == ErrorCode::AccessRefused)
                .cloned();
            started.push(async move {
                for (command, binds) in commands? {
                    self.0.change_binding(command, binds).await?;
                }
                Ok(())
            });
        }
        let results = join_all(started).await;
        self.0.node.await_visible_changes().await;
        results
    }
}
