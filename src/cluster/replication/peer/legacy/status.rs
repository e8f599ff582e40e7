//! A [`ClusterStatus`] as lines of tab-separated fields, of which the first is the line's kind.

use serde_json::{Map, Value};

use leveret_api_types::status::ClusterStatus;

/// Precedes the two hexadecimal digits of a control character.
const ESCAPE: char = '\u{10}';
/// A replica's last fields are on a line of their own.
const VOTERS: &str = "\nvoters";

/// The kinds of lines, and their fields. `'` marks a text, and `,` a list.
const LINES: [(&str, &str); 14] = [
    ("node", "id 'name 'address 'state 'here"),
    ("zone", "node 'zone 'role"),
    ("zoning", "'quorum 'main_zone"),
    ("home", "set 'zone"),
    ("set", "id ,members leader_should_be queues"),
    ("queue", "'vhost 'name 'parts"),
    ("move", "'vhost 'name from to copied_bytes total_bytes"),
    ("pin", "'vhost 'name 'parts"),
    ("balance", "'mode 'waiting"),
    (
        "load",
        "set 'state utilisation rate commit_micros message_bytes log_bytes disk_used",
    ),
    ("resource", "node cpu disk_used disk_headroom"),
    ("decision", "time 'text"),
    (
        "replica",
        "set node 'role term last_entry committed applied ,group \nvoters set ,voters settled",
    ),
    (
        "snapshot",
        "set leader node percent sent_bytes remaining_seconds",
    ),
];

fn to_field(value: &Value) -> String {
    let encode = |character: char| match character.is_control() {
        true => format!("{ESCAPE}{:02x}", u32::from(character)),
        false => character.to_string(),
    };
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.chars().map(encode).collect(),
        Value::Array(ids) => Vec::from_iter(ids.iter().map(to_field)).join(","),
        other => other.to_string(),
    }
}

fn unescape(field: &str) -> String {
    let mut pieces = field.split(ESCAPE);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let code = piece
            .get(..2)
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        text.push(code.map_or(ESCAPE, char::from));
        text += code.map_or(piece, |_| &piece[2..]);
    }
    text
}

/// Returns the lines of a status.
#[must_use]
pub fn to_lines(status: &ClusterStatus) -> String {
    let (status, mut lines) = (
        serde_json::to_value(status).unwrap_or_default(),
        String::new(),
    );
    for (kind, names) in LINES {
        let rows = status[format!("{kind}s")].as_array().into_iter().flatten();
        for row in rows.chain(Some(&status[kind]).filter(|row| row.is_object())) {
            let fields = names.split(' ').map(|name| match name {
                VOTERS => VOTERS.to_owned(),
                _ => format!("\t{}", to_field(&row[name.trim_start_matches(['\'', ','])])),
            });
            lines += &format!("{kind}{}\n", String::from_iter(fields));
        }
    }
    lines
}

/// Reads such lines.
#[must_use]
pub fn from_lines(lines: &str) -> Option<ClusterStatus> {
    let (lines, mut status) = (lines.replace(VOTERS, "\t"), Map::new());
    for (kind, names) in LINES {
        let rows = lines
            .lines()
            .filter_map(|line| line.strip_prefix(kind)?.strip_prefix('\t'));
        let rows = Vec::from_iter(rows.map(|row| {
            let fields = names
                .split(' ')
                .zip(row.split('\t'))
                .filter(|(_, field)| !field.is_empty());
            Value::from_iter(fields.map(|(name, field)| match name.split_at(1) {
                ("'", name) => (name, unescape(field).into()),
                (",", name) => (name, format!("[{field}]").parse().unwrap_or_default()),
                _ => (name, field.parse::<Value>().unwrap_or_default()),
            }))
        }));
        status.insert(kind.to_owned(), rows.last().cloned().into());
        status.insert(format!("{kind}s"), rows.into());
    }
    serde_json::from_value(status.into()).ok()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_lines_of_the_previous_release_are_read_and_written_unchanged() {
        let lines = "node\t1\t7\ta:1\tactive\tup\nzone\t1\t\taccess\nzoning\tany\t2\nhome\t1\t2\nset\t1\t1,2,3\t2\t14\n\
                     queue\t/\t12\t1 active, 2 draining\nmove\t/\tq\t1\t2\t5\t9\npin\t/\ta\u{10}09b\u{10}0a\t1 active\nbalance\ton\t\n\
                     load\t2\tunavailable\t\t\t\t\t\t9\nresource\t1\t2\t3\t4\ndecision\t5\tmoved\n\
                     replica\t1\t2\tleader\t3\t10\t10\t9\t1,2,3\nvoters\t1\t1,2\ttrue\nsnapshot\t1\t2\t3\t50\t7\t\n";
        let status = from_lines(lines).unwrap();
        assert_eq!(
            (&*status.nodes[0].name, &*status.pins[0].name),
            ("7", "a\tb\n")
        );
        assert_eq!(
            (&status.replicas[0].voters[..], status.replicas[0].settled),
            (&[1, 2][..], true)
        );
        assert_eq!(to_lines(&status), lines);
    }
}
