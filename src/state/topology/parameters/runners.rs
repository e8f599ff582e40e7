//! Records which node runs the work that a runtime parameter defines, such as a shovel (feature level 6).
//!
//! A record outlives its parameter until the next assignment, so their number is bounded by the parameters that existed then.

use std::collections::BTreeMap;

use leveret_base::NodeId;
use leveret_base::newtypes;

/// A runtime parameter's component, vhost and name.
pub type ParameterKey = (String, String, String);

/// The node that runs each of some runtime parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runners(pub BTreeMap<ParameterKey, NodeId>);

newtypes!(Runners);
