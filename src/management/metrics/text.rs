//! Writes the Prometheus text format directly into one buffer. 20,000 queues produce half a million lines, and building them as objects
//! first would dominate the cost of a scrape.

use std::borrow::Borrow;
use std::fmt::{Display, Write};

/// A metric of a table: its name, help text and value for a row.
pub type Metric<R, V> = (&'static str, &'static str, fn(&R) -> V);

/// The prefix of Leveret's own metrics, for [`MetricsWriter::families`].
pub const LEVERET_PREFIX: Option<&str> = Some("leveret_");

/// Builds the text of one scrape.
#[derive(Debug)]
pub struct MetricsWriter {
    out: String,
    prefix: &'static str,
    /// The full name of the current family.
    family: String,
}

impl MetricsWriter {
    /// Creates an empty writer. `prefix` is prepended to RabbitMQ's family names.
    pub fn new(prefix: &'static str) -> Self {
        Self {
            out: String::new(),
            prefix,
            family: String::new(),
        }
    }

    /// Starts a family whose name gets the prefix.
    pub fn family(&mut self, name: &str, help: &str) {
        let full = format!("{}{name}", self.prefix);
        self.raw_family(&full, help);
    }

    /// Starts a family with exactly this name. It is a counter if its name ends with `_total`, and otherwise a gauge.
    pub fn raw_family(&mut self, name: &str, help: &str) {
        let is_counter = name.ends_with("_total");
        self.start(name, if is_counter { "counter" } else { "gauge" }, help);
    }

    /// Starts a family with exactly this name, and no declared type.
    pub fn untyped_family(&mut self, name: &str, help: &str) {
        self.start(name, "untyped", help);
    }

    fn start(&mut self, name: &str, kind: &str, help: &str) {
        name.clone_into(&mut self.family);
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
    }

    /// Writes a sample of the current family, with labels formatted by [`labels`].
    pub fn sample(&mut self, labels: &str, value: impl Display) {
        self.out.push_str(&self.family);
        if !labels.is_empty() {
            self.out.extend(["{", labels, "}"]);
        }
        self.write(format_args!(" {value}\n"));
    }

    /// Writes a family that has one sample and no labels.
    pub fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, help);
        self.sample("", value);
    }

    /// Like [`Self::single`], with exactly this name.
    pub fn raw_single(&mut self, name: &str, help: &str, value: impl Display) {
        self.raw_family(name, help);
        self.sample("", value);
    }

    /// Writes a family for each metric, with a sample for each row and its labels. `prefix` overrides the writer's prefix.
    pub fn families<R, V: Display, L: AsRef<str>, B: Borrow<R>>(
        &mut self,
        prefix: Option<&str>,
        metrics: &[Metric<R, V>],
        rows: impl Iterator<Item = (L, B)>,
    ) {
        let prefix = prefix.unwrap_or(self.prefix);
        let rows: Vec<(L, B)> = rows.collect();
        for (name, help, value) in metrics {
            self.raw_family(&format!("{prefix}{name}"), help);
            for (labels, row) in &rows {
                self.sample(labels.as_ref(), value(B::borrow(row)));
            }
        }
    }

    /// Appends text that is already formatted.
    pub fn append(&mut self, text: &str) {
        self.out.push_str(text);
    }

    fn write(&mut self, arguments: std::fmt::Arguments<'_>) {
        // Writing to a `String` does not fail.
        if self.out.write_fmt(arguments).is_err() {
            tracing::error!("failed to encode metrics");
        }
    }

    /// Returns the complete text.
    pub fn finish(self) -> String {
        self.out
    }
}

/// `a="x",b="y"`, escaped.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let mut out = String::new();
    for (name, value) in pairs {
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(name);
        out.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => out.push_str("\\\\"),
                '"' => out.push_str("\\\""),
                '\n' => out.push_str("\\n"),
                other => out.push(other),
            }
        }
        out.push('"');
    }
    out
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn labels_are_escaped_and_families_have_their_help_and_type_once() {
        let mut text = MetricsWriter::new("rabbitmq_");
        text.family("queue_messages", "Messages");
        text.sample(&labels(&[("vhost", "/"), ("queue", "a\"b\\c\nd")]), 3);
        text.untyped_family("rabbitmq_up", "Up");
        text.sample("", 0.5);
        text.single("sent_total", "Sent", 2);
        let table: [Metric<u64, u64>; 2] = [("a_total", "A", |n| *n), ("b", "B", |n| *n + 1)];
        text.families(Some("own_"), &table, [("x=\"1\"", &7_u64)].into_iter());
        assert_eq!(
            text.finish(),
            "# HELP rabbitmq_queue_messages Messages\n# TYPE rabbitmq_queue_messages gauge\n\
             rabbitmq_queue_messages{vhost=\"/\",queue=\"a\\\"b\\\\c\\nd\"} 3\n\
             # HELP rabbitmq_up Up\n# TYPE rabbitmq_up untyped\nrabbitmq_up 0.5\n\
             # HELP rabbitmq_sent_total Sent\n# TYPE rabbitmq_sent_total counter\nrabbitmq_sent_total 2\n\
             # HELP own_a_total A\n# TYPE own_a_total counter\nown_a_total{x=\"1\"} 7\n\
             # HELP own_b B\n# TYPE own_b gauge\nown_b{x=\"1\"} 8\n"
        );
    }
}
