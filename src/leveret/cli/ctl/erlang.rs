//! Formats values as Erlang terms, for table columns and for `--formatter erlang`.

use serde_json::{Map, Value};

/// Columns that hold an AMQP table, which RabbitMQ writes as a list of pairs.
const TABLES: [&str; 3] = ["arguments", "client_properties", "server_properties"];

/// Whether a column of this name holds a table.
pub fn is_table(column: &Value) -> bool {
    column.as_str().is_some_and(|name| TABLES.contains(&name))
}

/// Formats one field of a row: text unquoted, lists in brackets, tables as pairs. Control characters are escaped, so a value cannot forge a
/// field or a line.
pub fn field(column: &str, value: &Value) -> String {
    match value {
        Value::Object(map) if TABLES.contains(&column) => pairs(map),
        Value::String(text) if column == "protocol" && text == "AMQP 0-9-1" => "{0,9,1}".to_owned(),
        value => plain(value),
    }
}

/// Joins items to a list in brackets.
fn bracketed(items: impl Iterator<Item = String>, separator: &str) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(separator))
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escaped(text),
        Value::Array(items) => bracketed(items.iter().map(plain), ", "),
        Value::Object(map) => {
            let pair =
                |(key, value): (&String, &Value)| format!("{{{}, {}}}", escaped(key), plain(value));
            bracketed(map.iter().map(pair), ", ")
        }
        other => other.to_string(),
    }
}

/// Control characters as octal escapes.
fn escaped(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    let mut out = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            c if c.is_control() => out += &format!("\\{:03o}", u32::from(c)),
            c => out.push(c),
        }
    }
    out
}

/// Formats text as an Erlang string.
pub fn quoted(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", escaped(&text))
}

/// `[{"x-max-length",10}]`
fn pairs(map: &Map<String, Value>) -> String {
    let pair =
        |(key, value): (&String, &Value)| format!("{{{},{}}}", quoted(key), table_value(value));
    bracketed(map.iter().map(pair), ",")
}

fn table_value(value: &Value) -> String {
    match value {
        Value::Null => "undefined".to_owned(),
        Value::String(text) => quoted(text),
        Value::Array(items) => bracketed(items.iter().map(table_value), ","),
        Value::Object(map) => pairs(map),
        other => other.to_string(),
    }
}

/// Whether text is an atom without quotes.
pub fn is_atom(text: &str) -> bool {
    let mut chars = text.chars();
    chars.next().is_some_and(|c| c.is_ascii_lowercase())
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '@')
}

/// Formats text as an atom, in quotes if it needs them.
pub fn atom(text: &str) -> String {
    match is_atom(text) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'")),
    }
}

/// Formats JSON as a term: a string becomes a binary, and an object a list of pairs.
pub fn term(value: &Value) -> String {
    match value {
        Value::Null => "undefined".to_owned(),
        Value::String(text) => format!("<<{}>>", quoted(text)),
        Value::Array(items) => bracketed(items.iter().map(term), ","),
        Value::Object(map) => bracketed(map.iter().map(property), ","),
        other => other.to_string(),
    }
}

/// `{key,<<"value">>}`
fn property((key, value): (&String, &Value)) -> String {
    format!("{{{},{}}}", atom(key), term(value))
}

/// Rows as a list of lists of pairs.
pub fn list(columns: &[String], rows: &[Vec<Value>]) -> String {
    let row = |row: &Vec<Value>| bracketed(columns.iter().zip(row).map(property), ",");
    bracketed(rows.iter().map(row), ",\n ") + "\n"
}

/// An application's environment as Erlang prints one.
pub fn environment(application: &str, settings: &Value) -> String {
    let settings = settings.as_object().into_iter().flatten();
    let settings = bracketed(settings.map(property), ",\n      ");
    format!("[{{{application},\n     {settings}}}]")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_field_is_written_as_rabbitmq_writes_it() {
        for (column, value, want) in [
            ("name", json!("q 1"), "q 1"),
            ("durable", json!(true), "true"),
            ("messages", json!(3), "3"),
            ("policy", json!(""), ""),
            ("tags", json!([]), "[]"),
            ("tags", json!(["a", "b"]), "[a, b]"),
            (
                "cluster_state",
                json!({"r@h": "running"}),
                "[{r@h, running}]",
            ),
            ("arguments", json!({}), "[]"),
            (
                "arguments",
                json!({"x-max-length": 10, "x-dead-letter-exchange": "d\"x"}),
                r#"[{"x-dead-letter-exchange","d\"x"},{"x-max-length",10}]"#,
            ),
            ("name", json!("a\tb\n"), "a\\011b\\012"),
        ] {
            assert_eq!(field(column, &value), want, "{column} {value}");
        }
    }

    #[test]
    fn a_term_has_binaries_and_atoms() {
        let value = json!({"user": "u", "Tags": ["a"], "n": 1});
        assert_eq!(
            term(&value),
            "[{'Tags',[<<\"a\">>]},{n,1},{user,<<\"u\">>}]"
        );
    }
}
