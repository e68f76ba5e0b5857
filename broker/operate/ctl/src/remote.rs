//! Sends requests to a node for commands that other crates implement, such as `leveret backup`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::args::Invocation;
use crate::protocol::{Answer, Failure, Output, Reply, Request};
use crate::reply::no_reply_error;
use crate::tools::Tool;
use crate::transport::broker_url::BrokerUrl;
use crate::transport::{Target, node_of_environment, send};

/// The switches that locate the node, as in `leveret ctl`: name, value and help.
const LOCATION: [(&str, &str, &str); 8] = [
    (
        "data-dir",
        "DIR",
        "The node's data directory [default: as for leveret ctl]",
    ),
    ("socket", "PATH", "The node's control socket"),
    (
        "node",
        "NODE",
        "The node, if it is not the one of the socket",
    ),
    (
        "erlang-cookie",
        "COOKIE",
        "The cookie, for a node on another host",
    ),
    (
        "uri",
        "URI",
        "A node's HTTP API: http[s]://[user[:password]@]host[:port] [default: found by LEVERET_URL]",
    ),
    ("username", "NAME", "The user, if the URI names none"),
    (
        "password-file",
        "FILE",
        "A file with the password [default: LEVERET_CTL_PASSWORD]",
    ),
    (
        "cacert",
        "FILE",
        "The trusted certificate authorities, in PEM",
    ),
];

type Transport = dyn Fn(Request, Duration) -> Result<Reply, Failure> + Send + Sync;

/// A node, located as `leveret ctl` locates it.
#[derive(Clone)]
pub struct Remote {
    transport: Arc<Transport>,
    /// The node that runs the requests, if the target may be another one.
    node: Option<String>,
    /// The virtual host of `LEVERET_URL`, if that has located the node.
    pub(crate) vhost: Option<String>,
}

impl std::fmt::Debug for Remote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Remote").field(&self.node).finish()
    }
}

impl Remote {
    /// A node that `transport` reaches. It gets each request with its timeout.
    pub fn with_transport(
        transport: impl Fn(Request, Duration) -> Result<Reply, Failure> + Send + Sync + 'static,
    ) -> Remote {
        Remote {
            transport: Arc::new(transport),
            node: None,
            vhost: None,
        }
    }

    /// Locates a node by the environment and by `leveret ctl`'s global switches, given by their
    /// long names.
    ///
    /// # Errors
    /// Fails if the URI or its credentials are invalid.
    pub fn new(options: BTreeMap<String, String>) -> Result<Remote, Failure> {
        let invocation = Invocation {
            options,
            ..Invocation::default()
        };
        let node = invocation.option("node").map(str::to_owned);
        let target = Target::of(Tool::Leveret, &invocation)?;
        Ok(Remote {
            transport: Arc::new(move |request, limit| {
                send(&target, &request, limit).map_err(|why| no_reply_error(&request, why))
            }),
            node: node.or_else(|| node_of_environment(Tool::Leveret, &invocation)),
            vhost: BrokerUrl::for_command(Tool::Leveret, &invocation).and_then(|url| url.vhost()),
        })
    }

    /// The switches that [`Remote::of_matches`] reads.
    pub fn args() -> impl Iterator<Item = clap::Arg> {
        LOCATION.into_iter().map(|(name, value, help)| {
            let option = clap::Arg::new(name).long(name).value_name(value).help(help);
            option
                .help_heading("Reaching the node")
                .short((name == "node").then_some('n'))
        })
    }

    /// Like [`Remote::new`], for a command line with [`Remote::args`].
    ///
    /// # Errors
    /// Fails if the URI or its credentials are invalid.
    pub fn of_matches(matches: &clap::ArgMatches) -> Result<Remote, Failure> {
        let given = LOCATION.iter().filter_map(|(name, ..)| {
            Some(((*name).to_owned(), matches.get_one::<String>(name)?.clone()))
        });
        Remote::new(given.collect())
    }

    /// Has this node run all later requests, even if a load balancer passes them to its peers.
    pub fn stick_to(&mut self, node: String) {
        self.node = Some(node);
    }

    /// Sends a request, and returns the name of the node that ran it and its output.
    ///
    /// # Errors
    /// Returns the node's failure, or the reason why there is no reply within `limit`.
    pub fn call(&self, mut request: Request, limit: Duration) -> Result<(String, Output), Failure> {
        if let Some(node) = &self.node {
            request.options.insert("node".to_owned(), node.clone());
        }
        let reply = (self.transport)(request, limit)?;
        match reply.result {
            Answer::Ok(output) => Ok((reply.node, output)),
            Answer::Error(failure) => Err(failure),
        }
    }
}
