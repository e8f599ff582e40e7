//! The Rust stream client with a named publisher, filtering, offset tracking, and a super stream with a single active consumer.
//!
//! Arguments: the port, and a name for the streams.

use futures::StreamExt;
use rabbitmq_stream_client::types::{
    HashRoutingMurmurStrategy, Message, OffsetSpecification, RoutingStrategy,
};
use rabbitmq_stream_client::{Environment, FilterConfiguration};

const COUNT: u64 = 100;

fn numbered(number: u64) -> Message {
    Message::builder().body(number.to_string()).build()
}

fn number_of(message: &Message) -> u64 {
    let text = String::from_utf8_lossy(message.data().unwrap());
    text.parse().unwrap()
}

fn parity(message: &Message) -> String {
    (number_of(message) % 2).to_string()
}

async fn filtering_and_offsets(environment: &Environment, stream: &str) {
    environment.stream_creator().create(stream).await.unwrap();
    // The second publisher continues the sequence of the first.
    for numbers in [0..COUNT / 2, COUNT / 2..COUNT] {
        let builder = environment.producer().name("writer");
        let builder = builder.filter_value_extractor(parity);
        let mut producer = builder.build(stream).await.unwrap();
        for number in numbers {
            let status = producer.send_with_confirm(numbered(number)).await.unwrap();
            assert!(status.confirmed());
        }
        producer.close().await.unwrap();
    }
    let mut consumer = environment
        .consumer()
        .name("reader")
        .offset(OffsetSpecification::First)
        .filter_input(Some(FilterConfiguration::new(vec!["1".to_owned()], false)))
        .build(stream)
        .await
        .unwrap();
    for number in (1..COUNT).step_by(2) {
        let delivery = consumer.next().await.unwrap().unwrap();
        assert_eq!(number_of(delivery.message()), number);
    }
    consumer.store_offset(42).await.unwrap();
    assert_eq!(consumer.query_offset().await.unwrap(), 42);
}

async fn super_stream(environment: &Environment, name: &str) {
    let creator = environment.stream_creator();
    creator.create_super_stream(name, 3, None).await.unwrap();
    let routing = RoutingStrategy::HashRoutingStrategy(HashRoutingMurmurStrategy {
        routing_extractor: &parity,
    });
    let builder = environment.super_stream_producer(routing);
    let mut producer = builder.build(name).await.unwrap();
    for number in 0..COUNT {
        let sent = producer.send(numbered(number), |_| async {}).await;
        sent.unwrap();
    }
    let mut consumer = environment
        .super_stream_consumer()
        .name("group")
        .offset(OffsetSpecification::First)
        .enable_single_active_consumer(true)
        .consumer_update(|_, _| async { OffsetSpecification::First })
        .build(name)
        .await
        .unwrap();
    let mut found = Vec::new();
    for _ in 0..COUNT {
        found.push(number_of(consumer.next().await.unwrap().unwrap().message()));
    }
    found.sort_unstable();
    assert_eq!(found, (0..COUNT).collect::<Vec<_>>());
}

#[tokio::main]
async fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let port: u16 = arguments[1].parse().unwrap();
    let builder = Environment::builder().host("127.0.0.1").port(port);
    let environment = builder.build().await.unwrap();
    filtering_and_offsets(&environment, &format!("{}-filtered", arguments[2])).await;
    super_stream(&environment, &arguments[2]).await;
    println!("passed");
}
