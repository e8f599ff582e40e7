//! Creates and deletes the event exchange.

use std::sync::Arc;

use leveret_base::BrokerError;
use leveret_topology::{DeclareExchange, EVENT_EXCHANGE, Principal, TopologyCommand};

use crate::node::Broker;
use crate::node::caller::Caller;

impl Broker {
    /// Creates or deletes the event exchange.
    ///
    /// # Errors
    /// Its vhost does not exist, or not every node has been upgraded.
    pub async fn set_event_exchange(self: &Arc<Self>, enabled: bool) -> Result<(), BrokerError> {
        let Some(vhost) = self
            .event_vhost()
            .filter(|_| enabled != self.has_event_exchange())
        else {
            return Ok(());
        };
        let caller = Caller::new(self, Principal::operator(), vhost);
        let (vhost, name) = (vhost.to_owned(), EVENT_EXCHANGE.to_owned());
        let command = if enabled {
            TopologyCommand::DeclareExchange(DeclareExchange {
                node: self.cluster.pipe().node,
                incarnation: self.cluster.pipe().incarnation,
                ..DeclareExchange::events(&vhost)
            })
        } else {
            TopologyCommand::DeleteExchange {
                vhost,
                name,
                if_unused: false,
            }
        };
        caller.change_topology(command).await.map(drop)
    }
}

impl Caller {
    /// Creates the event exchange when an administrator first uses it, so that monitoring tools need no further setup.
    pub(crate) async fn create_event_exchange_on_use(
        &self,
        exchange: &str,
    ) -> Result<(), BrokerError> {
        let is_requested =
            exchange == EVENT_EXCHANGE && self.node.event_vhost() == Some(&*self.vhost);
        if is_requested && self.user.is_administrator() {
            self.node.set_event_exchange(true).await?;
        }
        Ok(())
    }
}
