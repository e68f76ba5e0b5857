//! The first login: what is known of the client before it, and the check of its credentials.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_amqp_codec::ReplyCode;
use leveret_net::{ConnectionSlot, Locality};
use leveret_stats::{OldLogin, ProtocolName, Turn};
use leveret_topology::{GUEST, INTERNAL_USER, Name};

use super::LoginState;
use crate::ConnectionInfo;
use crate::clients::connections::{Fact, listener_of};
use crate::clients::pending_reply::Answer;
use crate::session::diagnostics::events;
use crate::session::request::Request;
use crate::session::{ClientSession, Ending, Fault, RefusedStep};

/// What the transport knows about the client.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address, or the address in the PROXY header if there was one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    /// Whether the client is local.
    pub locality: Locality,
    /// The connection uses TLS.
    pub tls: bool,
    /// The name in the client's certificate, for SASL EXTERNAL.
    pub certificate_name: Option<String>,
    /// The client is one of this broker's shovels and needs no password.
    pub trusted: bool,
    /// The connection is in-process and has no socket. It is not counted as a login, and is offered
    /// PLAIN whatever the configuration says.
    pub within: bool,
    /// The connection serves an HTTP API request. As in RabbitMQ, alarms do not block its
    /// publishes, and a drained node accepts it.
    pub for_http: bool,
}

impl Peer {
    /// The connection's name, in RabbitMQ's format.
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local)
    }
}

/// The proof of a client's identity. It has no `Debug`, because it holds a secret.
pub enum Credentials {
    /// A user's name, and a password or token.
    Secret(String, Vec<u8>),
    /// The name in the client's certificate.
    Certificate,
    /// The client gave none, and logs in as the configured anonymous user.
    Anonymous,
    /// The protocol could not read the credentials. This counts as a failed login.
    Malformed,
}

/// The state of a session that is not open yet.
#[derive(Debug)]
pub(in crate::session) struct Opening {
    pub peer: Peer,
    pub protocol: ProtocolName,
    pub certificate_client_id: Option<String>,
    /// The socket's slot among the node's connections.
    pub slot: Option<Arc<ConnectionSlot>>,
    /// The user that has logged in, and the mechanism.
    pub login: Option<(Name, &'static str)>,
    /// See [`ConnectionInfo::password_id`].
    pub password_id: u64,
    pub facts: Vec<Fact>,
    /// The turn that the login throttle has given to a login that waits.
    pub turn: Option<Turn>,
}

impl LoginState {
    /// The client's transport details, until the session is open.
    pub fn peer(&self) -> Option<&Peer> {
        Some(&self.opening.as_ref()?.peer)
    }

    /// Names the protocol's version once the client has chosen it, before the login.
    pub fn set_protocol(&mut self, name: &'static str) {
        if let Some(opening) = &mut self.opening {
            opening.protocol = ProtocolName(name);
        }
    }

    /// The client id that the client's certificate prescribes, until the session is open.
    pub fn certificate_client_id(&self) -> Option<&str> {
        self.opening.as_ref()?.certificate_client_id.as_deref()
    }

    /// Sets [`Self::certificate_client_id`]. The transport calls this.
    pub fn set_certificate_client_id(&mut self, name: Option<String>) {
        if let Some(opening) = &mut self.opening {
            opening.certificate_client_id = name;
        }
    }

    /// Sets the socket's slot among the node's connections. The transport calls this.
    pub fn set_slot(&mut self, slot: &Arc<ConnectionSlot>) {
        if let Some(opening) = &mut self.opening {
            opening.slot = Some(Arc::clone(slot));
        }
    }

    /// Records facts of the handshakes for listings, under the names of RabbitMQ's fields.
    pub fn add_facts(&mut self, facts: impl IntoIterator<Item = (&'static str, String)>) {
        if let Some(opening) = &mut self.opening {
            for (name, value) in facts {
                // A frame that waits for the node is handled again.
                opening.facts.retain(|it| it.0 != name);
                opening.facts.push((name, value.into()));
            }
        }
    }

    /// Whether this client may try [`Credentials::Anonymous`].
    pub fn allows_anonymous(&self) -> bool {
        self.anonymous_login().is_ok()
    }

    /// The anonymous user and its password, or why the client cannot have them. Whichever user is
    /// configured, an anonymous client connects only from where `guest` may.
    fn anonymous_login(&self) -> Result<(String, String), &'static str> {
        let opening = self
            .opening
            .as_ref()
            .ok_or("the connection has already logged in")?;
        let protocols = self.parts.protocols();
        let login = protocols.anonymous_login(listener_of(opening.protocol));
        let (user, password) = login.ok_or("anonymous logins are turned off")?;
        if self.check_locality(GUEST, password.as_bytes()).is_err() {
            return Err("anonymous clients, like user 'guest', can only connect via localhost");
        }
        Ok((user.to_owned(), password.to_owned()))
    }

    /// Checks that the client is local, if a login with this name and password must be.
    ///
    /// # Errors
    /// The reason for the log.
    pub fn check_locality(&self, user: &str, password: &[u8]) -> Result<(), String> {
        let locality = self
            .peer()
            .map_or(Locality::OtherHost, |peer| peer.locality);
        locality.admit(&self.parts.base.current_config().access, user, password)
    }

    /// Whether the login may carry a token, which is much longer than a password.
    pub fn accepts_tokens(&self) -> bool {
        // The HTTP API has already accepted the secret of an in-process connection.
        let is_in_process = self.peer().is_some_and(|peer| peer.within);
        self.backends()
            .is_some_and(|auth| is_in_process || auth.accepts_tokens())
    }

    /// Returns the user's name, and either whether it is an impersonator or why it is refused.
    fn identify(
        &mut self,
        request: &mut Request,
        peer: &Peer,
        user: &str,
        secret: Option<&[u8]>,
    ) -> Result<(String, Result<bool, String>), Fault> {
        // A link whose local URI has a user and no password acts with that user's permissions.
        let secret = secret.filter(|it| !(it.is_empty() && peer.trusted && !peer.for_http));
        let known = if user == INTERNAL_USER && peer.trusted {
            // A shovel forwards messages that other users published.
            Ok((user.to_owned(), true))
        } else if self.external.is_some() {
            self.log_in_externally(request, user, secret)?
        } else if let Some(password) = secret.filter(|_| !peer.within) {
            self.log_in_throttled(request, peer.peer.ip(), user, password)?
        } else {
            self.log_in_stored_user(user, secret)
        };
        Ok(match known {
            Ok((user, impersonator)) => {
                let admitted = self.check_locality(&user, secret.unwrap_or_default());
                if let Some(secret) = secret.filter(|_| admitted.is_ok()) {
                    self.note_password(None, &user, secret);
                }
                (user, admitted.map(|()| impersonator))
            }
            Err(why) => (leveret_auth::printable_name(user).to_owned(), Err(why)),
        })
    }

    /// Records which of a stored user's passwords the client has, if `secret` is one of them.
    /// `info` is the connection's entry, if the session is open.
    pub(super) fn note_password(
        &mut self,
        info: Option<&ConnectionInfo>,
        user: &str,
        secret: &[u8],
    ) {
        let topology = self.parts.base.topology();
        let stored = topology.user(user);
        let Some(password_id) = stored.and_then(|stored| Some(stored.hash_of(secret)?.id())) else {
            return;
        };
        let is_old = stored.is_some_and(|stored| stored.is_old_password(password_id));
        drop(topology);
        if let Some(info) = info {
            info.password_id.store(password_id, Ordering::Relaxed);
        } else if let Some(opening) = &mut self.opening {
            opening.password_id = password_id;
            if is_old && !opening.peer.within {
                let login = OldLogin {
                    user: user.to_owned(),
                    password_id,
                    protocol: opening.protocol.family(),
                    from: opening.peer.peer.ip().to_canonical(),
                };
                let old_logins = &self.parts.base.logins().with_old_password;
                old_logins.record(login, self.parts.base.now_ms());
            }
        }
    }

    /// Returns the user's name, and whether it is an impersonator.
    pub(super) fn log_in_stored_user(
        &self,
        user: &str,
        password: Option<&[u8]>,
    ) -> Result<(String, bool), String> {
        let topology = self.parts.base.topology();
        if let Some(password) = password {
            topology.authenticate(user, password)?;
        }
        match topology.user(user) {
            Some(found) if user != INTERNAL_USER => {
                Ok((user.to_owned(), found.has_tag("impersonator")))
            }
            _ => Err(format!("user '{user}' - invalid credentials")),
        }
    }

    /// Like [`Self::log_in_stored_user`], under the login throttle, which can suspend the
    /// handler.
    fn log_in_throttled(
        &mut self,
        request: &mut Request,
        from: IpAddr,
        user: &str,
        password: &[u8],
    ) -> Result<Result<(String, bool), String>, Fault> {
        let attempt = (from, user, password);
        let mut turn = self
            .opening
            .as_mut()
            .and_then(|opening| opening.turn.take());
        if turn.is_none() {
            turn = self
                .parts
                .base
                .logins()
                .guesses
                .take_turn(attempt, self.parts.base.now_ms());
            if let Some(turn) = turn.filter(|turn| !turn.wait.is_zero()) {
                return Err(self.wait_for_turn(request, turn));
            }
        }
        if turn.is_some_and(|turn| !turn.may_verify) {
            return Ok(Err(format!(
                "user '{user}' - {}",
                leveret_auth::Denial::Throttled
            )));
        }
        let known = self.log_in_stored_user(user, Some(password));
        self.parts
            .base
            .logins()
            .guesses
            .record(attempt, known.is_ok(), self.parts.base.now_ms());
        Ok(known)
    }

    /// Suspends the handler until its `turn`.
    fn wait_for_turn(&mut self, request: &mut Request, turn: Turn) -> Fault {
        if let Some(opening) = &mut self.opening {
            opening.turn = Some(turn);
        }
        let reply = request.suspend(&self.outbox);
        leveret_host::spawn(async move {
            tokio::time::sleep(turn.wait).await;
            reply.answer(Answer::Ended);
        });
        Fault::wait()
    }
}

impl ClientSession {
    /// Authenticates the client. `mechanism` is a name for logs and listings.
    ///
    /// # Errors
    /// 403, whose reason is only in the log.
    pub fn log_in(
        &mut self,
        mechanism: &'static str,
        credentials: Credentials,
    ) -> Result<(), Fault> {
        let opening = self
            .login
            .opening
            .as_deref()
            .filter(|it| it.login.is_none());
        let Some((peer, protocol)) = opening.map(|it| (it.peer.clone(), it.protocol)) else {
            return Err(Fault::hard(
                ReplyCode::NotAllowed,
                "the connection has already logged in",
            ));
        };
        let (user, outcome) = match (credentials, &peer.certificate_name) {
            (Credentials::Secret(user, secret), _) => {
                self.login
                    .identify(&mut self.request, &peer, &user, Some(&secret))?
            }
            (Credentials::Certificate, Some(user)) => {
                self.login.identify(&mut self.request, &peer, user, None)?
            }
            (Credentials::Certificate, None) => (
                String::new(),
                Err("no user name in a client certificate".into()),
            ),
            (Credentials::Anonymous, _) => match self.login.anonymous_login() {
                Ok((user, password)) => self.login.identify(
                    &mut self.request,
                    &peer,
                    &user,
                    Some(password.as_bytes()),
                )?,
                Err(why) => (String::new(), Err(why.into())),
            },
            (Credentials::Malformed, _) => (String::new(), Err("malformed SASL response".into())),
        };
        let error = outcome.as_ref().err().map(String::as_str);
        events::login(&self.base, &peer, (protocol, mechanism), &user, error);
        if !peer.within {
            self.note_outcome(RefusedStep::Login, (peer.peer.ip(), &user, ""), error);
            self.base
                .logins()
                .tried(protocol.family(), peer.peer.ip(), &user, error.is_none());
        }
        self.principal.impersonator = outcome.map_err(|why| {
            self.log_last(self.refused(Ending::Login, &format!("{why} (mechanism {mechanism})")));
            let text = format!(
                "Login was refused using authentication mechanism {mechanism}. For details see \
                 the broker logfile."
            );
            Fault::hard(ReplyCode::AccessRefused, text)
        })?;
        if let Some(opening) = &mut self.login.opening {
            opening.login = Some((Name::from(user), mechanism));
        }
        Ok(())
    }
}
