//! Maps names that differ between runs to stable symbols.
//!
//! Server-generated queue names and consumer tags differ between brokers. In outgoing text, `~` and `<…>` are replaced by the actual names.
//! In incoming text, the names are replaced by their symbols.

use raw_amqp::method::{Method, Properties};
use raw_amqp::value::{Arg, Table, Value};

const GENERATED_PREFIXES: &[(&str, char)] = &[
    ("amq.gen-", 'g'),
    ("amq.ctag-", 't'),
    ("amq.rabbitmq.reply-to.", 'r'),
];

/// The names of one run at one broker.
pub struct Names {
    prefix: String,
    generated: Vec<(String, String)>,
}

impl Names {
    /// No names yet; `~` stands for `prefix`.
    #[must_use]
    pub const fn new(prefix: String) -> Self {
        Self {
            prefix,
            generated: Vec::new(),
        }
    }

    /// Replaces the symbols in a program's text with actual names, for sending.
    #[must_use]
    pub fn expand(&self, text: &str) -> String {
        let mut text = text.replace('~', &self.prefix);
        for (symbol, actual) in &self.generated {
            text = text.replace(symbol, actual);
        }
        text
    }

    /// Replaces the names in a broker's text with symbols, for display and comparison.
    pub fn symbolize(&mut self, text: &str) -> String {
        for (start, letter) in GENERATED_PREFIXES {
            for (offset, _) in text.match_indices(start) {
                let is_name_char =
                    |letter: char| letter.is_ascii_alphanumeric() || "-_=.+/".contains(letter);
                let rest = &text[offset..];
                let actual = &rest[..rest
                    .find(|letter| !is_name_char(letter))
                    .unwrap_or(rest.len())];
                self.learn(actual, *letter);
            }
        }
        let mut text = text.replace(&self.prefix, "~");
        for (symbol, actual) in &self.generated {
            text = text.replace(actual.as_str(), symbol);
        }
        text
    }

    fn learn(&mut self, actual: &str, letter: char) {
        if self.generated.iter().all(|(_, known)| known != actual) {
            let of_kind = |(symbol, _): &&(String, String)| symbol[1..].starts_with(letter);
            let symbol = format!(
                "<{letter}{}>",
                self.generated.iter().filter(of_kind).count()
            );
            self.generated.push((symbol, actual.to_owned()));
        }
    }

    /// Expands the symbols in a method.
    #[must_use]
    pub fn expand_method(&self, method: &Method) -> Method {
        let mut method = method.clone();
        let mut change = |text: &str| self.expand(text);
        method
            .args
            .iter_mut()
            .for_each(|arg| map_arg_text(arg, &mut change));
        method
    }

    /// Expands the symbols in message properties.
    #[must_use]
    pub fn expand_properties(&self, properties: &Properties) -> Properties {
        let mut properties = properties.clone();
        let mut change = |text: &str| self.expand(text);
        for (_, arg) in &mut properties.0 {
            map_arg_text(arg, &mut change);
        }
        properties
    }

    /// Replaces the names in a received method with symbols.
    pub fn symbolize_method(&mut self, method: &mut Method) {
        let mut change = |text: &str| self.symbolize(text);
        method
            .args
            .iter_mut()
            .for_each(|arg| map_arg_text(arg, &mut change));
    }

    /// Replaces the names in received properties with symbols.
    pub fn symbolize_properties(&mut self, properties: &mut Properties) {
        let mut change = |text: &str| self.symbolize(text);
        for (_, arg) in &mut properties.0 {
            map_arg_text(arg, &mut change);
        }
    }
}

fn map_arg_text(arg: &mut Arg, change: &mut impl FnMut(&str) -> String) {
    match arg {
        Arg::Text(text) => *text = change(text),
        Arg::Table(table) => map_table_text(table, change),
        Arg::Num(_) | Arg::Bit(_) => {}
    }
}

fn map_table_text(table: &mut Table, change: &mut impl FnMut(&str) -> String) {
    for (_, value) in table {
        map_value_text(value, change);
    }
}

fn map_value_text(value: &mut Value, change: &mut impl FnMut(&str) -> String) {
    match value {
        Value::Text(text) => *text = change(text),
        Value::Table(table) => map_table_text(table, change),
        Value::Array(values) => values
            .iter_mut()
            .for_each(|value| map_value_text(value, change)),
        _ => {}
    }
}

#[cfg(test)]
mod test {
    use super::Names;

    #[test]
    fn generated_names_map_to_numbered_symbols_and_back() {
        let mut names = Names::new("P-".into());
        assert_eq!(names.symbolize("amq.gen-abc"), "<g0>");
        assert_eq!(names.symbolize("amq.gen-def"), "<g1>");
        assert_eq!(names.symbolize("no queue 'amq.gen-def'"), "no queue '<g1>'");
        assert_eq!(names.symbolize("P-q0"), "~q0");
        assert_eq!(names.expand("~q0 <g1>"), "P-q0 amq.gen-def");
    }
}
