//! Frames, chunks and batches of RabbitMQ's stream protocol.
