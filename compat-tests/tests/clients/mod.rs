//! Stock clients of every protocol, and the comparison with RabbitMQ.

mod amqprs;
mod differential;
mod http_client;
mod protocols;
mod purges;
mod python_clients;
mod sns;
mod sqs;
pub mod stock_clients;
