//! SQS clients that record what they do in the journal, and the requests of the management API that the faults need.

use compat_tests::cluster::{HTTP_PORT, MANAGEMENT_PORT};
use compat_tests::journal::MessageId;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::load::{Clients, PUBLISH_INTERVAL, Publisher, Session, with_client_timeout};
use super::queues::{Feature, Queue};
use super::{Result, ensure};
use crate::common::sqs::{self, text_of};
use crate::common::web::base64;

const VISIBILITY_TIMEOUT_SECONDS: &str = "3";

/// An HTTP request that is ready to be sent.
pub struct Request {
    address: String,
    text: String,
}

impl Request {
    /// An SQS action on a queue.
    pub fn sqs(
        clients: &Clients,
        host: &str,
        queue: &Queue,
        action: &str,
        parameters: &[(&str, &str)],
    ) -> Self {
        let address = format!("{host}:{HTTP_PORT}");
        let url = format!("http://{address}/000000000000/{}", queue.name);
        let parameters = [&[("QueueUrl", url.as_str())], parameters].concat();
        let text = sqs::request(&clients.key, &address, action, &parameters);
        Self { address, text }
    }

    /// `SendMessage`.
    pub fn send_message(clients: &Clients, host: &str, queue: &Queue, id: MessageId) -> Self {
        let (properties, body) = (clients.journal.properties(id), id.body());
        let (group, number) = (properties.group.to_string(), id.0.to_string());
        let delay = properties.delay.div_ceil(1000).to_string();
        let mut parameters = vec![("MessageBody", body.as_str())];
        if queue.has(Feature::MessageGroups) {
            parameters.push(("MessageGroupId", &group));
            parameters.push(("MessageDeduplicationId", &number));
        } else {
            parameters.push(("DelaySeconds", &delay));
        }
        Self::sqs(clients, host, queue, "SendMessage", &parameters)
    }

    /// A request of the management API.
    pub fn api(host: &str, method: &str, path: &str, body: Option<Value>) -> Self {
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let (credentials, length) = (base64(b"guest:guest"), body.len());
        Self {
            address: format!("{host}:{MANAGEMENT_PORT}"),
            text: format!(
                "{method} /api{path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Basic {credentials}\r\nConnection: close\r\n\
                 Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
            ),
        }
    }

    /// Sends the request. The caller gives it up by dropping the socket.
    pub async fn start(&self) -> Result<TcpStream> {
        let mut socket = with_client_timeout(TcpStream::connect(&self.address)).await?;
        with_client_timeout(socket.write_all(self.text.as_bytes())).await?;
        Ok(socket)
    }

    /// The status and body of the response.
    pub async fn response(&self) -> Result<(u16, String)> {
        let mut response = String::new();
        with_client_timeout(self.start().await?.read_to_string(&mut response)).await?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
        let status = head.split(' ').nth(1).ok_or("no status")?.parse()?;
        Ok((status, body.to_owned()))
    }

    /// The body of the response, which must be a success.
    pub async fn success(&self) -> Result<String> {
        let (status, body) = self.response().await?;
        ensure(status < 300, || format!("HTTP status {status}: {body}"))?;
        Ok(body)
    }
}

/// Sends messages until the session ends.
pub async fn publish(session: &Session<'_>, publisher: &mut Publisher) -> Result<()> {
    let clients = session.clients;
    while session.is_open() {
        for id in publisher.next_burst(session, 1) {
            let request = Request::send_message(clients, session.host, session.queue, id);
            let (status, _) = request.response().await?;
            publisher.replied(&clients.journal, id, status == 200);
        }
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
    Ok(())
}

/// Receives and deletes messages until the session ends.
pub async fn consume(session: &Session<'_>) -> Result<()> {
    let (clients, journal) = (session.clients, &session.clients.journal);
    let request = |action: &str, parameters: &[(&str, &str)]| {
        Request::sqs(clients, session.host, session.queue, action, parameters)
    };
    let receive = [
        ("MaxNumberOfMessages", "10"),
        ("WaitTimeSeconds", "1"),
        ("VisibilityTimeout", VISIBILITY_TIMEOUT_SECONDS),
        ("AttributeName.1", "ApproximateReceiveCount"),
    ];
    let consumer = journal.add_consumer(session.queue.id);
    while session.may_consume() {
        let response = request("ReceiveMessage", &receive).success().await?;
        // A response that was cut off would look like a damaged message.
        ensure(response.contains("</ReceiveMessageResponse>"), || {
            "the response is incomplete".to_owned()
        })?;
        let mut held = Vec::new();
        for message in response.split("<Message>").skip(1) {
            let field = |name| text_of(message, name).unwrap_or_default();
            // The count leaves out deliveries over AMQP. Only a FIFO queue has no AMQP consumer here.
            let redelivered = field("Value") != "1" || !session.queue.has(Feature::MessageGroups);
            let recorded = journal.delivered(consumer, field("Body").as_bytes(), redelivered);
            held.extend(recorded.map(|(_, record)| (record, field("ReceiptHandle"))));
        }
        tokio::time::sleep(PUBLISH_INTERVAL).await;
        let mut entries = Vec::new();
        for (number, (record, receipt)) in (1..).zip(held) {
            journal.settle(record);
            let entry = format!("DeleteMessageBatchRequestEntry.{number}");
            entries.push((format!("{entry}.Id"), format!("m{number}")));
            entries.push((format!("{entry}.ReceiptHandle"), receipt.to_owned()));
        }
        if !entries.is_empty() {
            let entries: Vec<(&str, &str)> = entries.iter().map(|(k, v)| (&**k, &**v)).collect();
            request("DeleteMessageBatch", &entries).success().await?;
        }
    }
    Ok(())
}
