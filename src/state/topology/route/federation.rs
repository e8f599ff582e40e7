//! The upstream's side of exchange federation: the exchange type `x-federation-upstream` and its hop limit (feature level 6).

use leveret_amqp::{AMQPValue, FieldTable, RawProperties};

use crate::table::{integer, lookup, text};

/// The header to which each link prepends a table that describes its upstream.
pub const RECEIVED_FROM: &str = "x-received-from";
pub(crate) const MAX_HOPS: &str = "x-max-hops";

/// Decides whether a message may cross one more link, to a downstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HopLimit {
    /// The number of links that a message may cross.
    pub max_hops: i64,
    /// The downstream's cluster name.
    pub cluster_name: Vec<u8>,
    /// The downstream's vhost.
    pub vhost: Vec<u8>,
}

impl HopLimit {
    /// Reads the arguments of an `x-federation-upstream` exchange.
    pub(crate) fn from_arguments(arguments: &FieldTable) -> Self {
        let name = |key| {
            lookup(arguments, key)
                .and_then(text)
                .unwrap_or_default()
                .to_vec()
        };
        Self {
            max_hops: lookup(arguments, MAX_HOPS).and_then(integer).unwrap_or(1),
            cluster_name: name("x-downstream-name"),
            vhost: name("x-downstream-vhost"),
        }
    }

    /// Returns whether a message is below the hop limit, and has not come from the downstream.
    #[must_use]
    pub fn allows(&self, properties: &RawProperties) -> bool {
        let Some(AMQPValue::FieldArray(hops)) = properties.header(RECEIVED_FROM.as_bytes()) else {
            return true;
        };
        let hops = hops.as_slice();
        let is_below_limit = i64::try_from(hops.len()).is_ok_and(|count| count < self.max_hops);
        is_below_limit && !names_site(hops, &self.cluster_name, &self.vhost)
    }
}

/// Returns whether an entry of `x-received-from` or `x-bound-from` names this cluster and vhost.
#[must_use]
pub fn names_site(entries: &[AMQPValue], cluster_name: &[u8], vhost: &[u8]) -> bool {
    entries.iter().any(|entry| {
        let AMQPValue::FieldTable(entry) = entry else {
            return false;
        };
        let field = |key| lookup(entry, key).and_then(text);
        field("cluster-name") == Some(cluster_name) && field("vhost") == Some(vhost)
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::value::{long_string, table};

    #[test]
    fn a_message_stops_at_the_hop_limit_and_does_not_return_to_a_site() {
        let limit = HopLimit {
            max_hops: 2,
            cluster_name: b"paris".to_vec(),
            vhost: b"/".to_vec(),
        };
        let hop = |name, vhost| {
            AMQPValue::FieldTable(table([
                ("cluster-name", long_string(name)),
                ("vhost", long_string(vhost)),
            ]))
        };
        let allows = |hops: Vec<AMQPValue>| {
            limit.allows(
                &RawProperties::default()
                    .with_headers_set(&[(RECEIVED_FROM, AMQPValue::FieldArray(hops.into()))]),
            )
        };
        assert!(limit.allows(&RawProperties::default()));
        assert!(
            allows(vec![hop("rome", "/")])
                && allows(vec![hop("paris", "other")])
                && allows(vec![AMQPValue::Void])
        );
        assert!(!allows(vec![hop("paris", "/")]));
        assert!(!allows(vec![hop("rome", "/"), hop("oslo", "/")]));
    }
}
