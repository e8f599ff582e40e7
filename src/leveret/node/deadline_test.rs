//! The request time limit, on a single node.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::test_node::TestNode;
use leveret_amqp::{FieldTable, Properties};
use leveret_base::ConsumerId;
use leveret_core::deadline::{allow_wait, has_timed_out, record_topology_change};
use leveret_core::{DirectClient, ReceiveRequest, SettleOutcome};

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_handler_is_dropped_unless_it_has_changed_the_topology() {
    let test_node = TestNode::start(&[]).await;
    let node = test_node.node();
    for changes_topology in [false, true] {
        let (resume, resumed) = oneshot::channel::<()>();
        let (finish, finished) = oneshot::channel();
        let handler = async move {
            if changes_topology {
                record_topology_change();
            }
            resumed.await.unwrap();
            finish.send(has_timed_out()).unwrap();
        };
        let result = node.run_request(SHORT, pending(), handler).await;
        assert!(result.unwrap_err().0.contains("timed out after 0.02 s"));
        assert_eq!(resume.send(()).is_ok(), changes_topology);
        assert_eq!(finished.await.ok(), changes_topology.then_some(true));
    }
    assert_eq!(node.stats.requests_timed_out.get(), 2);

    let abandoned = node.run_request(LONG, ready(()), pending::<()>());
    let abandoned = timeout(TIMEOUT, abandoned).await.unwrap();
    assert!(abandoned.unwrap_err().0.contains("disconnected"));

    let long_poll = async {
        allow_wait(LONG);
        tokio::time::sleep(SHORT * 5).await;
    };
    assert_eq!(node.run_request(SHORT, pending(), long_poll).await, Ok(()));
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_that_is_dropped_returns_its_leases() {
    let test_node = TestNode::start(&[]).await;
    let direct = DirectClient::operator(test_node.node(), "/");
    let declared = direct.declare_queue("q".to_owned(), true, false, FieldTable::default());
    declared.await.unwrap();
    let record = direct.find_readable_queue("q").unwrap();
    let cluster = &test_node.node().cluster;
    let set = cluster.set(record.sets().next().unwrap()).unwrap();
    let (exchange, key) = (Bytes::new(), Bytes::from("q"));
    let properties = Properties::default().encode();

    for waits_for_lease in [true, false] {
        let published = direct.publish(&exchange, &key, &properties, Bytes::from("x"));
        assert!(published.await.unwrap());

        let registry = cluster.registry();
        let holder = ConsumerId(registry.register_consumer(&Arc::default()).0 + 1);
        let mut get = Box::pin(direct.get("q", 1, SettleOutcome::Reject, usize::MAX));
        // The replica's lock delays the reply. Otherwise the request could reject the message within this one poll.
        let is_pending = set.with(|_| (&mut get).now_or_never().is_none());
        assert_eq!(is_pending, Some(true));
        assert!(registry.mailbox(holder).is_some());
        if waits_for_lease {
            assert_eq!(direct.counts(&record).await.unwrap()[..2], [0, 1]);
        }
        drop(get);

        assert!(registry.mailbox(holder).is_none());
        let options = ReceiveRequest {
            count: 1,
            visibility: None,
            wait: TIMEOUT,
            bytes_max: usize::MAX,
        };
        assert_eq!(direct.receive("q", &options).await.unwrap().len(), 1);
    }
    test_node.stop().await;
}
