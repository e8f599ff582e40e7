//! Commands that stop, start, reset and drain a node, and that manage its log.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use compat_tests::{eventually, skip_on_external_broker};

use super::Tools;

#[test]
fn a_node_is_stopped_started_reset_and_drained() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let mut tools = Tools::start();
    let node = tools.node_name();
    let connects = |tools: &Tools| {
        std::net::TcpStream::connect(("127.0.0.1", tools.broker.amqp_port())).is_ok()
    };
    tools.ok("rabbitmq-upgrade drain");
    eventually(Duration::from_secs(20), || {
        (!connects(&tools)).then_some(())
    });
    let nodes = tools.ok("rabbitmqctl status");
    assert!(nodes.contains("Is under maintenance?: true\n"), "{nodes}");
    tools.ok("rabbitmq-upgrade revive");
    eventually(Duration::from_secs(20), || connects(&tools).then_some(()));

    tools.ok("rabbitmqctl add_user kept p");
    tools.assert_fails("rabbitmqctl reset", 69, "stop_app");
    tools.assert_output(
        "rabbitmqctl stop_app",
        &format!("Stopping rabbit application on node {node} ...\n"),
    );
    tools.assert_fails(
        "rabbitmqctl list_users",
        64,
        "requires the 'rabbit' app to be running",
    );
    tools.assert_fails(
        "rabbitmq-diagnostics check_running",
        69,
        "is not running or has not fully booted yet",
    );
    tools.ok("rabbitmq-diagnostics ping");
    assert!(!connects(&tools));
    tools.assert_output(
        "rabbitmqctl start_app",
        &format!("Starting node {node} ...\n"),
    );
    assert!(tools.ok("rabbitmqctl -s list_users").contains("kept"));
    assert!(connects(&tools));
    tools.ok("rabbitmqctl stop_app");
    tools.ok("rabbitmqctl reset");
    tools.ok("rabbitmqctl start_app");
    tools.assert_output("rabbitmqctl -s list_users", "guest\t[administrator]\n");

    tools.assert_fails(
        "rabbitmqctl set_vm_memory_high_watermark 2",
        65,
        "between 0.0 and 1.0",
    );
    tools.assert_fails(
        "rabbitmqctl set_vm_memory_high_watermark absolute",
        64,
        "not enough",
    );
    tools.assert_fails(
        "rabbitmqctl set_vm_memory_high_watermark absolute 1ZB",
        65,
        "units",
    );
    tools.assert_fails("rabbitmqctl set_disk_free_limit 1GB 2", 64, "too many");
    tools.assert_output(
        "rabbitmqctl set_vm_memory_high_watermark 0",
        &format!("Setting memory threshold on {node} to 0 ...\n"),
    );
    let wait_for_alarm_text = |word: &str| {
        eventually(Duration::from_secs(10), || {
            let text = tools.ok("rabbitmq-diagnostics alarms");
            text.contains(word).then_some(())
        });
    };
    wait_for_alarm_text("Memory alarm on node");
    tools.assert_output(
        "rabbitmqctl set_vm_memory_high_watermark absolute 3GiB",
        &format!("Setting memory threshold on {node} to 3221225472 bytes ...\n"),
    );
    wait_for_alarm_text("no alarms");
    let status = tools.ok("rabbitmqctl status --formatter json");
    assert!(status.contains("\"absolute\":3221225472"), "{status}");
    tools.ok("rabbitmqctl -q set_disk_free_limit mem_relative 1000000");
    wait_for_alarm_text("Free disk space alarm on node");
    tools.assert_output(
        "rabbitmqctl set_disk_free_limit 50MB",
        &format!("Setting disk free limit on {node} to 50000000 bytes ...\n"),
    );
    wait_for_alarm_text("no alarms");

    tools.ok("rabbitmqctl set_log_level debug");
    tools.assert_fails("rabbitmqctl set_log_level loud", 64, "loud");
    let out = tools.ok("rabbitmqctl shutdown");
    assert!(out.ends_with("successfully shut down\n"), "{out}");
    assert!(tools.broker.wait_for_exit().success());
    tools.assert_fails("rabbitmqctl stop", 69, "Target node is not running");
}

#[test]
fn log_file_is_written_rotated_and_readable_by_commands() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("logs");
    let tools = Tools::start_with(&[
        ("log.dir", dir.to_str().unwrap()),
        ("log.file", "rabbit.log"),
        ("log.file.rotation.count", "2"),
    ]);
    let file = dir.join("rabbit.log");
    let read = |path: &std::path::Path| fs::read_to_string(path).unwrap();
    assert!(read(&file).contains("Server startup complete"));
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o640
    );
    let log_path = file.to_str().unwrap();
    tools.assert_output(
        "rabbitmq-diagnostics -q log_location",
        &format!("<stdout>\n{log_path}\n"),
    );
    let status = tools.ok("rabbitmqctl status --formatter json");
    assert!(status.contains(log_path), "{status}");
    let tail = tools.ok("rabbitmq-diagnostics -q log_tail -N 1");
    assert_eq!(tail.lines().count(), 1, "{tail}");
    assert!(
        tools
            .ok("rabbitmq-diagnostics log_tail")
            .contains("Server startup complete")
    );
    tools.assert_fails("rabbitmq-diagnostics log_tail --number x", 64, "--number");

    // Rotation starts a new file, and SIGHUP reopens the file after logrotate has moved it.
    tools.ok("rabbitmqctl rotate_logs");
    assert_eq!(read(&file), "");
    assert!(read(&dir.join("rabbit.log.0")).contains("Server startup complete"));
    let moved = dir.join("moved-externally");
    fs::rename(&file, &moved).unwrap();
    tools.broker.signal("HUP");
    eventually(Duration::from_secs(20), || file.exists().then_some(()));
    eventually(Duration::from_secs(20), || {
        read(&file).contains("configuration reloaded").then_some(())
    });

    // The stream shows only new lines, and ends by itself. The test cannot tell when it has started, so it keeps causing the expected line
    // until the stream ends. The output goes to a file, because it may exceed a pipe's capacity.
    let shown = temp_dir.path().join("shown");
    let mut stream = Command::new(tools.links.path().join("rabbitmq-diagnostics"))
        .args(["-q", "log_tail_stream", "-d", "2"])
        .env("RABBITMQ_MNESIA_DIR", tools.data_dir())
        .stdout(fs::File::create(&shown).unwrap())
        .spawn()
        .unwrap();
    while stream.try_wait().unwrap().is_none() {
        tools.ok("rabbitmqctl set_disk_free_limit 50MB");
    }
    let shown = read(&shown);
    assert!(shown.contains("disk free limit set to"), "{shown}");
    assert!(!shown.contains("Server startup complete"), "{shown}");
}
