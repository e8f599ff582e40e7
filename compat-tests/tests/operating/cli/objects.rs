//! Policies, limits, parameters and definitions.

use std::time::Duration;

use compat_tests::{Broker, eventually, skip_on_external_broker};
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Connection, ConnectionProperties};

use super::Tools;

#[test]
fn policies_limits_parameters_and_definitions_as_with_rabbitmqctl() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let tools = Tools::start();
    tools.assert_output(
        "rabbitmqctl set_policy pol ^q {\"max-length\":5} --priority 3 --apply-to queues",
        "Setting policy \"pol\" for pattern \"^q\" to \"{\"max-length\":5}\" with priority \"3\" for vhost \"/\" ...\n",
    );
    tools.assert_output(
        "rabbitmqctl list_policies",
        "Listing policies for vhost \"/\" ...\nvhost\tname\tpattern\tapply-to\tdefinition\tpriority\n\
         /\tpol\t^q\tqueues\t{\"max-length\":5}\t3\n",
    );
    tools.assert_output(
        "rabbitmqctl list_policies --formatter json",
        "[\n{\"vhost\":\"/\",\"name\":\"pol\",\"pattern\":\"^q\",\"apply-to\":\"queues\",\
         \"definition\":\"{\\\"max-length\\\":5}\",\"priority\":3}\n]\n",
    );
    tools.assert_fails("rabbitmqctl set_policy p ^q no", 69, "JSON decoding error");
    tools.assert_fails(
        "rabbitmqctl set_policy p ^q {\"bogus\":5}",
        69,
        "Validation failed",
    );
    tools.ok("rabbitmqctl set_operator_policy op ^q {\"max-length\":50}");
    tools.assert_output(
        "rabbitmqctl -s list_operator_policies",
        "/\top\t^q\tall\t{\"max-length\":50}\t0\n",
    );
    tools.ok("rabbitmqctl clear_operator_policy op");
    tools.assert_fails(
        "rabbitmqctl clear_policy nopol",
        69,
        "Error:\nParameter does not exist\n",
    );

    tools.ok("rabbitmqctl set_vhost_limits -p / {\"max-connections\":5}");
    tools.assert_output(
        "rabbitmqctl list_vhost_limits",
        "Listing limits for vhost \"/\" ...\n{\"max-connections\":5}\n",
    );
    tools.ok("rabbitmqctl clear_vhost_limits");
    tools.assert_output("rabbitmqctl list_vhost_limits --formatter json", "[]\n");
    tools.ok("rabbitmqctl set_user_limits guest {\"max-channels\":7}");
    tools.assert_output(
        "rabbitmqctl -q list_user_limits --user guest",
        "{\"max-channels\":7}\n",
    );
    tools.ok("rabbitmqctl clear_user_limits guest all");
    tools.assert_output("rabbitmqctl -q list_user_limits --user guest", "{}\n");
    tools.assert_fails(
        "rabbitmqctl set_user_limits guest {\"bogus\":7}",
        65,
        "Unrecognised terms",
    );

    tools.ok("rabbitmqctl set_global_parameter gp {\"a\":1}");
    let globals = tools.ok("rabbitmqctl -q list_global_parameters");
    assert!(
        globals.starts_with("name\tvalue\n") && globals.contains("gp\t{\"a\":1}\n"),
        "{globals}"
    );
    tools.ok("rabbitmqctl set_cluster_name named");
    let status = tools.ok("rabbitmqctl cluster_status");
    assert!(status.contains("Cluster name: named\n"), "{status}");

    let file = tools.links.path().join("definitions.json");
    let file = file.to_str().unwrap();
    tools.assert_output(
        &format!("rabbitmqctl export_definitions {file}"),
        &format!("Exporting definitions in JSON to a file at \"{file}\" ...\n"),
    );
    tools.ok("rabbitmqctl clear_policy pol");
    tools.ok(&format!("rabbitmqctl import_definitions {file}"));
    let policies = tools.ok("rabbitmqctl -s list_policies");
    assert!(policies.contains("pol\t^q"), "imported again: {policies}");
    let definitions = tools.ok("rabbitmqctl export_definitions -");
    assert!(
        definitions.starts_with('{')
            && definitions.ends_with('}')
            && definitions.contains("\"pol\""),
        "{definitions}"
    );
    tools.assert_fails("rabbitmqctl import_definitions /nowhere", 65, "/nowhere");
}

async fn declare_and_publish(broker: &Broker) -> Connection {
    let connection = Connection::connect(broker.url(), ConnectionProperties::default());
    let connection = connection.await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(10));
    let durable = QueueDeclareOptions::durable();
    channel
        .queue_declare("q1".into(), durable, arguments)
        .await
        .unwrap();
    let none = FieldTable::default();
    channel
        .queue_declare("q2".into(), durable, none.clone())
        .await
        .unwrap();
    let bind = QueueBindOptions::default();
    channel
        .queue_bind("q1".into(), "amq.topic".into(), "a.*".into(), bind, none)
        .await
        .unwrap();
    for _ in 0..3 {
        let publish = BasicPublishOptions::default();
        let properties = BasicProperties::default();
        let published = channel.basic_publish("".into(), "q1".into(), publish, b"x", properties);
        published.await.unwrap();
    }
    connection
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_bindings_connections_and_consumers_are_listed_and_acted_on() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let tools = Tools::start();
    tools.assert_output(
        "rabbitmqctl list_queues",
        "Timeout: 60.0 seconds ...\nListing queues for vhost / ...\n",
    );
    let connection = declare_and_publish(&tools.broker).await;
    eventually(Duration::from_secs(20), || {
        let out = tools.ok("rabbitmqctl -q list_queues");
        (out == "name\tmessages\nq1\t3\nq2\t0\n").then_some(())
    });
    tools.assert_output(
        "rabbitmqctl -s list_queues name arguments policy durable state",
        "q1\t[{\"x-max-length\",10},{\"x-queue-type\",\"classic\"}]\t\ttrue\trunning\n\
         q2\t[{\"x-queue-type\",\"classic\"}]\t\ttrue\trunning\n",
    );
    tools.assert_output(
        "rabbitmqctl list_queues name arguments --formatter json",
        "[\n{\"name\":\"q1\",\"arguments\":{\"x-max-length\":10,\"x-queue-type\":\"classic\"}}\n\
         ,{\"name\":\"q2\",\"arguments\":{\"x-queue-type\":\"classic\"}}\n]\n",
    );
    tools.assert_output(
        "rabbitmqctl list_queues name messages consumers --formatter csv",
        "\"name\",\"messages\",\"consumers\"\n\"q1\",3,0\n\"q2\",0,0\n",
    );
    tools.assert_fails(
        "rabbitmqctl list_queues bogus",
        64,
        "Info key(s) bogus are not supported",
    );
    let bindings = tools.ok("rabbitmqctl -q list_bindings");
    let header =
        "source_name\tsource_kind\tdestination_name\tdestination_kind\trouting_key\targuments\n";
    assert!(bindings.starts_with(header), "{bindings}");
    assert!(
        bindings.contains("amq.topic\texchange\tq1\tqueue\ta.*\t[]\n"),
        "{bindings}"
    );
    let exchanges = tools.ok("rabbitmqctl -q list_exchanges");
    assert!(exchanges.contains("\namq.topic\ttopic\n"), "{exchanges}");

    let channel = connection.create_channel().await.unwrap();
    let consume = BasicConsumeOptions::default();
    let none = FieldTable::default();
    let consumer = channel
        .basic_consume("q2".into(), "ct1".into(), consume, none)
        .await
        .unwrap();
    let consumers = eventually(Duration::from_secs(20), || {
        let out = tools.ok("rabbitmqctl -q list_consumers");
        out.contains("ct1").then_some(out)
    });
    let header =
        "queue_name\tchannel_pid\tconsumer_tag\tack_required\tprefetch_count\tactive\targuments\n";
    assert!(
        consumers.starts_with(&format!("{header}q2\t<")),
        "{consumers}"
    );
    assert!(
        consumers.ends_with(">\tct1\ttrue\t0\ttrue\t[]\n"),
        "{consumers}"
    );
    let connections = tools.ok("rabbitmqctl -s list_connections");
    assert!(
        connections.starts_with("guest\t127.0.0.1\t"),
        "{connections}"
    );
    assert!(connections.ends_with("\trunning\n"), "{connections}");
    // The broker may still list a channel that the client has just dropped.
    eventually(Duration::from_secs(20), || {
        let channels = tools.ok("rabbitmqctl -s list_channels user");
        (channels == "guest\n").then_some(())
    });

    tools.assert_output(
        "rabbitmqctl purge_queue q1",
        "Purging queue 'q1' in vhost '/' ...\n",
    );
    tools.assert_output("rabbitmqctl -s list_queues name messages", "q1\t0\nq2\t0\n");
    tools.assert_fails("rabbitmqctl purge_queue nq", 69, "Error:\nnot_found\n");
    tools.assert_fails("rabbitmqctl delete_queue q2 --if-unused", 69, "in use");
    tools.ok("rabbitmqctl delete_queue q1");
    tools.assert_fails(
        "rabbitmqctl delete_queue q1",
        64,
        "Error:\nQueue not found\n",
    );

    let pid = tools.ok("rabbitmqctl -s list_connections pid");
    tools.ok(&format!("rabbitmqctl close_connection {} bye", pid.trim()));
    eventually(Duration::from_secs(20), || {
        (!connection.status().connected()).then_some(())
    });
    // The client learns of the close before the broker removes the connection.
    tools.wait_for_output("rabbitmqctl -s list_connections pid", "");
    tools.assert_fails("rabbitmqctl close_connection <1.2.3> bye", 69, "<1.2.3>");
    tools.assert_output(
        "rabbitmqctl close_all_connections bye",
        "Closing all connections in vhost /, reason: bye...\nClosed 0 connections\n",
    );
    drop(consumer);
}
