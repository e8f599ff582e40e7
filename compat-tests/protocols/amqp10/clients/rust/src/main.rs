//! fe2o3-amqp sends, releases, accepts and commits. The arguments are the broker's URL and the address of an empty queue.

use fe2o3_amqp::transaction::*;
use fe2o3_amqp::{Connection, Receiver, Sender, Session};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let (url, address) = (arguments[1].as_str(), arguments[2].as_str());
    let mut connection = Connection::open("rust", url).await.unwrap();
    let mut session = Session::begin(&mut connection).await.unwrap();
    let mut sender = Sender::attach(&mut session, "sender", address).await.unwrap();
    let mut receiver = Receiver::attach(&mut session, "receiver", address).await.unwrap();

    let large = "x".repeat(300_000);
    assert!(sender.send(large.clone()).await.unwrap().is_accepted());
    let first = receiver.recv::<String>().await.unwrap();
    receiver.release(&first).await.unwrap();
    let again = receiver.recv::<String>().await.unwrap();
    assert!(*again.body() == large);
    receiver.accept(&again).await.unwrap();

    // This is more than the receiver's credit, which it must renew.
    for number in 0..500 {
        assert!(sender.send(number.to_string()).await.unwrap().is_accepted());
        let delivery = receiver.recv::<String>().await.unwrap();
        assert_eq!(*delivery.body(), number.to_string());
        receiver.accept(&delivery).await.unwrap();
    }

    let controller = Controller::attach(&mut session, "controller").await.unwrap();
    let dropped = Transaction::declare(&controller, None).await.unwrap();
    dropped.post(&mut sender, "dropped").await.unwrap();
    dropped.rollback().await.unwrap();
    let kept = Transaction::declare(&controller, None).await.unwrap();
    kept.post(&mut sender, "kept").await.unwrap();
    kept.commit().await.unwrap();
    let delivery = receiver.recv::<String>().await.unwrap();
    assert_eq!(delivery.body().as_str(), "kept");
    receiver.accept(&delivery).await.unwrap();

    controller.close().await.unwrap();
    sender.close().await.unwrap();
    receiver.close().await.unwrap();
    session.end().await.unwrap();
    connection.close().await.unwrap();
    println!("passed");
}
