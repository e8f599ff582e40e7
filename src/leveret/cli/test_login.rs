//! `leveret test-login`: shows how the authentication backends treat a login.

use std::fmt::Write;
use std::io::{self, IsTerminal};

use clap::Args;
use leveret::config::Config;
use leveret_api_types::login_test::{LoginTest, LoginTestReport};
use leveret_base::{Clock, WallClock};
use serde_json::json;

use super::message::{api_call, read_line};

/// Enough for a large token.
const PASSWORD_BYTES_MAX: u64 = 256 * 1024;

/// Options of `leveret test-login`.
#[derive(Debug, Args)]
pub struct TestLoginArgs {
    /// User name; a token needs none
    #[arg(default_value = "")]
    user: String,
    /// Password or token [default: the first line of standard input]
    #[arg(allow_hyphen_values = true)]
    password: Option<String>,
    /// Log in without a password, as with a client certificate
    #[arg(long, conflicts_with = "password")]
    certificate: bool,
    /// Use the backends of the HTTP API
    #[arg(long = "http-api")]
    management_api: bool,
    /// Check only this virtual host
    #[arg(short = 'p', long)]
    vhost: Option<String>,
    /// Also check the permissions on this queue
    #[arg(long)]
    queue: Option<String>,
    /// Also check the permissions on this exchange
    #[arg(long)]
    exchange: Option<String>,
    /// Also check this routing key, if the exchange is a topic exchange
    #[arg(long, requires = "exchange")]
    routing_key: Option<String>,
}

fn read_password() -> Result<String, String> {
    if io::stdin().is_terminal() {
        eprint!("Password or token: ");
    }
    read_line(PASSWORD_BYTES_MAX)
}

/// Returns the report, and whether the login was accepted.
///
/// # Errors
/// The node is unreachable or refuses the request.
pub fn test_login(config: &Config, args: TestLoginArgs) -> Result<(String, bool), String> {
    let TestLoginArgs {
        user,
        password,
        certificate,
        management_api: management,
        vhost,
        queue,
        exchange,
        routing_key,
    } = args;
    let password = if certificate {
        None
    } else {
        Some(password.map_or_else(read_password, Ok)?)
    };
    let test = LoginTest {
        user,
        password,
        management,
        vhost,
        queue,
        exchange,
        routing_key,
    };
    let report: LoginTestReport =
        api_call(config, "POST", "/api/leveret/test-login", &json!(test))?;
    let mut text = String::new();
    write_report(&mut text, &report).map_err(|error| error.to_string())?;
    Ok((text, report.user.is_some()))
}

fn write_report(out: &mut String, report: &LoginTestReport) -> std::fmt::Result {
    for tested in &report.backends {
        write!(out, "{}", tested.backend)?;
        if let Some(step) = &tested.step {
            write!(out, " ({step})")?;
        }
        write!(out, ": {}", tested.result)?;
        if let Some(reason) = &tested.reason {
            write!(out, ": {reason}")?;
        }
        writeln!(out)?;
    }
    let Some(user) = &report.user else {
        return writeln!(out, "\nThe login is refused.");
    };
    writeln!(
        out,
        "\nThe login is accepted as user '{}', with the tags [{}].",
        user.name,
        user.tags.join(", ")
    )?;
    if let Some(at) = user.expires_at_ms {
        writeln!(
            out,
            "The token expires in {} s.",
            at.saturating_sub(WallClock.now().0) / 1000
        )?;
    }
    user.grants
        .iter()
        .try_for_each(|grant| writeln!(out, "  {grant}"))?;
    writeln!(out)?;
    for check in &user.checks {
        let result = if check.allowed { "allowed" } else { "denied " };
        match check.object.as_str() {
            "vhost" => writeln!(out, "{result}  access to vhost '{}'", check.vhost)?,
            object => writeln!(out, "{result}    {} {object}", check.permission)?,
        }
    }
    Ok(())
}
