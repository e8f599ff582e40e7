//! Decides which bindings of a local exchange a link repeats at its upstream.

use std::collections::BTreeMap;

use leveret_amqp::value::{as_int, long_string, table, table_to_bytes};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::{BindingRef, names_site};

/// The binding argument to which each link prepends a table that describes its downstream.
const BOUND_FROM: &str = "x-bound-from";

/// The arguments of each upstream binding, by its key and its encoded arguments. Equal local bindings share one entry.
pub(crate) type UpstreamBindings = BTreeMap<(String, Vec<u8>), FieldTable>;

/// The two ends of an exchange link.
pub(crate) struct Propagation {
    /// The downstream's cluster name and vhost.
    pub downstream: [String; 2],
    /// The upstream's cluster name and vhost.
    pub upstream: [String; 2],
    /// `VHOST:EXCHANGE SUFFIX`, of the downstream.
    pub exchange: String,
    pub max_hops: i64,
}

impl Propagation {
    pub fn upstream_bindings<'a>(
        &self,
        local: impl Iterator<Item = BindingRef<'a>>,
    ) -> UpstreamBindings {
        let binding = |binding: BindingRef<'_>| {
            let arguments = self.arguments(binding.arguments())?;
            Some((
                (
                    binding.routing_key.to_owned(),
                    table_to_bytes(&arguments).ok()?,
                ),
                arguments,
            ))
        };
        local.filter_map(binding).collect()
    }

    /// Returns the arguments for the upstream, or `None` if the binding has reached its hop limit or came from there.
    fn arguments(&self, mut arguments: FieldTable) -> Option<FieldTable> {
        let earlier = arguments
            .inner()
            .get(BOUND_FROM)
            .and_then(AMQPValue::as_array);
        let mut entries = earlier
            .map(|entries| entries.as_slice().to_vec())
            .unwrap_or_default();
        let remaining = entries
            .first()
            .and_then(|first| as_int(first.as_field_table()?.inner().get("hops")?));
        let hops = remaining.map_or(self.max_hops, |hops| {
            self.max_hops.min(hops.saturating_sub(1))
        });
        if hops <= 0
            || names_site(
                &entries,
                self.upstream[0].as_bytes(),
                self.upstream[1].as_bytes(),
            )
        {
            return None;
        }
        let entry = table([
            ("cluster-name", long_string(&self.downstream[0])),
            ("vhost", long_string(&self.downstream[1])),
            ("exchange", long_string(&self.exchange)),
            (
                "hops",
                AMQPValue::ShortInt(i16::try_from(hops).unwrap_or(i16::MAX)),
            ),
        ]);
        entries.insert(0, AMQPValue::FieldTable(entry));
        arguments.insert(BOUND_FROM.into(), AMQPValue::FieldArray(entries.into()));
        Some(arguments)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn link(downstream: &str, upstream: &str, max_hops: i64) -> Propagation {
        let site = |name: &str| [name.to_owned(), "/".to_owned()];
        Propagation {
            downstream: site(downstream),
            upstream: site(upstream),
            exchange: "/:x A".to_owned(),
            max_hops,
        }
    }

    #[test]
    fn a_binding_travels_max_hops_links_and_never_back() {
        let at_b = link("a", "b", 2).arguments(FieldTable::default()).unwrap();
        assert_eq!(link("b", "a", 9).arguments(at_b.clone()), None);
        let at_c = link("b", "c", 9).arguments(at_b).unwrap();
        assert_eq!(link("c", "d", 9).arguments(at_c), None);
    }
}
