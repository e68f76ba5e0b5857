//! Opens the connections of shovels and federation links.

use leveret_client::amqp::uri::{Mechanism, Uri};
use leveret_client::amqp::{Client, Closed, Link, Login};

use crate::shovel::Host;

/// The settings of a connection that its URI does not give.
#[derive(Clone, Copy)]
pub struct Connector<'a> {
    /// The local broker, which serves URIs without a host.
    pub host: &'a dyn Host,
    /// The virtual host for a URI that names none.
    pub vhost: &'a str,
    /// The `connection_name` client property.
    pub name: &'a str,
}

impl Connector<'_> {
    /// Connects to the first URI that accepts. Each `attempt` starts with another one.
    ///
    /// # Errors
    /// The failure of the last URI.
    pub async fn first_of<'u>(
        &self,
        uris: &'u [Uri],
        attempt: usize,
    ) -> Result<(&'u Uri, Client), Closed> {
        self.first_with(uris, attempt, None).await
    }

    /// Like [`Connector::first_of`]. With a `link`, the connection speaks AMQP 1.0.
    pub(crate) async fn first_with<'u>(
        &self,
        uris: &'u [Uri],
        attempt: usize,
        link: Option<Link<'_>>,
    ) -> Result<(&'u Uri, Client), Closed> {
        let mut failure = Closed::Lost("no URI".to_owned());
        let first = attempt % uris.len().max(1);
        for uri in uris.iter().cycle().skip(first).take(uris.len()) {
            let connected = match link {
                Some(link) => Client::connect_amqp10(uri, self.name, link).await,
                None => self.connect(uri).await,
            };
            match connected {
                Ok(client) => return Ok((uri, client)),
                Err(closed) => failure = closed,
            }
        }
        Err(failure)
    }

    /// Connects to one URI.
    ///
    /// # Errors
    /// The broker is unreachable or refuses the connection.
    pub async fn connect(&self, uri: &Uri) -> Result<Client, Closed> {
        if uri.host.is_some() {
            return Client::connect(uri, self.vhost, self.name).await;
        }
        let vhost = uri.vhost.as_deref().unwrap_or(self.vhost);
        let credentials = uri
            .user
            .as_deref()
            .map(|user| (user, uri.password.as_deref()));
        self.in_process(vhost, credentials, uri.frame_max).await
    }

    /// Connects to the local broker as the broker itself.
    ///
    /// # Errors
    /// The node serves no clients, or the virtual host is missing.
    pub async fn local(&self) -> Result<Client, Closed> {
        self.in_process(self.vhost, None, 0).await
    }

    async fn in_process(
        &self,
        vhost: &str,
        credentials: Option<(&str, Option<&str>)>,
        frame_max: u32,
    ) -> Result<Client, Closed> {
        let (user, password) = credentials.unwrap_or((leveret_topology::INTERNAL_USER, None));
        let login = Login {
            user,
            password: password.unwrap_or_default(),
            mechanisms: &[Mechanism::Plain],
            vhost,
            name: self.name,
            heartbeat_s: 0,
            frame_max,
            channel_max: 1,
        };
        Client::open_local(Box::new(self.host.dial(password.is_none())), &login).await
    }
}
