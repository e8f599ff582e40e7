//! The table of the runtime parameters and the global parameters.

pub(crate) mod runners;

use std::collections::BTreeMap;

use crate::table::TableValue;
use crate::table::text;
use crate::{Parameter, ParameterKey, Runners};
use leveret_amqp::AMQPValue;
use leveret_base::NodeId;
use leveret_base::coding::{CodecError, Map, Plain, Reader, Stored};
use leveret_base::fields;

/// The parameters, and the nodes that run them.
#[derive(Debug, Default)]
pub struct ParameterTable {
    /// Runtime parameters by component, vhost and name.
    parameters: BTreeMap<ParameterKey, Parameter>,
    globals: BTreeMap<String, AMQPValue>,
    runners: Runners,
}

impl ParameterTable {
    /// The global parameter that names the cluster.
    pub const CLUSTER_NAME: &'static str = "cluster_name";

    /// Runtime parameters: (component, vhost, name), value.
    pub fn parameters(&self) -> impl Iterator<Item = (&(String, String, String), &Parameter)> {
        self.parameters.iter()
    }

    /// Returns the runtime parameters of one component, ordered by vhost and name.
    pub fn parameters_of(
        &self,
        component: &'static str,
    ) -> impl Iterator<Item = (&(String, String, String), &Parameter)> {
        let first = (component.to_owned(), String::new(), String::new());
        let from = self.parameters.range(first..);
        from.take_while(move |((key_component, ..), _)| key_component == component)
    }

    /// Returns a component's runtime parameters in one vhost whose names start with `prefix`, ordered by name.
    pub fn parameters_with_prefix<'a>(
        &'a self,
        component: &'a str,
        vhost: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Parameter)> {
        let first = (component.to_owned(), vhost.to_owned(), prefix.to_owned());
        let from = self.parameters.range(first..);
        from.map_while(move |((key_component, key_vhost, name), value)| {
            let is_match =
                key_component == component && key_vhost == vhost && name.starts_with(prefix);
            is_match.then_some((name.as_str(), value))
        })
    }

    /// A runtime parameter.
    #[must_use]
    pub fn parameter(&self, component: &str, vhost: &str, name: &str) -> Option<&Parameter> {
        let key = (component.to_owned(), vhost.to_owned(), name.to_owned());
        self.parameters.get(&key)
    }

    /// Global parameters.
    pub fn globals(&self) -> impl Iterator<Item = (&str, &AMQPValue)> {
        self.globals.iter().map(|(name, value)| (&**name, value))
    }

    /// A global parameter.
    #[must_use]
    pub fn global(&self, name: &str) -> Option<&AMQPValue> {
        self.globals.get(name)
    }

    /// Returns the node that was assigned to run a runtime parameter. That node may have left the cluster since.
    #[must_use]
    pub fn runner_of(&self, parameter: &ParameterKey) -> Option<NodeId> {
        self.runners.0.get(parameter).copied()
    }

    /// Stores a runtime parameter, or with `None` deletes it.
    pub(crate) fn set_parameter(&mut self, key: ParameterKey, value: Option<Parameter>) {
        match value {
            Some(value) => self.parameters.insert(key, value),
            None => self.parameters.remove(&key),
        };
    }

    /// Stores a global parameter, or with `None` deletes it.
    pub(crate) fn set_global(&mut self, name: String, value: Option<AMQPValue>) {
        match value {
            Some(value) => self.globals.insert(name, value),
            None => self.globals.remove(&name),
        };
    }

    pub(crate) fn forget_vhost(&mut self, name: &str) {
        self.parameters.retain(|(_, vhost, _), _| vhost != name);
    }

    /// Adds assignments, and drops those of deleted parameters.
    pub(crate) fn assign_runners(&mut self, runners: Runners) {
        self.runners.0.extend(runners.0);
        self.runners
            .0
            .retain(|key, _| self.parameters.contains_key(key));
    }

    pub(crate) fn encode_runners(&self, out: &mut Vec<u8>) {
        self.runners.put(out);
    }

    pub(crate) fn decode_runners(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        self.runners = Stored::get(reader)?;
        Ok(())
    }

    /// The cluster's name, if it was set.
    #[must_use]
    pub fn cluster_name(&self) -> Option<String> {
        let name = text(self.global(Self::CLUSTER_NAME)?)?;
        Some(String::from_utf8_lossy(name).into_owned())
    }
}

fields!(ParameterTable { parameters as Map<Plain, TableValue>, globals as Map<Plain, TableValue> } + { runners });

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn prefix_selects_within_one_component_and_vhost() {
        let mut table = ParameterTable::default();
        for key in [
            ["a", "v", "xy"],
            ["b", "v", "w"],
            ["b", "v", "xy"],
            ["b", "v", "xz"],
            ["b", "w", "xy"],
        ] {
            table.set_parameter(key.map(str::to_owned).into(), Some(AMQPValue::Void));
        }
        assert!(
            table
                .parameters_with_prefix("b", "v", "x")
                .map(|(name, _)| name)
                .eq(["xy", "xz"])
        );
        table.forget_vhost("v");
        assert_eq!(table.parameters_of("b").count(), 1);
    }
}
