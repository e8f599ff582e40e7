//! Compares each format byte for byte with the output of RabbitMQ's tools for the same rows.

use serde_json::json;

use super::output::*;

fn rows() -> CommandOutput {
    CommandOutput::rows(
        &["user", "tags"],
        [
            json!({"user": "u1", "tags": ["management", "policymaker"]}),
            json!({"user": "u\"2", "tags": []}),
        ],
    )
}

fn options(format: &str) -> OutputOptions {
    OutputOptions {
        format: OutputFormat::from_name(format),
        headers: true,
        silent: false,
    }
}

#[test]
fn a_list_in_every_format() {
    for (format, want) in [
        ("", "user\ttags\nu1\t[management, policymaker]\nu\"2\t[]\n"),
        (
            "table",
            "user\ttags\nu1\t[management, policymaker]\nu\"2\t[]\n",
        ),
        (
            "csv",
            "\"user\",\"tags\"\n\"u1\",\"[management, policymaker]\"\n\"u\"\"2\",\"[]\"\n",
        ),
        (
            "json",
            "[\n{\"user\":\"u1\",\"tags\":[\"management\",\"policymaker\"]}\n,{\"user\":\"u\\\"2\",\"tags\":[]}\n]\n",
        ),
        (
            "json_stream",
            "{\"user\":\"u1\",\"tags\":[\"management\",\"policymaker\"]}\n\n{\"user\":\"u\\\"2\",\"tags\":[]}\n\n",
        ),
        (
            "pretty_table",
            "┌──────┬───────────────────────────┐\n\
             │ user │ tags                      │\n\
             ├──────┼───────────────────────────┤\n\
             │ u1   │ [management, policymaker] │\n\
             ├──────┼───────────────────────────┤\n\
             │ u\"2  │ []                        │\n\
             └──────┴───────────────────────────┘\n",
        ),
    ] {
        assert_eq!(render(&rows(), options(format)), want, "{format}");
    }
}

#[test]
fn headers_are_omitted_on_request_and_without_rows() {
    let bare = OutputOptions {
        headers: false,
        ..options("")
    };
    assert_eq!(
        render(&rows(), bare),
        "u1\t[management, policymaker]\nu\"2\t[]\n"
    );
    let none = CommandOutput::rows(&["name"], []);
    for (format, want) in [
        ("", ""),
        ("csv", ""),
        ("pretty_table", ""),
        ("json", "[\n]\n"),
    ] {
        assert_eq!(render(&none, options(format)), want, "{format}");
    }
}

#[test]
fn missing_and_null_fields_are_empty_and_keys_keep_their_order() {
    let output = CommandOutput::rows(&["z", "a", "n"], [json!({"a": null, "z": 1})]);
    assert_eq!(render(&output, options("")), "z\ta\tn\n1\t\t\n");
    assert_eq!(
        render(&output, options("json")),
        "[\n{\"z\":1,\"a\":\"\",\"n\":\"\"}\n]\n"
    );
}

#[test]
fn empty_arguments_are_an_empty_list_in_json() {
    let rows = CommandOutput::rows(
        &["arguments"],
        [json!({"arguments": {}}), json!({"arguments": {"x": 1}})],
    );
    let want = "[\n{\"arguments\":[]}\n,{\"arguments\":{\"x\":1}}\n]\n";
    assert_eq!(render(&rows, options("json")), want);
}

#[test]
fn success_messages_are_suppressed_when_silent() {
    let notice = CommandOutput::Notice("Done.".to_owned(), json!({"status": "ok"}));
    assert_eq!(render(&notice, options("")), "Done.\n");
    let silent = OutputOptions {
        silent: true,
        ..options("")
    };
    assert_eq!(render(&notice, silent), "");
    assert_eq!(render(&notice, options("json")), "{\"status\":\"ok\"}\n");
    let text = CommandOutput::Text("Ping succeeded".to_owned());
    assert_eq!(render(&text, silent), "Ping succeeded\n");
    assert_eq!(
        render(&text, options("json")),
        "{\"message\":\"Ping succeeded\"}\n"
    );
    assert_eq!(render(&CommandOutput::Nothing, options("json")), "");
}
