//! Fair queues and the SQS purge in a cluster.
