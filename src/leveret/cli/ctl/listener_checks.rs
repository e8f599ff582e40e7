//! The health checks of ports and listeners.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;

use super::call::Invocation;
use super::inspect::{listener_line, listeners, listeners_json};
use super::output::{CommandFailure, CommandOutput, check_failed, exit};

/// Timeout for connecting to one port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

fn connect_address(text: &str, port: u16) -> Option<SocketAddr> {
    Some(crate::cli::probe::local_address(SocketAddr::new(
        text.parse().ok()?,
        port,
    )))
}

pub fn check_port_connectivity(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let node = call.node();
    call.begin_on_node(format!(
        "Testing TCP connections to all active listeners on node {node} ..."
    ))?;
    let listeners = listeners(call)?;
    let mut failed = Vec::new();
    for listener in &listeners {
        let address = call.optional_arg("address").unwrap_or(&listener.ip_address);
        let connected = connect_address(address, listener.port)
            .is_some_and(|at| TcpStream::connect_timeout(&at, CONNECT_TIMEOUT).is_ok());
        if !connected {
            failed.push(listener);
        }
    }
    let mut ports: Vec<u16> = listeners.iter().map(|listener| listener.port).collect();
    ports.sort_unstable();
    ports.dedup();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    if failed.is_empty() {
        let text = format!(
            "Successfully connected to ports {} on node {node}.",
            ports.join(", ")
        );
        let value =
            json!({"result": "ok", "node": node, "listeners": listeners_json(&listeners, node)});
        return Ok(CommandOutput::TextAndJson(text, value));
    }
    let lines: Vec<String> = failed.iter().copied().map(listener_line).collect();
    let text = format!(
        "Connection to ports of the following listeners on node {node} failed: \n{}",
        lines.join("\n")
    );
    let value = json!({"result": "error", "node": node, "failures": listeners_json(failed, node)});
    check_failed(text, value)
}

pub fn check_port_listener(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, port) = (call.node(), call.arg("port"));
    let number: u16 = port
        .parse()
        .map_err(|_| CommandFailure::usage("port must be a number from 1 to 65535"))?;
    call.begin_on_node(format!(
        "Asking node {node} if there's an active listener on port {port} ..."
    ))?;
    let listeners = listeners(call)?;
    if listeners.iter().any(|listener| listener.port == number) {
        let text = format!("A listener for port {port} is running on node {node}.");
        let value = json!({"result": "ok", "node": node, "port": port});
        return Ok(CommandOutput::TextAndJson(text, value));
    }
    let mut ports: Vec<u16> = listeners.iter().map(|listener| listener.port).collect();
    ports.sort_unstable();
    let shown: Vec<String> = ports.iter().map(u16::to_string).collect();
    let all = listeners_json(&listeners, node);
    let mut failure = CommandFailure::new(
        exit::UNAVAILABLE,
        format!(
            "No listener for port {port} is active on node {node}. Found listeners that use the following ports: {}",
            shown.join(", ")
        ),
    );
    failure.json =
        Some(json!({"result": "error", "missing": port, "ports": ports, "listeners": all}));
    Err(failure)
}

pub fn check_protocol_listener(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let (node, protocol) = (call.node(), call.arg("protocol"));
    call.begin_on_node(format!(
        "Asking node {node} if there's an active listener for protocol {protocol} ..."
    ))?;
    let path = super::client::api_path(&["health", "checks", "protocol-listener", protocol]);
    if call.request("GET", &path, None)?.is_success() {
        let text = format!("A listener for protocol {protocol} is running on node {node}.");
        let value = json!({"result": "ok", "node": node, "protocol": protocol});
        return Ok(CommandOutput::TextAndJson(text, value));
    }
    let listeners = listeners(call)?;
    let mut protocols: Vec<&str> = listeners.iter().map(|one| one.protocol.as_str()).collect();
    protocols.sort_unstable();
    protocols.dedup();
    let all = listeners_json(&listeners, node);
    let text = format!(
        "No listener for protocol {protocol} is active on node {node}. Found listeners for the following protocols: {}",
        protocols.join(", ")
    );
    let value =
        json!({"result": "error", "missing": protocol, "protocols": protocols, "listeners": all});
    check_failed(text, value)
}

#[cfg(test)]
mod test {
    use super::connect_address;

    #[test]
    fn a_listener_of_every_interface_is_reached_where_there_is_no_ipv6() {
        let at = |text: &str| connect_address(text, 5672).unwrap().to_string();
        assert_eq!(at("::"), "127.0.0.1:5672");
        assert_eq!(at("0.0.0.0"), "127.0.0.1:5672");
        assert_eq!(at("10.1.2.3"), "10.1.2.3:5672");
        assert_eq!(connect_address("somewhere", 5672), None);
    }
}
