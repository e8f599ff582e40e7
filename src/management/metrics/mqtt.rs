//! Metrics of the cluster's MQTT sessions and retained messages. Every node reports the same values.

use super::MetricsState;
use super::text::MetricsWriter;

const FAMILIES: [(&str, &str); 3] = [
    (
        "leveret_mqtt_sessions",
        "MQTT sessions in the cluster, with or without a connection",
    ),
    (
        "leveret_mqtt_retained_messages",
        "Retained MQTT messages in the cluster",
    ),
    (
        "leveret_mqtt_retained_bytes",
        "Size of the retained MQTT messages in the cluster",
    ),
];

pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let totals = state.api.mqtt.totals();
    for ((name, help), value) in FAMILIES.into_iter().zip(totals) {
        text.raw_single(name, help, value as f64);
    }
}
