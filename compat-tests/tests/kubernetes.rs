//! The Kubernetes manifests, the Helm chart and the pods of RabbitMQ's cluster operator.
