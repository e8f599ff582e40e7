//! SQS with special configurations: start-up definitions, proxies and dead-letter queues.
