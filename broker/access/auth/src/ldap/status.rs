//! Notices that the account of a logged-in user has been deleted or disabled.
//!
//! Groups often still list such an account. Only a change counts, because an entry that was never
//! seen active may be hidden, or may exist only to hold the groups of another backend's user.

use std::sync::atomic::{AtomicBool, Ordering};

use super::Dn;
use super::session::LdapSession;
use super::wire::{Scope, Search};
use crate::backend::{Denial, refused};

/// The attributes that disable an account in Active Directory, 389 Directory Server and OpenLDAP.
const ATTRIBUTES: &str = "userAccountControl nsAccountLock pwdAccountLockedTime";
/// The flag in `userAccountControl`.
const ACCOUNT_DISABLED: u32 = 2;
/// The `pwdAccountLockedTime` that an administrator sets. Any other value follows wrong passwords,
/// which anyone can send.
const LOCKED_PERMANENTLY: &str = "000001010000Z";
const NO_SUCH_OBJECT: u32 = 32;

/// Interprets a value of any of the [`ATTRIBUTES`]; their syntaxes do not overlap.
fn disables(value: &str) -> bool {
    match value.parse::<u32>() {
        Ok(flags) => flags & ACCOUNT_DISABLED != 0,
        Err(_) => value == LOCKED_PERMANENTLY || value.eq_ignore_ascii_case("true"),
    }
}

/// The state of one login's account.
#[derive(Default)]
pub(super) struct AccountStatus {
    was_active: AtomicBool,
}

impl AccountStatus {
    /// Refuses an account that is no longer active. It causes no bind.
    pub(super) async fn check(&self, session: &mut LdapSession, dn: &str) -> Result<(), Denial> {
        if !session.is_connected() || Dn::parse(dn).is_none() {
            return Ok(());
        }
        let search = Search {
            base: dn,
            scope: Scope::Base,
            any_of: &[],
            attribute: Some(ATTRIBUTES),
        };
        let (code, entries) = session.search_with_code(search).await?;
        let is_active = match (code, entries.as_slice()) {
            (0, [entry]) => !entry.values.iter().any(|value| disables(value)),
            (NO_SUCH_OBJECT, _) => false,
            _ => return Ok(()),
        };
        if self.was_active.fetch_or(is_active, Ordering::Relaxed) && !is_active {
            Err(refused("the account is deleted or disabled"))
        } else {
            Ok(())
        }
    }
}
