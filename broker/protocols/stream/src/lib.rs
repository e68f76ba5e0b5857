//! Connections of RabbitMQ's stream protocol.
