//! The permissions of a job's user from an external backend, and how they outlast the job's node.
//!
//! No password or token is stored. A job that resumes asks the backend again if that needs no
//! secret. A token's grants cannot change, so they hold until it expires. A backend that needs the
//! password may have revoked its grants, so they serve only to finish the open batch.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_auth::{Identity, Login, Protocol, request_key};
use leveret_topology::{AccessRequest, ExternalPermissions, Refusal};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Messages, Result};

pub(super) const BACKEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The most granted requests that a job stores.
const GRANTS_MAX: usize = 64;

/// The part of a login that a job's task stores.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SavedLogin {
    Backend {
        name: String,
        tags: Vec<String>,
        peer: IpAddr,
    },
    Grants {
        requests: BTreeSet<String>,
        expires_ms: Option<u64>,
        /// The grants come from a server that answers only with the user's password.
        #[serde(default)]
        are_revocable: bool,
    },
}

/// A user whose permissions the broker does not store.
#[derive(Debug)]
pub(super) struct ExternalUser {
    name: String,
    /// A job that resumes has none until [`ExternalUser::log_in_again`] finds one.
    pub identity: OnceLock<Arc<Identity>>,
    pub saved: Mutex<SavedLogin>,
}

impl ExternalUser {
    pub fn logged_in(identity: Arc<Identity>) -> Arc<ExternalUser> {
        let saved = match identity
            .backend_name()
            .filter(|_| !identity.backend_needs_secret())
        {
            Some(name) => SavedLogin::Backend {
                name: name.to_owned(),
                tags: identity.tags().to_vec(),
                peer: identity.peer(),
            },
            None => SavedLogin::Grants {
                requests: BTreeSet::new(),
                expires_ms: identity.expires_ms(),
                are_revocable: identity.backend_name().is_some(),
            },
        };
        let user = ExternalUser::restored(identity.name(), saved);
        user.identity.get_or_init(|| identity);
        user
    }

    pub fn restored(name: &str, saved: SavedLogin) -> Arc<ExternalUser> {
        Arc::new(ExternalUser {
            name: name.to_owned(),
            identity: OnceLock::new(),
            saved: Mutex::new(saved),
        })
    }

    pub fn has_expired(&self) -> bool {
        matches!(*self.saved.lock(), SavedLogin::Grants { expires_ms: Some(at_ms), .. } if at_ms <= crate::wall_ms())
    }

    /// Fails if the user is restored, and nothing shows that the stored grants still hold.
    pub fn check_confirmed(&self, tools: &Messages) -> Result<()> {
        let accepts_tokens = tools.rules.auth().is_some_and(|auth| auth.accepts_tokens());
        let has_token = matches!(
            *self.saved.lock(),
            SavedLogin::Grants {
                are_revocable: false,
                ..
            }
        );
        if self.identity.get().is_some() || has_token && accepts_tokens {
            Ok(())
        } else {
            Err(Refusal::access(
                "the job was interrupted, and its user's permissions cannot be checked without a \
             new login. Start it again",
            ))
        }
    }

    /// Looks a restored user up, if the backend can do that without a secret. Blocks.
    pub fn log_in_again(&self, tools: &Messages) -> Result<()> {
        let SavedLogin::Backend { name, tags, peer } = self.saved.lock().clone() else {
            return Ok(());
        };
        let login = Login {
            host: tools.base.clone(),
            protocol: Protocol::Http,
            user: self.name.clone(),
            secret: None,
            peer,
            vhost: None,
            client_id: None,
            is_remote: false,
        };
        let found = tools.rules.auth().and_then(|auth| {
            let (shared, (sender, answers)) = (Arc::clone(&auth), crossbeam_channel::bounded(1));
            let _task = auth
                .spawn(async move { sender.send(shared.resume(&name, login, tags).await).is_ok() });
            leveret_host::sync::receive(&answers, BACKEND_TIMEOUT)?
        });
        let identity = found.ok_or_else(|| {
            Refusal::access(
                "the job was interrupted, and the authentication backend did not confirm its user. \
                 Start it again",
            )
        })?;
        self.identity.get_or_init(|| Arc::new(identity));
        Ok(())
    }
}

impl ExternalPermissions for ExternalUser {
    fn check(&self, request: AccessRequest<'_>) -> std::result::Result<(), String> {
        match (self.identity.get(), &mut *self.saved.lock()) {
            (Some(identity), SavedLogin::Grants { requests, .. })
                if requests.len() < GRANTS_MAX =>
            {
                identity.check(request)?;
                requests.insert(request_key(request));
                Ok(())
            }
            (Some(identity), _) => identity.check(request),
            (None, SavedLogin::Grants { requests, .. })
                if requests.contains(&request_key(request)) =>
            {
                Ok(())
            }
            (None, _) => Err(
                ": the job was interrupted, and lacks its user's login. Start it again".to_owned(),
            ),
        }
    }

    fn has_tag(&self, tag: &str) -> bool {
        (self.identity.get()).is_some_and(|identity| identity.has_tag(tag))
    }
}
