//! Metrics of load-based scheduling and failover.

use super::MetricsState;
use super::text::{MetricsWriter, labels};
use leveret_control::{SetCondition, SetState};

/// Writes the scheduling metrics, which are the same on every endpoint that has them.
pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let cluster = &state.node.cluster;
    let (sets, led) = (cluster.reports().set_conditions(), cluster.led_sets());
    let label = |one: &SetCondition| labels(&[("set", &one.set.to_string())]);
    let help = "Average utilisation of a broker set that this node leads; 1 is fully utilised";
    text.raw_family("leveret_set_utilisation_ratio", help);
    for one in sets.iter().filter(|one| led.contains(&one.set)) {
        if let Some(load) = one.load {
            text.sample(&label(one), load.utilisation as f64 / 100.0);
        }
    }
    let help = "1 if the controller has marked the broker set as unavailable";
    text.raw_family("leveret_set_unavailable", help);
    for one in &sets {
        text.sample(&label(one), u8::from(one.state == SetState::Unavailable));
    }
    let help = "Decisions that this node has made as the controller";
    text.raw_single(
        "leveret_controller_decisions_total",
        help,
        cluster.load().decisions_made(),
    );
}
