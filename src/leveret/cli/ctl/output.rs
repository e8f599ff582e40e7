//! Command output in RabbitMQ's formats, byte for byte wherever scripts parse it.
//!
//! | format | a list | anything else |
//! | --- | --- | --- |
//! | table (the default) | a line of column names, then lines of tab-separated fields | its text |
//! | csv | quoted, comma-separated fields | the same |
//! | json | `[`, rows with a comma before each but the first, `]` | one value |
//! | json_stream | one row per line, each followed by an empty line | the same |
//! | pretty_table | a table with borders | the same |
//! | erlang | Erlang terms | the same |

use serde_json::Value;

use super::erlang;

/// Exit codes of failed commands. RabbitMQ uses those of sysexits.
pub mod exit {
    /// Invalid usage.
    pub const USAGE: u8 = 64;
    /// Invalid input, such as a missing vhost or a wrong password.
    pub const DATA: u8 = 65;
    /// No such user.
    pub const NO_USER: u8 = 67;
    /// The node is unreachable, or a check failed.
    pub const UNAVAILABLE: u8 = 69;
    /// The operation was refused.
    pub const SOFTWARE: u8 = 70;
    /// The operation timed out.
    pub const TEMPORARY: u8 = 75;
    /// The configuration cannot be used.
    pub const CONFIG: u8 = 78;
}

/// The result of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandFailure {
    /// The exit code.
    pub code: u8,
    /// The exact text for standard error.
    pub text: String,
    /// The error as JSON, if it has a structured form.
    pub json: Option<Value>,
}

impl CommandFailure {
    /// Creates a failure with exactly this text.
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            json: None,
        }
    }

    /// Creates a failure whose text follows RabbitMQ's `Error:` line.
    pub fn error(code: u8, text: impl AsRef<str>) -> Self {
        Self::new(code, format!("Error:\n{}", text.as_ref()))
    }

    /// Creates a failure for a request that the node refuses, or a check that fails.
    pub fn unavailable(text: impl AsRef<str>) -> Self {
        Self::error(exit::UNAVAILABLE, text)
    }

    /// Creates a failure for invalid arguments.
    pub fn usage(text: impl AsRef<str>) -> Self {
        let text = text.as_ref();
        Self::new(exit::USAGE, format!("Error (argument validation): {text}"))
    }
}

/// A list of rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rows {
    /// Names of the columns.
    pub columns: Vec<String>,
    /// Fields, as many as columns.
    pub rows: Vec<Vec<Value>>,
}

impl Rows {
    /// Returns the fields of each row as text.
    fn texts(&self) -> Vec<Vec<String>> {
        let field = |(column, value): (&String, &Value)| erlang::field(column, value);
        let row =
            |row: &Vec<Value>| -> Vec<String> { self.columns.iter().zip(row).map(field).collect() };
        self.rows.iter().map(row).collect()
    }
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandOutput {
    /// No output.
    Nothing,
    /// Text that is always printed.
    Text(String),
    /// Text that `--silent` and `--quiet` suppress, and its JSON form.
    Notice(String, Value),
    /// A list.
    Rows(Rows),
    /// Text, and its JSON form.
    TextAndJson(String, Value),
    /// A value that is printed as JSON in every format.
    Json(Value),
}

impl CommandOutput {
    /// Lists these columns of each object. A missing or null field becomes an empty string.
    pub fn rows(columns: &[&str], objects: impl IntoIterator<Item = Value>) -> Self {
        let row = |object: Value| {
            let field = |column: &&str| match object.get(*column) {
                None | Some(Value::Null) => Value::from(""),
                Some(value) => value.clone(),
            };
            columns.iter().map(field).collect()
        };
        Self::Rows(Rows {
            columns: columns.iter().map(|name| (*name).to_owned()).collect(),
            rows: objects.into_iter().map(row).collect(),
        })
    }
}

/// Builds the result of a check that has failed, with exit code 69.
pub fn check_failed(text: String, value: Value) -> Result<CommandOutput, CommandFailure> {
    let mut failure = CommandFailure::unavailable(text);
    failure.json = Some(value);
    Err(failure)
}

/// Builds the result of a check that has passed and has no details.
pub fn check_passed(text: impl Into<String>) -> Result<CommandOutput, CommandFailure> {
    let value = serde_json::json!({"result": "ok"});
    Ok(CommandOutput::TextAndJson(text.into(), value))
}

/// The format selected with `--formatter`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutputFormat {
    /// The command's default format.
    #[default]
    Table,
    /// Comma-separated values.
    Csv,
    /// One JSON value.
    Json,
    /// One JSON value per row.
    JsonStream,
    /// A table with borders.
    Pretty,
    /// Erlang terms.
    Erlang,
}

impl OutputFormat {
    /// Parses a format name. As in RabbitMQ, an unknown name selects the default.
    pub fn from_name(name: &str) -> Self {
        match name {
            "csv" => Self::Csv,
            "json" => Self::Json,
            "json_stream" => Self::JsonStream,
            "pretty_table" => Self::Pretty,
            "erlang" => Self::Erlang,
            _ => Self::Table,
        }
    }

    /// Whether the output is meant for programs, so that no banner may precede it.
    pub const fn is_machine_readable(self) -> bool {
        matches!(self, Self::Json | Self::Csv | Self::JsonStream)
    }
}

/// Options for rendering output.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputOptions {
    /// The format.
    pub format: OutputFormat,
    /// Print column names above tables.
    pub headers: bool,
    /// `-q` or `-s`: suppress banners, warnings and success messages.
    pub silent: bool,
}

fn line(mut text: String) -> String {
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

/// Renders the text for standard output.
pub fn render(output: &CommandOutput, options: OutputOptions) -> String {
    match (output, options.format) {
        (CommandOutput::Nothing, _) => String::new(),
        (CommandOutput::Rows(rows), format) => list(rows, format, options.headers),
        (
            CommandOutput::Notice(_, value) | CommandOutput::TextAndJson(_, value),
            OutputFormat::Json | OutputFormat::JsonStream,
        ) => line(value.to_string()),
        (CommandOutput::Text(text), OutputFormat::Json | OutputFormat::JsonStream) => {
            line(serde_json::json!({"message": text}).to_string())
        }
        (CommandOutput::Notice(..), _) if options.silent => String::new(),
        (CommandOutput::TextAndJson(_, value), OutputFormat::Erlang) => {
            line(format!("{}.", erlang::term(value)))
        }
        (CommandOutput::Json(value), _) => line(value.to_string()),
        (
            CommandOutput::Text(text)
            | CommandOutput::Notice(text, _)
            | CommandOutput::TextAndJson(text, _),
            _,
        ) => line(text.clone()),
    }
}

fn list(rows: &Rows, format: OutputFormat, headers: bool) -> String {
    match format {
        OutputFormat::Table => table(rows, headers),
        OutputFormat::Csv => csv(rows),
        OutputFormat::Json => json(rows),
        OutputFormat::JsonStream => {
            let rows = rows.rows.iter().map(|row| object(&rows.columns, row));
            rows.fold(String::new(), |out, row| out + &row + "\n\n")
        }
        OutputFormat::Pretty => pretty(rows),
        OutputFormat::Erlang => erlang::list(&rows.columns, &rows.rows),
    }
}

fn table(rows: &Rows, headers: bool) -> String {
    let mut out = String::new();
    if headers && !rows.rows.is_empty() {
        out += &line(rows.columns.join("\t"));
    }
    for fields in rows.texts() {
        out += &line(fields.join("\t"));
    }
    out
}

fn csv(rows: &Rows) -> String {
    if rows.rows.is_empty() {
        return String::new();
    }
    let quoted = |text: &str| format!("\"{}\"", text.replace('"', "\"\""));
    let titles: Vec<String> = rows.columns.iter().map(|name| quoted(name)).collect();
    let mut out = line(titles.join(","));
    for row in &rows.rows {
        let fields = row.iter().zip(&rows.columns);
        let fields = fields.map(|(value, column)| match value {
            Value::Number(number) => number.to_string(),
            value => quoted(&erlang::field(column, value)),
        });
        out += &line(fields.collect::<Vec<_>>().join(","));
    }
    out
}

/// An object whose keys are in the order of the columns.
fn object(columns: &[String], row: &[Value]) -> String {
    let fields = columns.iter().zip(row).map(|(name, value)| {
        let name = Value::from(name.as_str());
        match value {
            // RabbitMQ prints an empty AMQP table as an empty list.
            Value::Object(map) if map.is_empty() && erlang::is_table(&name) => format!("{name}:[]"),
            value => format!("{name}:{value}"),
        }
    });
    format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
}

fn json(rows: &Rows) -> String {
    let mut out = "[\n".to_owned();
    for (at, row) in rows.rows.iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        out += &line(object(&rows.columns, row));
    }
    out + "]\n"
}

/// Draws a table with borders.
fn pretty(rows: &Rows) -> String {
    if rows.rows.is_empty() {
        return String::new();
    }
    let mut grid = vec![rows.columns.clone()];
    grid.extend(rows.texts());
    let widths = column_widths(&grid);
    let rule = |left: char, middle: &str, right: char| {
        let parts: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", parts.join(middle))
    };
    let mut out = rule('┌', "┬", '┐');
    for (at, row) in grid.iter().enumerate() {
        if at > 0 {
            out += &rule('├', "┼", '┤');
        }
        for (field, width) in row.iter().zip(&widths) {
            out += &format!("│ {field:<width$} ");
        }
        out += "│\n";
    }
    out + &rule('└', "┴", '┘')
}

fn column_widths(grid: &[Vec<String>]) -> Vec<usize> {
    let width = |at: usize| {
        let fields = grid.iter().filter_map(|row| row.get(at));
        fields.map(|field| field.chars().count()).max().unwrap_or(0)
    };
    (0..grid.first().map_or(0, Vec::len)).map(width).collect()
}

/// Returns one line for each row, without a line break. The columns are aligned, and two spaces apart.
pub fn align_columns(grid: &[Vec<String>]) -> Vec<String> {
    let widths = column_widths(grid);
    let aligned = |row: &Vec<String>| {
        let fields = row.iter().zip(&widths);
        let padded = fields.map(|(field, width)| format!("{field:<width$}  "));
        padded.collect::<String>().trim_end().to_owned()
    };
    grid.iter().map(aligned).collect()
}
