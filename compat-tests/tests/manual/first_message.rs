use futures_util::StreamExt;
use lapin::{BasicProperties, Confirmation, Connection, ConnectionProperties, options::*, types::FieldTable};

type Error = Box<dyn std::error::Error>;

async fn send_and_receive(url: &str) -> Result<String, Error> {
    let connection = Connection::connect(url, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.queue_declare("orders".into(), QueueDeclareOptions::durable(), FieldTable::default()).await?;

    // Producer
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let persistent = BasicProperties::default().with_delivery_mode(2);
    let confirm = channel.basic_publish("".into(), "orders".into(), BasicPublishOptions::default(), b"hello", persistent).await?;
    if !matches!(confirm.await?, Confirmation::Ack(_)) {
        return Err("the broker did not accept the message".into());
    }

    // Consumer
    channel.basic_qos(100, BasicQosOptions::default()).await?;
    let mut consumer = channel.basic_consume("orders".into(), "".into(), BasicConsumeOptions::default(), FieldTable::default()).await?;
    let delivery = consumer.next().await.ok_or("the consumer was cancelled")??;
    delivery.ack(BasicAckOptions::default()).await?;

    channel.close(200, "done".into()).await?;
    connection.close(200, "done".into()).await?;
    Ok(String::from_utf8(delivery.data)?)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    println!("received {}", send_and_receive("amqp://guest:guest@localhost:5672/%2f").await?);
    Ok(())
}
