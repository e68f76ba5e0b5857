//! Connections to the directory: TLS, failover between servers, and reuse.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use leveret_client::tls::Connector;
use leveret_client::uri::host_and_port;
use leveret_config::Section;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::wire::{Connection, Entry, Search, Stream};
use crate::backend::{Denial, failed, refused};
use crate::web::load_tls;

const IDLE_TIMEOUT_MS: u64 = 300_000;
/// The result codes with which servers refuse a bind: constraintViolation (a locked account),
/// noSuchObject, invalidDNSyntax, inappropriateAuthentication, invalidCredentials,
/// insufficientAccessRights and unwillingToPerform (a disabled account).
const BIND_REFUSALS: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];
/// The result codes of a search whose base cannot be seen: referral, noSuchObject, invalidDNSyntax
/// and insufficientAccessRights.
const NOT_VISIBLE: [u32; 4] = [10, 32, 34, 50];

/// The identity of a bind. The default is anonymous.
#[derive(Clone, Default)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) password: Vec<u8>,
    /// A refusal is the user's. For any other account it is a fault of the configuration.
    pub(super) is_user: bool,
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
    /// There are no more of these than the requests that the backend allows in flight.
    idle: Mutex<Vec<(Instant, Connection)>>,
}

impl Pool {
    pub(super) fn new(settings: &Section, timeout: Duration) -> Result<Pool, String> {
        let hosts = settings.list("servers");
        if hosts.is_empty() {
            return Err("the LDAP backend needs `auth_ldap.servers.1`".to_owned());
        }
        let [uses_ssl, uses_start_tls] =
            ["use_ssl", "use_starttls"].map(|key| settings.flag(key).unwrap_or(false));
        if uses_ssl && uses_start_tls {
            return Err(
                "`auth_ldap.use_ssl` and `auth_ldap.use_starttls` exclude each other".into(),
            );
        }
        let tls = (uses_ssl || uses_start_tls).then(|| load_tls(&settings.section("ssl_options")));
        let idle_ms = settings.number("idle_timeout").unwrap_or(IDLE_TIMEOUT_MS);
        Ok(Pool {
            port: settings.number("port").map_or(389, |port| port as u16),
            tls: tls.transpose()?,
            uses_start_tls,
            server_timeout: timeout / hosts.len() as u32,
            idle_timeout: Duration::from_millis(idle_ms),
            preferred: AtomicUsize::new(0),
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

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(since, _)| since.elapsed() < self.idle_timeout);
        idle.pop().map(|(_, connection)| connection)
    }

    /// Returns a connection that has answered a bind as `account`, and the bind's result code.
    async fn bind(&self, account: &Account) -> Result<(Connection, u32), Denial> {
        if let Some(connection) = self.take_idle() {
            // A firewall may have dropped the connection silently, so time is left for a new one.
            match timeout(self.server_timeout / 2, bind(connection, account)).await {
                Ok(Ok(bound)) => return Ok(bound),
                _ => self.idle.lock().clear(),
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

/// Operations under one account. It connects on first use, and returns its connection on drop.
pub(super) struct Session {
    pool: Arc<Pool>,
    account: Account,
    /// `None` during an operation, so that a failed or cancelled one drops the connection.
    connection: Option<Connection>,
}

impl Session {
    pub(super) fn new(pool: &Arc<Pool>, account: Account) -> Session {
        Session {
            pool: Arc::clone(pool),
            account,
            connection: None,
        }
    }

    async fn take_connection(&mut self) -> Result<Connection, Denial> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        let (connection, code) = self.pool.bind(&self.account).await?;
        if code == 0 {
            return Ok(connection);
        }
        self.pool.idle.lock().push((Instant::now(), connection));
        Err(match self.account.is_user {
            true => refused(format!(
                "the directory refused the bind with result code {code}"
            )),
            false => failed(format!(
                "the service account was refused with result code {code}"
            )),
        })
    }

    /// Checks the account's password.
    pub(super) async fn bind(&mut self) -> Result<(), Denial> {
        self.connection = Some(self.take_connection().await?);
        Ok(())
    }

    /// Returns the entries found, or `None` if the base does not exist or is hidden.
    pub(super) async fn search(
        &mut self,
        search: Search<'_>,
    ) -> Result<Option<Vec<Entry>>, Denial> {
        let mut connection = self.take_connection().await?;
        let result = connection.search(&search).await;
        let (code, entries) =
            result.map_err(|error| failed(format!("a search failed: {error}")))?;
        self.connection = Some(connection);
        match code {
            0 => Ok(Some(entries)),
            code if NOT_VISIBLE.contains(&code) => Ok(None),
            code => Err(failed(format!("a search ended with result code {code}"))),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let connection = self.connection.take();
        if let Some(connection) = connection.filter(|_| !self.pool.idle_timeout.is_zero()) {
            self.pool.idle.lock().push((Instant::now(), connection));
        }
    }
}
