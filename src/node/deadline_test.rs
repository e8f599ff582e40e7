//! The request time limit, on a single node.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::stage::Stage;
use leveret_amqp::{FieldTable, Properties};
use leveret_base::ConsumerId;
use leveret_core::deadline::{allow_wait, has_timed_out, note_topology_change};
use leveret_core::{Direct, Receive, Settled};

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(600);
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_handler_is_dropped_unless_it_has_changed_the_topology() {
    let stage = Stage::start(&[]).await;
    let node = stage.node();
    for changes_topology in [false, true] {
        let (resume, resumed) = oneshot::channel::<()>();
        let (finish, finished) = oneshot::channel();
        let handler = async move {
            if changes_topology {
                note_topology_change();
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
    let abandoned = timeout(PATIENCE, abandoned).await.unwrap();
    assert!(abandoned.unwrap_err().0.contains("disconnected"));

    let long_poll = async {
        allow_wait(LONG);
        tokio::time::sleep(SHORT * 5).await;
    };
    assert_eq!(node.run_request(SHORT, pending(), long_poll).await, Ok(()));
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_that_is_dropped_returns_its_leases() {
    let stage = Stage::start(&[]).await;
    let direct = Direct::operator(stage.node(), "/");
    let declared = direct.declare_queue("q".to_owned(), true, false, FieldTable::default());
    declared.await.unwrap();
    let (exchange, key) = (Bytes::new(), Bytes::from("q"));
    let properties = Properties::default().encode();
    let published = direct.publish(&exchange, &key, &properties, Bytes::from("x"));
    assert!(published.await.unwrap());

    // The request leases the message and is dropped before it settles.
    let registry = &stage.node().cluster.registry;
    let holder = ConsumerId(registry.consumer(&Arc::default()).0 + 1);
    let mut get = Box::pin(direct.get("q", 1, Settled::Rejected, usize::MAX));
    assert!((&mut get).now_or_never().is_none());
    assert!(registry.mailbox(holder).is_some());
    drop(get);

    assert!(registry.mailbox(holder).is_none());
    let wish = Receive {
        count: 1,
        visibility: None,
        wait: PATIENCE,
        bytes_max: usize::MAX,
    };
    assert_eq!(direct.receive("q", &wish).await.unwrap().len(), 1);
    stage.stop().await;
}
