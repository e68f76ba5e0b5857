apiVersion: v2
name: leveret
description: An AMQP 0-9-1 broker with replicated queues, compatible with RabbitMQ.
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">=1.21.0-0"
