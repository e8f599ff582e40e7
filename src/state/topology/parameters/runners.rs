//! Records which node runs the work that a runtime parameter defines, such as a shovel (feature level 6).
//!
//! A record outlives its parameter until the next assignment, so their number is bounded by the parameters that existed then.

use std::collections::BTreeMap;

use bytes::BufMut;

use crate::command::CodecError;
use leveret_base::NodeId;
use leveret_base::coding::{Reader, Writer};

/// A runtime parameter's component, vhost and name.
pub type ParameterKey = (String, String, String);

/// The node that runs each of some runtime parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runners(pub BTreeMap<ParameterKey, NodeId>);

impl Runners {
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        out.put_varint(self.0.len() as u64);
        for ((component, vhost, name), node) in &self.0 {
            for text in [component, vhost, name] {
                out.put_blob(text.as_bytes());
            }
            out.put_varint(node.0);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut runners = BTreeMap::new();
        for _ in 0..reader.varint()? {
            let key = (reader.text()?, reader.text()?, reader.text()?);
            runners.insert(key, NodeId(reader.varint()?));
        }
        Ok(Self(runners))
    }
}
