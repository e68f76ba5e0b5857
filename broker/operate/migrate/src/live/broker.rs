//! One side of the bridge: a cluster that is reached through any of its nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use leveret_client::amqp::Client;
use leveret_client::amqp::uri::Uri;
use serde_json::Value;
use tokio::time::timeout;

use crate::http::Http;
use crate::pair::NAME;
use crate::{Address, count, text};

/// The time after which the next node is tried.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit on discovered nodes.
const NODES_MAX: usize = 32;

#[derive(Clone)]
struct Node {
    http: Rc<Http>,
    /// The name that a discovered node must report. Its host name may mean another machine here.
    name: Option<String>,
}

pub struct Broker {
    /// "source" or "destination".
    pub role: &'static str,
    /// The address that identifies the broker in the state file.
    pub first: Address,
    nodes: RefCell<Vec<Node>>,
    /// The index of the node that answered last.
    current: Cell<usize>,
    pub may_impersonate: Cell<bool>,
}

impl Broker {
    /// Reads addresses that are separated by commas.
    pub fn parse(role: &'static str, list: &str) -> Result<Broker, String> {
        let mut parts = list.split(",amqp+");
        let first = Address::parse(parts.next().unwrap_or_default())?;
        let node = |address| Node {
            http: Rc::new(Http::new(address)),
            name: None,
        };
        let mut nodes = vec![node(first.clone())];
        for part in parts {
            nodes.push(node(Address::parse(&format!("amqp+{part}"))?));
        }
        Ok(Broker {
            role,
            first,
            nodes: RefCell::new(nodes),
            current: Cell::new(0),
            may_impersonate: Cell::new(false),
        })
    }

    /// Learns the user's rights and the other nodes of the cluster.
    pub async fn discover(&self) -> Result<(), String> {
        let overview = self.get("/overview").await?;
        let may_impersonate = self.on_any(async |http| http.may_impersonate().await);
        self.may_impersonate.set(may_impersonate.await?);
        let protocol = self.first.tls().map_or("http", |_| "https");
        let listeners = overview["listeners"].as_array().into_iter().flatten();
        for listener in listeners
            .filter(|it| text(it, "protocol") == protocol)
            .take(NODES_MAX)
        {
            let name = text(listener, "node");
            if name != text(&overview, "node")
                && let Some((_, host)) = name.split_once('@')
                && let Ok(port) = u16::try_from(count(listener, "port"))
            {
                let http = Rc::new(Http::new(self.first.at(host, port)));
                self.nodes.borrow_mut().push(Node {
                    http,
                    name: Some(name.to_owned()),
                });
            }
        }
        Ok(())
    }

    /// The only `user_id` that the broker accepts from the bridge; `None` if it accepts any.
    pub fn only_user(&self) -> Option<&str> {
        (!self.may_impersonate.get()).then(|| self.first.login().0)
    }

    /// The API of the node that answered last.
    pub fn http(&self) -> Rc<Http> {
        self.nodes.borrow()[self.current.get()].http.clone()
    }

    /// Tries a request on each node until one succeeds. The error is that of the first node tried.
    async fn on_any<T>(
        &self,
        request: impl AsyncFn(&Http) -> Result<T, String>,
    ) -> Result<T, String> {
        let (nodes, current) = (self.nodes.borrow().clone(), self.current.get());
        let mut error = None;
        for (at, node) in nodes
            .iter()
            .enumerate()
            .cycle()
            .skip(current)
            .take(nodes.len())
        {
            let attempt = async {
                if let Some(name) = node.name.as_ref().filter(|_| at != current)
                    && text(&node.http.get("/overview").await?, "node") != name
                {
                    return Err(format!("another node answers for {name}"));
                }
                request(&node.http).await
            };
            match timeout(NODE_TIMEOUT, attempt).await {
                Ok(Ok(value)) => {
                    self.current.set(at);
                    return Ok(value);
                }
                Ok(Err(why)) => error = error.or(Some(why)),
                Err(_) => {}
            }
        }
        Err(format!(
            "{}: {}",
            self.role,
            error.as_deref().unwrap_or("timed out")
        ))
    }

    pub async fn get(&self, path: &str) -> Result<Value, String> {
        self.on_any(async |http| http.get(path).await).await
    }

    pub async fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        match self.get(path).await? {
            Value::Array(items) => Ok(items),
            _ => Err(format!("{}: {path} is not a list", self.role)),
        }
    }

    /// The AMQP URI of a node that answers.
    pub async fn amqp(&self) -> Result<Uri, String> {
        self.on_any(async |http| http.amqp().await).await
    }

    /// Connects to a node that serves AMQP.
    pub async fn connect(&self, vhost: &str) -> Result<Client, String> {
        self.on_any(async |http| {
            let uri = http.amqp().await?;
            let client = Client::connect(&uri, vhost, NAME).await;
            client.map_err(|why| why.to_string())
        })
        .await
    }

    /// One line for each client other than the bridge.
    pub async fn clients(&self, vhost: Option<&str>) -> Result<BTreeSet<String>, String> {
        let all = self
            .list("/connections?columns=name,vhost,user,peer_host,client_properties")
            .await?;
        let describe = |connection: &Value| {
            let [user, place, host] = ["user", "vhost", "peer_host"].map(|it| text(connection, it));
            let name = match connection.get("client_properties") {
                Some(properties) => text(properties, "connection_name"),
                // RabbitMQ lists no properties if its statistics are off.
                None if user == self.first.login().0 => NAME,
                None => "",
            };
            if name == NAME || vhost.is_some_and(|only| only != place) {
                return None;
            }
            // oslo.messaging names the connections of a process `program:pid:uuid`.
            let name = match name.rsplit_once(':') {
                Some((process, id)) if id.len() == 36 => process,
                _ if name.is_empty() => text(connection, "name"),
                _ => name,
            };
            Some(format!(
                "{name} (host {host}, user {user}, virtual host {place})"
            ))
        };
        Ok(all.iter().filter_map(describe).collect())
    }
}
