//! `LEVERET_URL`, by which every command of `leveret` finds the broker.
//!
//! The URL names either the AMQP port or the HTTP API. A command that needs the other one logs in,
//! and asks the node for its ports. It guesses none, because another broker may listen there.

use std::time::Duration;

use leveret_client::amqp::Client;
use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::uri::{Parts, host_and_port};

use super::http::{HttpTarget, URI_VARIABLE};
use super::{DATA_VARIABLE, SOCKET_VARIABLE, has_explicit_target};
use crate::args::Invocation;
use crate::protocol::{Answer, Output, Request, VERSION};
use crate::reply::no_reply_error;
use crate::tools::Tool;

/// The environment variable with the broker's URL. Unlike a command line, it is hidden from other
/// users.
pub(crate) const URL_VARIABLE: &str = "LEVERET_URL";
/// The name of the CLI's AMQP connections. A node tells such a connection its ports.
pub(crate) const CONNECTION_NAME: &str = "leveret command line";
const PORTS_TIMEOUT: Duration = Duration::from_secs(20);

/// The value of `LEVERET_URL`. It has no `Debug`, because it holds a password.
pub struct BrokerUrl(String);

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl BrokerUrl {
    /// The URL, if the variable is set.
    pub fn of_environment() -> Option<BrokerUrl> {
        variable(URL_VARIABLE).map(BrokerUrl)
    }

    /// The URL, unless a switch or a more specific variable locates the node. RabbitMQ's tools do not
    /// read it, so that scripts and hooks on a node's host keep their node.
    pub(crate) fn for_command(tool: Tool, invocation: &Invocation) -> Option<BrokerUrl> {
        let others = [URI_VARIABLE, SOCKET_VARIABLE, DATA_VARIABLE];
        let is_located = has_explicit_target(invocation)
            || invocation.has("erlang-cookie")
            || others.into_iter().any(|name| variable(name).is_some());
        BrokerUrl::of_environment().filter(|_| tool == Tool::Leveret && !is_located)
    }

    fn is_http(&self) -> bool {
        self.0.starts_with("http://") || self.0.starts_with("https://")
    }

    /// The virtual host that an AMQP URL names.
    pub(crate) fn vhost(&self) -> Option<String> {
        let vhost = Uri::parse(&self.0).ok()?.vhost;
        vhost.filter(|vhost| !vhost.is_empty())
    }

    /// The URL of the broker's HTTP API, with a user.
    ///
    /// # Errors
    /// The URL is invalid, or the broker cannot tell where its HTTP API is.
    pub fn http(&self) -> Result<String, String> {
        let found = || {
            let parts = Parts::parse(&self.0).map_err(|error| error.to_string())?;
            if self.is_http() {
                let login = if parts.user.is_some() {
                    "://"
                } else {
                    "://guest:guest@"
                };
                return Ok(self.0.replacen("://", login, 1));
            }
            let mut uri = Uri::parse(&self.0)?;
            uri.vhost = self.vhost();
            let ports = ports_over_amqp(&uri)?;
            counterpart(&parts, uri.port, &ports, ["http", "https"])
        };
        found().map_err(|why: String| {
            format!(
                "cannot find the HTTP API by {URL_VARIABLE}: {why}. Set {URI_VARIABLE} to its \
                 address, or pass --data-dir on the node's host"
            )
        })
    }

    /// The broker's AMQP URL. Blocks.
    pub(crate) fn amqp(&self) -> Result<String, String> {
        if !self.is_http() {
            return Ok(self.0.clone());
        }
        let found = || {
            let url = self.http()?;
            let api =
                HttpTarget::new(&url, &Invocation::default()).map_err(|failure| failure.text)?;
            let mut parts = Parts::parse(&url).map_err(|error| error.to_string())?;
            api.complete(&mut parts);
            counterpart(
                &parts,
                api.port(),
                &ports_over_http(&api)?,
                ["amqp", "amqps"],
            )
        };
        found().map_err(|why: String| {
            let why = why.trim_start_matches("Error:").trim();
            format!("cannot find the AMQP port by {URL_VARIABLE}: {why}. Name it with --url")
        })
    }
}

fn ports_over_amqp(uri: &Uri) -> Result<String, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let ports = runtime.block_on(async {
        let client = Client::connect(uri, VHOST, CONNECTION_NAME).await;
        let client = client.map_err(|closed| closed.to_string())?;
        let ports = client.known_hosts().to_string_lossy().into_owned();
        // The ports are known, so a failed close changes nothing.
        let _ = client.close().await;
        Ok(ports)
    });
    // Dropping the runtime would wait for a name lookup that has timed out.
    runtime.shutdown_background();
    ports
}

fn ports_over_http(api: &HttpTarget) -> Result<String, String> {
    let request = Request {
        v: VERSION,
        verb: "ports".to_owned(),
        ..Request::default()
    };
    let reply = api.send(&request, PORTS_TIMEOUT);
    match reply
        .map_err(|why| no_reply_error(&request, why).text)?
        .result
    {
        Answer::Ok(Output::Value(ports)) => Ok(ports),
        _ => Ok(String::new()),
    }
}

/// The URL of another listener of the node that `url` has reached at `port`. `ports` has words such
/// as `amqp:5672` and `https:15671/prefix`. A URL with TLS never leads to one without.
fn counterpart(
    url: &Parts,
    port: u16,
    ports: &str,
    [plain, secure]: [&str; 2],
) -> Result<String, String> {
    let listeners = Vec::from_iter(ports.split(' ').filter_map(|word| {
        let (scheme, rest) = word.split_once(':')?;
        let (port, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Some((
            scheme,
            port.parse::<u16>().ok()?,
            path.trim_end_matches('/'),
        ))
    }));
    if listeners.is_empty() {
        return Err("the broker does not name its ports".to_owned());
    }
    if listeners.iter().all(|(_, own, _)| *own != port) {
        return Err(format!(
            "the node does not listen on port {port} itself, so a proxy or a container may change \
             its other ports too"
        ));
    }
    let wanted: &[&str] = if url.scheme.ends_with(['s', 'S']) {
        &[secure]
    } else {
        &[plain, secure]
    };
    let find = |wanted: &&str| listeners.iter().find(|(scheme, ..)| scheme == wanted);
    let (scheme, port, path) = (wanted.iter().find_map(find))
        .ok_or_else(|| format!("the node has no {} listener", wanted.join(" or ")))?;
    let [user, password] =
        [&url.user, &url.password].map(|part| part.as_deref().unwrap_or("guest"));
    let query = if *scheme == secure && !url.query.is_empty() {
        format!("?{}", url.query)
    } else {
        String::new()
    };
    let place = host_and_port(&url.host, *port);
    Ok(format!("{scheme}://{user}:{password}@{place}{path}{query}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api_of(url: &str, ports: &str) -> Result<String, String> {
        let parts = Parts::parse(url).unwrap();
        counterpart(&parts, parts.port.unwrap(), ports, ["http", "https"])
    }

    #[test]
    fn counterpart_keeps_the_login_and_the_tls_parameters() {
        let ports = "amqp:1 amqps:2 http:3/ https:4/mq";
        let plain = api_of("amqp://h:1/shop?heartbeat=5", ports);
        assert_eq!(plain.unwrap(), "http://guest:guest@h:3");
        let secure = api_of("amqps://a:p%40@[::1]:2?cacertfile=ca.pem", ports);
        assert_eq!(
            secure.unwrap(),
            "https://a:p%40@[::1]:4/mq?cacertfile=ca.pem"
        );
    }

    #[test]
    fn password_goes_to_no_plain_or_guessed_port() {
        assert!(api_of("amqps://h:2", "amqps:2 http:3/").is_err());
        assert!(api_of("amqp://h:5673", "amqp:5672 http:15672/").is_err());
        assert!(api_of("amqp://h:5672", "").is_err());
    }
}
