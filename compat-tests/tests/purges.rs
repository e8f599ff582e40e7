//! Amazon's rule for purges, where the configuration asks for it.

use compat_tests::{Broker, eventually, skipped_on_foreign};

use crate::common::cmq::Key;
use crate::common::{PATIENCE, sqs};

#[test]
fn a_second_purge_is_refused_only_under_the_strict_rule() {
    if skipped_on_foreign("queues over HTTP") {
        return;
    }
    let refusal = Some("AWS.SimpleQueueService.PurgeQueueInProgress");
    for (strict, status, code) in [("false", "200", None), ("true", "403", refusal)] {
        let broker = Broker::start_with(&[("leveret.http.strict_purge", strict)]);
        let [management, host] =
            [broker.management_url(), broker.http_url()].map(|url| url.replace("http://", ""));
        let key = Key::make(&management);
        for queue in ["one", "other"] {
            let name = [("QueueName", queue)];
            let made = eventually(PATIENCE, || sqs::ask(&key, &host, "CreateQueue", &name));
            let url = [("QueueUrl", sqs::text_of(&made, "QueueUrl").expect("a URL"))];
            sqs::ask(&key, &host, "PurgeQueue", &url).expect("purged");
            let again = sqs::answer(&key, &host, "PurgeQueue", &url);
            assert_eq!(again.split(' ').nth(1), Some(status), "{again}");
            assert_eq!(sqs::text_of(&again, "Code"), code);
        }
    }
}
