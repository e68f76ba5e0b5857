//! Logins and permission checks that go through external authentication backends.
//!
//! A method that needs a backend waits as it does for another node (see `request.rs`): the
//! connection reads no further, and the handler runs again when the answer has arrived.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_auth::{Auth, Denial, Identity, Login, Protocol, Rechecks, Revoked, Task};
use leveret_topology::{ExternalPermissions, Refusal};
use parking_lot::Mutex;

use super::LoginState;
use crate::clients::outbox::{CloseCause, Event};
use crate::clients::pending_reply::Answer;
use crate::session::fault::CREDENTIAL_EXPIRED;
use crate::session::request::Request;
use crate::session::{ClientSession, Fault, Peer};

/// The state of a connection on a node with external backends.
#[derive(Debug)]
pub(crate) struct External {
    auth: Arc<Auth>,
    protocol: Protocol,
    peer: Peer,
    /// The virtual host that the client has named before its login.
    vhost: Option<String>,
    /// The id of an MQTT client.
    client_id: Option<String>,
    identity: Option<Arc<Identity>>,
    /// The call to a backend that the current request waits for. Dropping it cancels the call.
    call: Option<Task<()>>,
    /// The outcome of a login or of a token's replacement, until the handler takes it.
    outcome: Arc<Mutex<Option<Result<Identity, Denial>>>>,
    /// Closes the connection when its token expires.
    expiry: Option<Task<()>>,
    rechecks: Option<Rechecks>,
    /// Refusals whose consumers have not been stopped yet.
    revoked: Option<Revoked>,
}

impl External {
    pub(in crate::session) fn new(auth: &Arc<Auth>, peer: &Peer) -> Box<External> {
        Box::new(External {
            auth: Arc::clone(auth),
            protocol: if peer.for_http {
                Protocol::Http
            } else {
                Protocol::Amqp
            },
            peer: peer.clone(),
            vhost: None,
            client_id: None,
            identity: None,
            call: None,
            outcome: Arc::default(),
            expiry: None,
            rechecks: None,
            revoked: None,
        })
    }
}

impl LoginState {
    pub(in crate::session) fn identity(&self) -> Option<Arc<Identity>> {
        self.external.as_ref()?.identity.clone()
    }

    /// The backends that the node had when the client connected.
    pub(in crate::session) fn backends(&self) -> Option<&Arc<Auth>> {
        Some(&self.external.as_ref()?.auth)
    }

    /// Tells the backends what a client names before its login.
    pub fn announce(&mut self, vhost: &str, client_id: Option<&str>) {
        if let Some(external) = &mut self.external {
            external.vhost = Some(vhost.to_owned());
            external.client_id = client_id.map(str::to_owned);
        }
    }

    /// Runs `call` on the backends' thread, and suspends the handler until it is done.
    fn wait_for(
        &mut self,
        request: &mut Request,
        call: impl Future<Output = ()> + Send + 'static,
    ) -> Fault {
        let reply = request.suspend(&self.outbox);
        if let Some(external) = &mut self.external {
            external.call = Some(external.auth.spawn(async move {
                call.await;
                reply.answer(Answer::Ended);
            }));
        }
        Fault::wait()
    }

    /// Logs in through the chain, or replaces the token of the `current` identity.
    fn obtain_identity(
        &mut self,
        request: &mut Request,
        user: &str,
        secret: Option<&[u8]>,
        current: Option<Arc<Identity>>,
    ) -> Result<Result<Arc<Identity>, Denial>, Fault> {
        let Some(external) = &mut self.external else {
            return Ok(Err(Denial::Failed(
                "the node has no external backend".into(),
            )));
        };
        let outcome = external.outcome.lock().take();
        if let Some(outcome) = outcome {
            let outcome = outcome.map(Arc::new);
            external.identity = outcome.clone().ok().or(external.identity.take());
            return Ok(outcome);
        }
        let login = Login {
            host: self.parts.base.clone(),
            protocol: external.protocol,
            user: user.to_owned(),
            secret: secret.map(<[u8]>::to_vec),
            peer: external.peer.peer.ip(),
            vhost: external.vhost.clone(),
            client_id: external.client_id.clone(),
            is_remote: !external.peer.within,
        };
        let (auth, slot) = (Arc::clone(&external.auth), Arc::clone(&external.outcome));
        Err(self.wait_for(request, async move {
            let outcome = match current {
                Some(current) => current.renew(login).await,
                None => auth.log_in(login).await,
            };
            *slot.lock() = Some(outcome);
        }))
    }

    /// Logs in through the chain. Returns the user's name, and whether it is an impersonator.
    pub(super) fn log_in_externally(
        &mut self,
        request: &mut Request,
        user: &str,
        secret: Option<&[u8]>,
    ) -> Result<Result<(String, bool), String>, Fault> {
        Ok(match self.obtain_identity(request, user, secret, None)? {
            Ok(identity) => Ok((identity.name().to_owned(), is_impersonator(&identity))),
            Err(denial) => Err(denial.to_string()),
        })
    }

    /// The permissions of `user`, who has logged in on this connection; `None` if they are stored.
    pub(in crate::session) fn external_permissions(
        &self,
        user: &str,
    ) -> Option<&dyn ExternalPermissions> {
        let identity = self.external.as_ref()?.identity.as_deref()?;
        // A repeated login can leave the identity of another user, until the connection has closed.
        if identity.name() != user {
            return None;
        }
        identity.permissions()
    }

    /// Arranges for the connection to close when its token expires.
    pub(super) fn close_at_expiry(&mut self) {
        let Some(external) = &mut self.external else {
            return;
        };
        let outbox = Arc::clone(&self.outbox);
        let close = move || {
            outbox.push(Event::Close(
                CREDENTIAL_EXPIRED.to_owned(),
                CloseCause::Failure,
            ))
        };
        let left = external.identity.as_ref().and_then(|it| it.time_left());
        external.expiry = left.map(|left| external.auth.after(left, close));
    }

    /// Starts the periodic rechecks of an open connection's permissions.
    pub(super) fn start_rechecks(&mut self) {
        if let (Some(identity), Some(external)) = (self.identity(), &mut self.external) {
            let outbox = Arc::clone(&self.outbox);
            external.rechecks = Rechecks::start(&external.auth, identity, move || outbox.wake());
        }
    }

    /// Restarts the expiry, the rechecks and the decisions after a renewal of the login.
    pub(super) fn restart_external_checks(&mut self) {
        if let (Some(identity), Some(external)) = (self.identity(), &mut self.external) {
            identity.expire_decisions();
            external.revoked = None;
        }
        self.close_at_expiry();
        self.start_rechecks();
    }

    /// The backend's refusals whose consumers have not been stopped yet.
    pub(super) fn revoked(&self) -> Option<&Revoked> {
        self.external.as_ref()?.revoked.as_ref()
    }

    pub(super) fn forget_revoked(&mut self) {
        if let Some(external) = &mut self.external {
            external.revoked = None;
        }
    }
}

fn is_impersonator(identity: &Identity) -> bool {
    identity.has_tag("impersonator")
}

impl ClientSession {
    /// Runs permission checks against the metadata. `check` must be safe to repeat.
    ///
    /// # Errors
    /// The refusal, or a fault that waits for a backend.
    pub(in crate::session) fn authorized<R>(
        &mut self,
        check: impl FnOnce(&ClientSession) -> Result<R, Refusal>,
    ) -> Result<R, Fault> {
        let Some(identity) = self.login.identity() else {
            return Ok(check(self)?);
        };
        let result = check(self);
        if identity.has_unresolved() {
            // A failure is logged, and the rerun finds the last decision or a refusal.
            let resolve = async move { drop(identity.resolve().await) };
            return Err(self.login.wait_for(&mut self.request, resolve));
        }
        identity.trim();
        if result.is_err() {
            // The backend may allow the client's next attempt.
            identity.forget_refusals();
        }
        Ok(result?)
    }

    /// Replaces the client's token, if it has one.
    ///
    /// # Errors
    /// 530 if the new token is refused.
    pub(super) fn replace_token(&mut self, secret: &[u8]) -> Result<(), Fault> {
        let Some(current) = self
            .login
            .identity()
            .filter(|identity| identity.has_token())
        else {
            return Ok(());
        };
        let user = current.name().to_owned();
        let renewed =
            self.login
                .obtain_identity(&mut self.request, &user, Some(secret), Some(current))?;
        let identity = renewed.map_err(|denial| {
            tracing::info!(
                connection = self.log_name(),
                "refused a new token: {denial}"
            );
            Fault::hard(
                ReplyCode::NotAllowed,
                "New secret was refused by one of the backends",
            )
        })?;
        self.principal.impersonator = is_impersonator(&identity);
        Ok(())
    }

    /// Advances the backend's rechecks. Returns whether a round has ended with refusals. `check`
    /// runs the checks of all that the connection holds.
    pub(super) fn poll_backend(
        &mut self,
        check: impl FnOnce(&ClientSession, &dyn ExternalPermissions),
    ) -> bool {
        let Some(mut rechecks) = (self.login.external.as_mut()).and_then(|own| own.rechecks.take())
        else {
            return false;
        };
        let revoked = rechecks.poll(|held| check(self, held));
        if revoked.is_some() {
            // A cached route skips the check, which also marks its permission as in use.
            self.publisher.routes.clear();
        }
        let revoked = revoked.filter(|revoked| !revoked.is_empty());
        let has_revoked = revoked.is_some();
        if let Some(external) = &mut self.login.external {
            external.rechecks = Some(rechecks);
            external.revoked = revoked.or(external.revoked.take());
        }
        has_revoked
    }
}
