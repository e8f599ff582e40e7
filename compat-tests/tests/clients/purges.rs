//! SQS's rule against repeated purges, which `leveret.http.strict_purge` enables.

use compat_tests::{Broker, eventually, skip_on_external_broker};

use crate::common::cmq::AccessKey;
use crate::common::{RESPONSE_TIMEOUT, sqs};

#[test]
fn a_second_purge_is_refused_only_under_the_strict_rule() {
    if skip_on_external_broker("queues over HTTP") {
        return;
    }
    let in_progress = Some("AWS.SimpleQueueService.PurgeQueueInProgress");
    for (strict, status, code) in [("false", "200", None), ("true", "403", in_progress)] {
        let broker = Broker::start_with(&[("leveret.http.strict_purge", strict)]);
        let [management, host] =
            [broker.management_url(), broker.http_url()].map(|url| url.replace("http://", ""));
        let key = AccessKey::create(&management);
        for queue in ["one", "other"] {
            let name = [("QueueName", queue)];
            let created = eventually(RESPONSE_TIMEOUT, || {
                sqs::try_call(&key, &host, "CreateQueue", &name)
            });
            let url = [(
                "QueueUrl",
                sqs::text_of(&created, "QueueUrl").expect("a URL"),
            )];
            sqs::try_call(&key, &host, "PurgeQueue", &url).expect("purged");
            let again = sqs::raw_response(&key, &host, "PurgeQueue", &url);
            assert_eq!(again.split(' ').nth(1), Some(status), "{again}");
            assert_eq!(sqs::text_of(&again, "Code"), code);
        }
    }
}
