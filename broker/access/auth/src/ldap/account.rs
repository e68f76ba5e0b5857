//! The accounts that the node binds as.
//!
//! A password can change while its clients stay connected, and directories lock an account after a
//! few wrong binds. Permission checks therefore prefer a connection that is already bound, bind one
//! at a time, and stop using a password at its first refusal.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::pool::Pool;
use super::wire::Connection;
use crate::backend::{Denial, failed};

/// How long a check waits for a bound connection that is in use, before it binds another.
const REUSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause after which checks retry the refused password of a service account.
const SERVICE_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// The identity of a bind. The default is anonymous.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) password: Vec<u8>,
    /// A refusal is the user's. For any other account it is a fault of the configuration.
    pub(super) is_user: bool,
}

/// The account of permission checks, shared by all clients whose queries run under it.
#[derive(Default)]
pub(super) struct QueryAccount {
    /// The credentials of the latest login, and when the directory refused them.
    credentials: Mutex<(Account, Option<Instant>)>,
    /// Held while a check obtains its connection.
    queue: tokio::sync::Mutex<()>,
    /// The number of [`Lease`]s.
    leases: watch::Sender<usize>,
}

/// Counts a bound connection as in use.
pub(super) struct Lease(Arc<QueryAccount>);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.leases.send_modify(|count| *count -= 1);
    }
}

impl QueryAccount {
    /// Returns a connection that is bound as this account. A refused password is a failure, because
    /// it says nothing about the user's permissions.
    pub(super) async fn connect(
        self: &Arc<Self>,
        pool: &Pool,
    ) -> Result<(Connection, Lease), Denial> {
        let deadline = tokio::time::Instant::now() + REUSE_TIMEOUT;
        let (_first, mut leases) = (self.queue.lock().await, self.leases.subscribe());
        let connection = loop {
            let is_in_use = *leases.borrow_and_update() > 0;
            if let Some(connection) = pool.take_bound(self).await {
                break connection;
            }
            let (account, refused_at) = self.credentials.lock().clone();
            let is_refused = refused_at
                .is_some_and(|at| account.is_user || at.elapsed() < SERVICE_RETRY_INTERVAL);
            let is_released = match (is_in_use, is_refused) {
                (true, true) => leases.changed().await.is_ok(),
                (true, false) => tokio::time::timeout_at(deadline, leases.changed())
                    .await
                    .is_ok(),
                (false, false) => false,
                (false, true) => {
                    return Err(failed(format!(
                        "the directory refuses the password of {:?}, so permissions cannot be \
                         checked until a login uses the current one",
                        account.name
                    )));
                }
            };
            if is_released {
                continue;
            }
            let bound = pool.bind(&account).await?;
            let mut latest = self.credentials.lock();
            if latest.0 == account {
                latest.1 = bound.is_err().then(Instant::now);
            }
            if let Ok(connection) = bound {
                break connection;
            }
        };
        self.leases.send_modify(|count| *count += 1);
        Ok((connection, Lease(Arc::clone(self))))
    }
}

/// The query accounts of the clients that are logged in, by name.
#[derive(Default)]
pub(super) struct QueryAccounts(Mutex<HashMap<String, Weak<QueryAccount>>>);

impl QueryAccounts {
    /// Records the credentials of a successful login. They replace those of earlier logins.
    pub(super) fn share(&self, account: Account) -> Arc<QueryAccount> {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, account| account.strong_count() > 0);
        }
        let entry = all.entry(account.name.clone()).or_default();
        let shared = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&shared);
        *shared.credentials.lock() = (account, None);
        shared
    }
}
