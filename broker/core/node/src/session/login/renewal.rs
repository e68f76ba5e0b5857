//! Renews the login of an open connection, and checks again what the connection already uses.
//!
//! Every renewal has the same two steps, whatever the protocol and the source of the permissions.
//! The first replaces the login and drops the cached decisions. The second checks the virtual host
//! and the running consumers. A publisher is checked at its next message.

use std::borrow::BorrowMut;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Name, Permission, Resource, Topology};

use crate::session::{Channels, ClientSession, Credentials, Fault, SessionChannel};

/// Why [`ClientSession::log_in_again`] has not succeeded. The protocol closes the connection,
/// unless the fault of `Vhost` or `Credentials` only waits.
#[derive(Debug)]
pub enum RenewalError {
    /// The password or the token is refused.
    Credentials(Fault),
    /// The credentials name another user.
    OtherUser,
    /// The user has lost the virtual host.
    Vhost(Fault),
}

impl ClientSession {
    /// Replaces the client's token. A password is checked at login alone, so any secret is accepted
    /// for it, as in RabbitMQ. Returns the channels that the protocol must close, because they
    /// consume from a queue which the user may not read now.
    ///
    /// # Errors
    /// 530 if the token is refused, or the user lacks the virtual host.
    pub fn renew_token<C: BorrowMut<SessionChannel>>(
        &mut self,
        secret: &[u8],
        channels: &Channels<C>,
    ) -> Result<Vec<(u16, Fault)>, Fault> {
        if !self.request.has_renewed {
            self.replace_token(secret)?;
            self.adopt_login();
        }
        let refused = self.check_renewed(|client, topology| {
            client.refused_consumers(topology, &client.actor(&[]), channels)
        })?;
        Ok(self.report_refused_consumers(refused))
    }

    /// Makes the connection follow its new login, and drops what it has cached of the old one.
    fn adopt_login(&mut self) {
        self.request.has_renewed = true;
        self.publisher.routes.clear();
        self.login.own_bindings.suspect();
        self.login.restart_external_checks();
    }

    /// Checks the virtual host, and then runs `check`, which must be safe to repeat.
    fn check_renewed<R>(
        &mut self,
        check: impl FnOnce(&ClientSession, &Topology) -> R,
    ) -> Result<R, Fault> {
        let identity = self.login.identity();
        if identity
            .as_ref()
            .is_none_or(|own| own.has_stored_permissions())
        {
            self.await_metadata()?;
        }
        let checked = self.authorized(|client| {
            let topology = client.base.topology();
            topology.check_vhost_access(&client.actor(&[]), &client.principal.vhost)?;
            Ok(check(client, &topology))
        })?;
        self.request.has_renewed = false;
        if let Some(identity) = identity {
            // The backend may allow the client's next attempt.
            identity.forget_refusals();
        }
        Ok(checked)
    }

    /// Verifies a repeated login, which must be that of the connection's user.
    fn verify_again(&mut self, user: &str, secret: &[u8]) -> Result<(), RenewalError> {
        let own = self.principal.user.clone();
        let has_token = self
            .login
            .identity()
            .is_some_and(|identity| identity.has_token());
        let verified = if self.login.external.is_some() {
            self.login
                .log_in_externally(&mut self.request, user, Some(secret))
                .map_err(RenewalError::Credentials)?
        } else if user == own.as_str() {
            self.login.log_in_stored_user(user, Some(secret))
        } else {
            return Err(RenewalError::OtherUser);
        };
        match verified {
            Ok((name, is_impersonator)) if name == own.as_str() => {
                self.principal.impersonator = is_impersonator;
                self.login
                    .note_password(self.info.as_deref(), &name, secret);
                Ok(())
            }
            // A token names its user itself, so the name beside it means nothing.
            Err(why) if has_token || user == own.as_str() => {
                let text = format!("a repeated login was refused: {why}");
                let fault = Fault::hard(ReplyCode::AccessRefused, text);
                Err(RenewalError::Credentials(fault))
            }
            _ => Err(RenewalError::OtherUser),
        }
    }

    /// Repeats the login of an open connection, for a protocol that names the `used` queues itself.
    /// Returns those of them that the user may not use now. This is a request.
    ///
    /// A secret goes through all backends, as at the first login. The other credentials cannot
    /// change while the connection is open.
    ///
    /// # Errors
    /// See [`RenewalError`].
    pub fn log_in_again(
        &mut self,
        credentials: &Credentials,
        used: &[(Name, Permission)],
    ) -> Result<Vec<Name>, RenewalError> {
        if !self.request.has_renewed {
            if let Credentials::Secret(user, secret) = credentials {
                self.verify_again(user, secret)?;
            }
            self.adopt_login();
        }
        let refused = self.check_renewed(|client, topology| {
            let actor = client.actor(&[]);
            let refused = used.iter().filter(|(name, needed)| {
                let queue = Resource::queue(&client.principal.vhost, name);
                topology.check_permission(&actor, queue, *needed).is_err()
            });
            refused.map(|(name, _)| name.clone()).collect()
        });
        refused.map_err(RenewalError::Vhost)
    }
}
