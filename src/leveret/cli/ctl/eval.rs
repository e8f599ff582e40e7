//! `eval` and `eval_file`, for the few Erlang expressions that provisioning scripts and probes send.

use leveret_api_types::control::{AuthenticateRequest, Phase};
use leveret_api_types::rabbitmq::ERLANG_VERSION;
use serde_json::json;

use super::call::{Invocation, api_failure};
use super::erlang::quoted;
use super::inspect::local_node_name;
use super::output::{CommandFailure, CommandOutput, exit};
use super::spec::{CTL, CommandSpec, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        CTL,
        "eval",
        "Evaluates a few Erlang expressions that scripts commonly use; refuses all others",
        |call| evaluate(call, call.arg("expression")),
    )
    .args("expression"),
    spec(
        CTL,
        "eval_file",
        "Evaluates the expression in a file, like eval",
        eval_file,
    )
    .args("path"),
];

fn eval_file(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let path = call.arg("path");
    let text = std::fs::read_to_string(path);
    evaluate(
        call,
        &text.map_err(|error| CommandFailure::error(exit::DATA, format!("{path}: {error}")))?,
    )
}

fn evaluate(call: &Invocation, expression: &str) -> Result<CommandOutput, CommandFailure> {
    let expression = expression.trim().trim_end_matches('.');
    let version = || call.about().map(|about| quoted(&about.version));
    let text = match expression.split_whitespace().collect::<String>().as_str() {
        "node()" => local_node_name(call)?,
        "rabbit_nodes:reached_target_cluster_size()" => {
            let path = "/api/health/checks/reached-target-cluster-size";
            call.request("GET", path, None)?.is_success().to_string()
        }
        "rabbit:is_running()" => (call.about()?.state == Phase::Running).to_string(),
        "rabbit_misc:version()" | "rabbit:base_product_version()" | "rabbit:product_version()" => {
            version()?
        }
        "application:get_key(rabbit,vsn)" => format!("{{ok,{}}}", version()?),
        "rabbit_data_coercion:to_binary(rabbit_misc:version())"
        | "list_to_binary(rabbit_misc:version())" => {
            format!("<<{}>>", version()?)
        }
        "rabbit:product_name()" => quoted(&call.about()?.product),
        "rabbit_misc:otp_release()" => call.about().map(|_| quoted(ERLANG_VERSION))?,
        "erlang:system_info(otp_release)" => call
            .about()
            .map(|_| quoted(ERLANG_VERSION.split('.').next().unwrap_or_default()))?,
        _ => check_login(call, expression)?,
    };
    Ok(CommandOutput::Text(text))
}

/// Evaluates Puppet's login check, and refuses any other expression.
fn check_login(call: &Invocation, expression: &str) -> Result<String, CommandFailure> {
    let Some((user, password)) = parse_login_check(expression) else {
        return Err(CommandFailure::usage(
            "this node is not written in Erlang and cannot evaluate this expression. `leveret ctl help` lists the commands; \
             scripts can read data with --formatter json or from the HTTP API.",
        ));
    };
    let name = quoted(&user);
    let body = json!(AuthenticateRequest { user, password });
    let reply = call.request("POST", "/control/authenticate", Some(&body))?;
    match reply.status {
        200 => Ok(format!("{{ok,{{user,<<{name}>>}}}}")),
        401 => Ok(format!("{{refused,<<{name}>>,\"invalid credentials\",[]}}")),
        _ => Err(api_failure(&reply)),
    }
}

/// Extracts the user and password from the expression with which Puppet checks a login.
fn parse_login_check(expression: &str) -> Option<(String, String)> {
    let rest = expression.strip_prefix("rabbit_access_control:check_user_pass_login(")?;
    let (user, rest) = parse_binary(rest)?;
    let (password, rest) = parse_binary(rest.strip_prefix(',')?.trim_start())?;
    (rest == ")").then_some((user, password))
}

/// The text of `<<"…">>` or `list_to_binary("…")`, and what follows it.
fn parse_binary(expression: &str) -> Option<(String, &str)> {
    let (rest, closing) = match expression.strip_prefix("<<\"") {
        Some(rest) => (rest, "\">>"),
        None => (expression.strip_prefix("list_to_binary(\"")?, "\")"),
    };
    let mut text = String::new();
    let mut characters = rest.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((text, rest.get(at..)?.strip_prefix(closing)?)),
            '\\' => text.push(characters.next()?.1),
            _ => text.push(character),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_read_from_the_expression_puppet_sends() {
        for (arguments, want) in [
            (
                r#"list_to_binary("u"), list_to_binary("p, \"w")"#,
                Some("p, \"w"),
            ),
            (r#"<<"u">>, <<"p\\w">>"#, Some("p\\w")),
            (r#"list_to_binary("u"), list_to_binary("p "w")"#, None),
            (r#"list_to_binary("u"), list_to_binary("p"), 1"#, None),
            (r#"list_to_binary("u")"#, None),
        ] {
            let expression = format!("rabbit_access_control:check_user_pass_login({arguments})");
            let want = want.map(|password| ("u".to_owned(), password.to_owned()));
            assert_eq!(parse_login_check(&expression), want, "{arguments}");
        }
        assert_eq!(parse_login_check("os:cmd(\"id\")"), None);
    }
}
