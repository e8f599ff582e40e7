//! The bindings of an `x-jms-topic` exchange. Each has a selector, and its binding key is ignored.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::FieldTable;
use leveret_amqp::value::as_text;
use leveret_amqp10_codec::filter::JmsSelector;
use leveret_base::BrokerError;

use super::Target;
use crate::precondition;

const SELECTOR: &str = "rjms_erlang_selector";

/// Each selector, by its binding's destination, key and encoded arguments.
pub(crate) type SelectorBindings = BTreeMap<(Target, String, Vec<u8>), Arc<JmsSelector>>;

pub(crate) fn binding_selector(arguments: &FieldTable) -> Result<JmsSelector, BrokerError> {
    let selector = arguments
        .inner()
        .get(SELECTOR)
        .and_then(as_text)
        .and_then(JmsSelector::parse);
    selector.ok_or_else(|| {
        precondition(format!(
            "cannot parse selector: '{SELECTOR}' is missing, invalid or too large"
        ))
    })
}
