//! A shovel's lifecycle: it connects, moves messages and retries after failures, until it is
//! stopped or reaches its `delete-after` limit.

mod attempt;
mod host;
mod limit;
mod post;
mod progress;
mod queues;
mod resume;
mod status;

use std::sync::Arc;

use parking_lot::Mutex;

use self::attempt::Attempt;
use crate::definition::Definition;

pub use host::{Backlog, Host};
pub use status::{State, Status};

/// Runs a definition and publishes its status.
pub struct Shovel {
    definition: Definition,
    connection_name: String,
    status: Arc<Mutex<Status>>,
    host: Arc<dyn Host>,
}

impl std::fmt::Debug for Shovel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Shovel({}/{})",
            self.definition.vhost, self.definition.name
        )
    }
}

/// The result of [`Shovel::run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The shovel reached its limit, and the caller must delete its parameter.
    Done,
    /// The shovel failed, and retries are disabled.
    Failed,
}

impl Shovel {
    /// Creates a shovel that runs in `host`.
    pub fn new(definition: Definition, status: Arc<Mutex<Status>>, host: Arc<dyn Host>) -> Shovel {
        let ends = definition.ends().into_iter();
        status.lock().ends = ends.map(|(name, value)| (name.to_owned(), value)).collect();
        Shovel {
            connection_name: format!("Shovel {}", definition.name),
            definition,
            status,
            host,
        }
    }

    fn set(&self, state: State, reason: &str, uris: Option<(&str, &str)>) {
        let mut status = self.status.lock();
        status.state = state;
        status.blocked = false;
        status.reason = reason.to_owned();
        let shown = uris.map(|(src, dest)| (src.to_owned(), dest.to_owned()));
        (status.src_uri, status.dest_uri) = shown.unwrap_or_default();
        status.changed_ms = self.host.now_ms();
    }

    /// Shows why messages do not arrive, or with `None` that they do again.
    fn set_stalled(&self, reason: Option<&str>) {
        let mut status = self.status.lock();
        if reason.is_some() && !status.blocked {
            tracing::warn!(
                vhost = status.vhost,
                name = status.name,
                reason,
                "shovel is blocked; its source keeps the messages. Check the destination"
            );
        }
        status.blocked = reason.is_some();
        status.reason = reason.unwrap_or_default().to_owned();
    }

    /// Moves messages until the limit is reached, or forever. The future can be dropped at any
    /// point.
    pub async fn run(&self) -> End {
        match self.definition.lifetime {
            Some(lifetime) => tokio::time::timeout(lifetime, self.run_with_retries())
                .await
                .unwrap_or(End::Done),
            None => self.run_with_retries().await,
        }
    }

    async fn run_with_retries(&self) -> End {
        let Definition { vhost, name, .. } = &self.definition;
        if self.definition.has_ignored_fields {
            tracing::warn!(
                vhost,
                name,
                "shovel ignores dest-properties, dest-application-properties and \
                 dest-message-annotations, as RabbitMQ 4.2 does. Remove them"
            );
        }
        let mut attempt = 0;
        loop {
            self.set(State::Starting, "", None);
            let failure = match self.once(attempt).await {
                Ok(Attempt::Again) => continue,
                Ok(Attempt::Finished) => {
                    tracing::info!(vhost, name, "shovel finished");
                    return End::Done;
                }
                Err(failure) => failure,
            };
            attempt += 1;
            tracing::warn!(
                vhost,
                name,
                reason = %failure,
                "shovel failed; unacknowledged messages stay at its source. It retries after its \
                 reconnect-delay, unless that is 0"
            );
            self.set(State::Terminated, &failure.to_string(), None);
            match self.definition.reconnect {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return End::Failed,
            }
        }
    }
}
