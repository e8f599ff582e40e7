apiVersion: v2
name: leveret
description: A replicated message broker that RabbitMQ clients use unchanged
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.27.0-0"
