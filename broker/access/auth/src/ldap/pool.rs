//! Connections to the directory: TLS, failover between servers, and reuse.

use std::collections::HashSet;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use leveret_client::tls::Connector;
use leveret_client::uri::host_and_port;
use leveret_config::LdapSettings;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::account::{Account, QueryAccount};
use super::wire::{Connection, Scope, Search, Stream};
use crate::backend::{Denial, failed};
use crate::web::load_tls;

/// The result codes with which servers refuse a bind: constraintViolation (a locked account),
/// noSuchObject, invalidDNSyntax, inappropriateAuthentication, invalidCredentials,
/// insufficientAccessRights and unwillingToPerform (a disabled account).
const BIND_REFUSALS: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];
/// The result codes of a server that cannot work: busy and unavailable.
const OUT_OF_SERVICE: [u32; 2] = [51, 52];
/// Reads the root entry, to see whether an idle connection still works.
const PROBE: Search<'static> = Search {
    base: "",
    scope: Scope::Base,
    any_of: &[],
    attribute: None,
};

struct Idle {
    connection: Connection,
    since: Instant,
    /// The account that the connection is bound as, while clients need it for their checks.
    account: Weak<QueryAccount>,
}

pub(super) struct Pool {
    hosts: Vec<String>,
    port: u16,
    tls: Option<Connector>,
    uses_start_tls: bool,
    /// One server's share of the backend's timeout.
    server_timeout: Duration,
    idle_timeout: Duration,
    /// The index of the server to try first.
    preferred: AtomicUsize,
    /// Limit on the requests in flight, and on the idle connections.
    pub(super) size: usize,
    /// The idle connections, oldest first.
    idle: Mutex<Vec<Idle>>,
}

impl Pool {
    pub(super) fn new(settings: &LdapSettings, timeout: Duration) -> Result<Pool, String> {
        let hosts: Vec<String> = settings.servers.values().cloned().collect();
        if hosts.is_empty() {
            return Err("the LDAP backend needs `auth_ldap.servers.1`".to_owned());
        }
        let (uses_ssl, uses_start_tls) = (settings.use_ssl, settings.use_starttls);
        if uses_ssl && uses_start_tls {
            return Err(
                "`auth_ldap.use_ssl` and `auth_ldap.use_starttls` exclude each other".into(),
            );
        }
        let tls =
            (uses_ssl || uses_start_tls).then(|| load_tls(&settings.tls, "auth_ldap.ssl_options"));
        Ok(Pool {
            port: settings.port,
            tls: tls.transpose()?,
            uses_start_tls,
            server_timeout: timeout / hosts.len() as u32,
            idle_timeout: Duration::from_millis(settings.idle_timeout_ms),
            preferred: AtomicUsize::new(0),
            size: settings.connection_pool_size,
            idle: Mutex::default(),
            hosts,
        })
    }

    async fn connect(&self, host: &str) -> io::Result<Connection> {
        let mut plain = Connection::new(TcpStream::connect((host, self.port)).await?);
        plain.stream.set_nodelay(true)?;
        if self.uses_start_tls {
            plain.start_tls().await?;
        }
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => Box::new(tls.handshake(plain.stream, host).await?),
            None => Box::new(plain.stream),
        };
        Ok(Connection::new(stream))
    }

    pub(super) fn put_idle(&self, connection: Connection, account: Weak<QueryAccount>) {
        let (mut idle, since) = (self.idle.lock(), Instant::now());
        idle.push(Idle {
            connection,
            since,
            account,
        });
        if idle.len() > self.size || self.idle_timeout.is_zero() {
            let at = spare(&idle).unwrap_or(0);
            idle.remove(at);
        }
    }

    fn take_idle(&self, choose: impl FnOnce(&[Idle]) -> Option<usize>) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|entry| entry.since.elapsed() < self.idle_timeout);
        choose(&idle).map(|at| idle.remove(at).connection)
    }

    /// Takes an idle connection that is bound as `account` and still works.
    pub(super) async fn take_bound(&self, account: &Arc<QueryAccount>) -> Option<Connection> {
        let is_bound = |entry: &Idle| entry.account.as_ptr() == Arc::as_ptr(account);
        loop {
            let mut connection = self.take_idle(|idle| idle.iter().rposition(is_bound))?;
            match timeout(self.server_timeout / 2, connection.search(&PROBE)).await {
                Ok(Ok((code, _))) if !OUT_OF_SERVICE.contains(&code) => return Some(connection),
                Ok(_) => {}
                Err(_) => self.idle.lock().clear(),
            }
        }
    }

    /// Returns a connection that is newly bound as `account`, or the result code of the refusal.
    pub(super) async fn bind(&self, account: &Account) -> Result<Result<Connection, u32>, Denial> {
        match self.send_bind(account).await? {
            (connection, 0) => Ok(Ok(connection)),
            (connection, code) => {
                self.put_idle(connection, Weak::new());
                Ok(Err(code))
            }
        }
    }

    /// Returns a connection that has answered a bind as `account`, and the bind's result code.
    async fn send_bind(&self, account: &Account) -> Result<(Connection, u32), Denial> {
        let choose = |idle: &[Idle]| spare(idle).or((idle.len() >= self.size).then_some(0));
        if let Some(connection) = self.take_idle(choose) {
            // A firewall may have dropped the connection silently, so time is left for a new one.
            match timeout(self.server_timeout / 2, bind(connection, account)).await {
                Ok(Ok(bound)) => return Ok(bound),
                Ok(Err(_)) => {}
                Err(_) => self.idle.lock().clear(),
            }
        }
        let first = self.preferred.load(Ordering::Relaxed);
        let servers = self.hosts.iter().enumerate().cycle().skip(first);
        let mut errors = Vec::new();
        for (index, host) in servers.take(self.hosts.len()) {
            let attempt = async { bind(self.connect(host).await?, account).await };
            let error = match timeout(self.server_timeout, attempt).await {
                Ok(Ok(bound)) => return Ok(bound),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {} ms", self.server_timeout.as_millis()),
            };
            errors.push(format!("{}: {error}", host_and_port(host, self.port)));
            self.preferred
                .store((index + 1) % self.hosts.len(), Ordering::Relaxed);
        }
        Err(failed(errors.join(", ")))
    }
}

/// Binds. A result that is neither a success nor a refusal, such as `busy`, is an error.
async fn bind(mut connection: Connection, account: &Account) -> io::Result<(Connection, u32)> {
    match connection.bind(&account.name, &account.password).await? {
        code if code == 0 || BIND_REFUSALS.contains(&code) => Ok((connection, code)),
        code => Err(io::Error::other(format!(
            "the bind ended with result code {code}"
        ))),
    }
}

/// The newest idle connection that is not the last one of a query account.
fn spare(idle: &[Idle]) -> Option<usize> {
    let mut seen = HashSet::new();
    idle.iter().rposition(|entry| {
        entry.account.strong_count() == 0 || !seen.insert(entry.account.as_ptr())
    })
}
