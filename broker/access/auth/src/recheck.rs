//! Asks the backend again, in the background, for the permissions that an open connection uses.
//!
//! A task wakes the connection twice in each round: to list the permissions that it holds, and
//! to act on the refusals. The connection never waits for the backend.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_topology::{AccessRequest, ExternalPermissions};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::backend::Request;
use crate::{Auth, Identity, Task};

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(60);

/// The refusals of one round. As a source of permissions it allows everything else.
#[derive(Debug, Default)]
pub struct Revoked {
    refusals: HashMap<Request, String>,
}

impl Revoked {
    /// Whether the backend has refused nothing.
    pub fn is_empty(&self) -> bool {
        self.refusals.is_empty()
    }
}

impl ExternalPermissions for Revoked {
    fn check(&self, request: AccessRequest<'_>) -> Result<(), String> {
        let refusal = self.refusals.get(&request.into());
        refusal.cloned().map_or(Ok(()), Err)
    }

    /// A backend gives tags only at a login.
    fn has_tag(&self, _: &str) -> bool {
        true
    }
}

/// Allows everything, and lists the requests.
#[derive(Debug, Default)]
struct Held(Mutex<Vec<Request>>);

impl ExternalPermissions for Held {
    fn check(&self, request: AccessRequest<'_>) -> Result<(), String> {
        self.0.lock().push(request.into());
        Ok(())
    }

    fn has_tag(&self, _: &str) -> bool {
        true
    }
}

#[derive(Debug)]
enum Progress {
    Due(oneshot::Sender<Vec<Request>>),
    Done(Box<Revoked>),
}

/// The rechecks of one connection. Dropping this ends them.
#[derive(Debug)]
pub struct Rechecks {
    progress: mpsc::Receiver<Progress>,
    _task: Task<Option<()>>,
}

impl Rechecks {
    /// Starts the rechecks. The connection calls [`Rechecks::poll`] after each call of `wake`.
    /// Returns `None` if the permissions are stored or come from a token.
    pub fn start(
        auth: &Auth,
        identity: Arc<Identity>,
        wake: impl Fn() + Send + 'static,
    ) -> Option<Rechecks> {
        if !identity.needs_rechecks() {
            return None;
        }
        let ((sender, progress), mut cleared) = (mpsc::channel(1), auth.cleared.subscribe());
        let round = async move {
            while !matches!(
                tokio::time::timeout(INTERVAL, cleared.changed()).await,
                Ok(Err(_))
            ) {
                let (reply, held) = oneshot::channel();
                sender.send(Progress::Due(reply)).await.ok()?;
                wake();
                let refusals = identity.recheck(held.await.ok()?).await;
                sender
                    .send(Progress::Done(Box::new(Revoked { refusals })))
                    .await
                    .ok()?;
                wake();
            }
            None
        };
        Some(Rechecks {
            progress,
            _task: auth.spawn(round),
        })
    }

    /// Returns the result of a round that has ended. `check` runs the checks of all that the
    /// connection holds, with the permissions that it is given.
    pub fn poll(&mut self, check: impl FnOnce(&dyn ExternalPermissions)) -> Option<Revoked> {
        match self.progress.try_recv().ok()? {
            Progress::Done(revoked) => return Some(*revoked),
            Progress::Due(reply) => {
                let held = Held::default();
                check(&held);
                // The send fails only if the node is stopping.
                drop(reply.send(held.0.into_inner()));
            }
        }
        None
    }
}
