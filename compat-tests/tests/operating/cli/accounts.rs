//! Users, permissions and access keys.

use std::time::Duration;

use compat_tests::{eventually, skip_on_external_broker};
use lapin::options::BasicGetOptions;
use lapin::types::{AMQPValue, FieldTable};

use super::Tools;
use crate::common::{channel_with_queue, connect, publish_confirmed};

#[test]
fn access_keys_are_created_listed_imported_and_deleted() {
    if skip_on_external_broker("its own command line") {
        return;
    }
    let tools = Tools::start();
    tools.assert_output("leveret keys", "there are no access keys\n");
    // A new cluster needs a moment to enable the newest feature level.
    let created = eventually(Duration::from_secs(30), || {
        let output = tools.run("leveret keys create guest --note the~shop");
        (output.code == 0).then_some(output.out)
    });
    let words: Vec<&str> = created.split_whitespace().collect();
    let (id, secret) = (words[1], words[3]);
    assert!(id.starts_with("AKID") && secret.len() == 40, "{created}");
    tools.assert_output(
        "leveret keys import guest x hidden --note old",
        "imported\n",
    );
    let rows = format!(
        "id{0}  user   vhost  note\n{id}  guest  /      the shop\nx{0} ",
        " ".repeat(18)
    );
    let listed = tools.ok("leveret keys list");
    assert!(
        listed.starts_with(&rows) && !listed.contains("hidden"),
        "{listed}"
    );
    tools.assert_fails("leveret keys create unknown", 1, "no such user: 'unknown'");
    tools.assert_fails(
        "leveret keys import guest y",
        1,
        "the secret must be one line",
    );
    tools.assert_output("leveret keys delete x", "deleted\n");
    tools.assert_fails("leveret keys delete x", 1, "there is no access key 'x'");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_settled_by_its_receipt_once() {
    if skip_on_external_broker("its own command line") {
        return;
    }
    let tools = Tools::start();
    let connection = connect(tools.broker.url()).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-receipt-handle".into(), AMQPValue::Boolean(true));
    let channel = channel_with_queue(&connection, "jobs", arguments).await;
    assert!(publish_confirmed(&channel, "jobs", b"one").await.unwrap());
    let got = channel.basic_get("jobs".into(), BasicGetOptions::default());
    let got = got.await.unwrap().expect("a message");
    let headers = got.properties.headers().as_ref().expect("headers");
    let Some(AMQPValue::LongString(receipt)) = headers.inner().get("x-receipt-handle") else {
        panic!("{headers:?}");
    };
    let settle = format!("leveret settle {receipt}");
    tools.assert_output(&settle, "settled\n");
    tools.assert_fails(&settle, 1, "has expired");
    tools.assert_fails(
        "leveret settle nonsense",
        1,
        "no receipt handle of this cluster",
    );
}

#[test]
fn users_tags_passwords_and_permissions_as_with_rabbitmqctl() {
    if skip_on_external_broker("the command line") {
        return;
    }
    let tools = Tools::start();
    tools.assert_output(
        "rabbitmqctl add_user u1 p1",
        "Adding user \"u1\" ...\nDone. Don't forget to grant the user permissions to some virtual hosts! \
         See 'rabbitmqctl help set_permissions' to learn more.\n",
    );
    tools.assert_output("rabbitmqctl -q add_user u2 p2", "");
    tools.assert_fails(
        "rabbitmqctl add_user u1 p1",
        70,
        "Error:\nUser \"u1\" already exists\n",
    );
    tools.assert_fails("rabbitmqctl add_user", 64, "username");
    tools.assert_output(
        "rabbitmqctl set_user_tags u1 management policymaker",
        "Setting tags for user \"u1\" to [management, policymaker] ...\n",
    );
    let rows = "guest\t[administrator]\nu1\t[management, policymaker]\nu2\t[]\n";
    tools.assert_output(
        "rabbitmqctl list_users",
        &format!("Listing users ...\nuser\ttags\n{rows}"),
    );
    tools.assert_output("rabbitmqctl -q list_users", &format!("user\ttags\n{rows}"));
    tools.assert_output("rabbitmqctl -q list_users --no-table-headers", rows);
    tools.assert_output("rabbitmqctl -s list_users", rows);
    tools.assert_output(
        "rabbitmqctl list_users --formatter json",
        "[\n{\"user\":\"guest\",\"tags\":[\"administrator\"]}\n\
         ,{\"user\":\"u1\",\"tags\":[\"management\",\"policymaker\"]}\n,{\"user\":\"u2\",\"tags\":[]}\n]\n",
    );
    for line in [
        "delete_user unknown",
        "change_password unknown x",
        "set_user_tags unknown x",
    ] {
        let line = format!("rabbitmqctl {line}");
        tools.assert_fails(&line, 67, "Error:\nUser \"unknown\" does not exist\n");
    }
    tools.assert_output(
        "rabbitmqctl authenticate_user u1 p1",
        "Authenticating user \"u1\" ...\nSuccess\n",
    );
    tools.ok("rabbitmqctl change_password u1 other");
    tools.assert_fails(
        "rabbitmqctl authenticate_user u1 p1",
        65,
        "failed to authenticate user \"u1\"",
    );
    tools.ok("rabbitmqctl authenticate_user u1 other");
    tools.ok("rabbitmqctl clear_password u1");
    tools.assert_fails(
        "rabbitmqctl authenticate_user u1 other",
        65,
        "invalid credentials",
    );
    let tags = tools.ok("rabbitmqctl -q list_users");
    assert!(
        tags.contains("u1\t[management, policymaker]"),
        "a new password leaves the tags: {tags}"
    );

    tools.ok("rabbitmqctl add_vhost v1 --description d1 --tags t1,t2 --default-queue-type quorum");
    tools.assert_output("rabbitmqctl add_vhost v1", "Adding vhost \"v1\" ...\n");
    tools.assert_output(
        "rabbitmqctl list_vhosts",
        "Listing vhosts ...\nname\n/\nv1\n",
    );
    tools.assert_output(
        "rabbitmqctl -q list_vhosts name description tags default_queue_type tracing",
        "name\tdescription\ttags\tdefault_queue_type\ttracing\n\
         /\t\t[]\tclassic\tfalse\nv1\td1\t[t1, t2]\tquorum\tfalse\n",
    );
    tools.assert_fails(
        "rabbitmqctl list_vhosts bogus",
        64,
        "Info key(s) bogus are not supported",
    );
    tools.assert_output(
        "rabbitmqctl set_permissions -p v1 u1 ^a '' .*",
        "Setting permissions for user \"u1\" in vhost \"v1\" ...\n",
    );
    tools.assert_output(
        "rabbitmqctl list_permissions -p v1",
        "Listing permissions for vhost \"v1\" ...\nuser\tconfigure\twrite\tread\nu1\t^a\t\t.*\n",
    );
    tools.assert_output(
        "rabbitmqctl -q list_user_permissions u1",
        "vhost\tconfigure\twrite\tread\nv1\t^a\t\t.*\n",
    );
    tools.assert_fails(
        "rabbitmqctl list_permissions -p no",
        65,
        "Virtual host 'no' does not exist",
    );
    tools.assert_fails(
        "rabbitmqctl set_permissions -p v1 unknown a b c",
        67,
        "does not exist",
    );
    tools.assert_fails(
        "rabbitmqctl set_permissions -p v1 u1 ( b c",
        69,
        "invalid regular expression",
    );
    tools.ok("rabbitmqctl set_topic_permissions -p v1 u1 amq.topic ^a ^b");
    tools.assert_output(
        "rabbitmqctl -s list_topic_permissions -p v1",
        "u1\tamq.topic\t^a\t^b\n",
    );
    tools.ok("rabbitmqctl clear_topic_permissions -p v1 u1");
    tools.ok("rabbitmqctl clear_permissions -p v1 u1");
    tools.assert_output("rabbitmqctl -s list_permissions -p v1", "");
    tools.assert_output("rabbitmqctl delete_vhost v1", "Deleting vhost \"v1\" ...\n");
    tools.assert_fails(
        "rabbitmqctl delete_vhost v1",
        65,
        "Virtual host 'v1' does not exist",
    );
    tools.assert_output("rabbitmqctl delete_user u2", "Deleting user \"u2\" ...\n");
}
