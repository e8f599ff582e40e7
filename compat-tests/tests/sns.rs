//! SNS subscriptions in a cluster and with special configurations.
