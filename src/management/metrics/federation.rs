//! Metrics of the federation links on this node. Nothing is written if there are none.

use super::MetricsState;
use super::text::{MetricsWriter, labels};
use leveret_federation::LinkView;

pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let links = state.api.federation.all();
    if links.is_empty() {
        return;
    }
    text.raw_family("rabbitmq_federation_links", "Number of federation links");
    for status in ["starting", "running", "error"] {
        text.sample(
            &labels(&[("status", status)]),
            links
                .iter()
                .filter(|link| link.progress.state.name() == status)
                .count(),
        );
    }
    let families: [(&str, &str, fn(&LinkView) -> Option<u64>); 2] = [
        (
            "leveret_federation_link_lag_messages",
            "Messages that wait at a link's upstream or are in flight",
            |link| link.progress.lag,
        ),
        (
            "leveret_federation_link_forwarded_total",
            "Messages that a link has forwarded",
            |link| Some(link.progress.forwarded),
        ),
    ];
    for (name, help, value) in families {
        text.raw_family(name, help);
        for (key, value) in links
            .iter()
            .filter_map(|link| Some((&link.definition.key, value(link)?)))
        {
            let id = key.id();
            text.sample(
                &labels(&[
                    ("vhost", &key.vhost),
                    ("type", key.kind.name()),
                    ("name", &key.name),
                    ("upstream", &key.upstream),
                    ("id", &id),
                ]),
                value,
            );
        }
    }
}
