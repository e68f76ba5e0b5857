//! The directory operations of one login or permission check.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use super::account::{Account, Lease, QueryAccount};
use super::groups::Walk;
use super::pool::Pool;
use super::wire::{Connection, Entry, Scope, Search};
use crate::backend::{Denial, failed, refused};

/// The result codes of a search whose base cannot be seen: referral, noSuchObject, invalidDNSyntax
/// and insufficientAccessRights.
const NOT_VISIBLE: [u32; 4] = [10, 32, 34, 50];

/// How a session obtains its connection.
pub(super) enum Bind {
    /// A login always binds, so that the directory checks the password.
    Login(Account),
    /// A permission check may reuse a bound connection.
    Check(Arc<QueryAccount>),
}

/// Operations under one account. It connects on first use, and returns its connection on drop.
pub(super) struct LdapSession {
    pool: Arc<Pool>,
    bind: Bind,
    /// `None` during an operation, so that a failed or cancelled one drops the connection.
    connection: Option<Connection>,
    lease: Option<Lease>,
    /// The user's nested groups, by member attribute and scope.
    pub(super) walks: HashMap<(String, Scope), Walk>,
}

/// The entries of a search, or `None` if its base does not exist or is hidden.
pub(super) fn visible(code: u32, entries: Vec<Entry>) -> Result<Option<Vec<Entry>>, Denial> {
    match code {
        0 => Ok(Some(entries)),
        code if NOT_VISIBLE.contains(&code) => Ok(None),
        code => Err(failed(format!("a search ended with result code {code}"))),
    }
}

impl LdapSession {
    pub(super) fn new(pool: &Arc<Pool>, bind: Bind) -> LdapSession {
        LdapSession {
            pool: Arc::clone(pool),
            bind,
            connection: None,
            lease: None,
            walks: HashMap::new(),
        }
    }

    /// Ends a login, and leaves its connection to the checks of the same `account`.
    pub(super) fn leave_to(mut self, account: &Arc<QueryAccount>) {
        self.bind = Bind::Check(Arc::clone(account));
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    async fn take_connection(&mut self) -> Result<Connection, Denial> {
        match (self.connection.take(), &self.bind) {
            (Some(connection), _) => Ok(connection),
            (None, Bind::Check(account)) => {
                let (connection, lease) = account.connect(&self.pool).await?;
                self.lease = Some(lease);
                Ok(connection)
            }
            (None, Bind::Login(account)) => {
                let bound = self.pool.bind(account).await?;
                bound.map_err(|code| {
                    if account.is_user {
                        refused(format!(
                            "the directory refused the bind with result code {code}"
                        ))
                    } else {
                        failed(format!(
                            "the service account was refused with result code {code}"
                        ))
                    }
                })
            }
        }
    }

    /// Checks the password of a login.
    pub(super) async fn bind(&mut self) -> Result<(), Denial> {
        self.connection = Some(self.take_connection().await?);
        Ok(())
    }

    /// Returns the result code and the entries found.
    pub(super) async fn search_with_code(
        &mut self,
        search: Search<'_>,
    ) -> Result<(u32, Vec<Entry>), Denial> {
        let mut connection = self.take_connection().await?;
        let result = connection.search(&search).await;
        let result = result.map_err(|error| failed(format!("a search failed: {error}")))?;
        self.connection = Some(connection);
        Ok(result)
    }

    /// Returns the entries found, or `None` if the base does not exist or is hidden.
    pub(super) async fn search(
        &mut self,
        search: Search<'_>,
    ) -> Result<Option<Vec<Entry>>, Denial> {
        let (code, entries) = self.search_with_code(search).await?;
        visible(code, entries)
    }
}

impl Drop for LdapSession {
    fn drop(&mut self) {
        let account = match &self.bind {
            Bind::Login(_) => Weak::new(),
            Bind::Check(account) => Arc::downgrade(account),
        };
        if let Some(connection) = self.connection.take() {
            self.pool.put_idle(connection, account);
        }
    }
}
