//! AMQP 0-9-1 connections and channels, as state machines from bytes to bytes.
//!
//! This crate opens no socket. The binary feeds a [`connection::Connection`] and writes its output.

#![forbid(unsafe_code)]

pub mod channel;
pub mod connection;
