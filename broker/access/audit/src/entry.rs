//! An entry of the trail, as it is stored and sent to peers, and the selection of entries.

use serde::{Deserialize, Serialize};

/// The number of entries that are kept of each class.
pub(crate) const CLASS_ENTRIES_MAX: usize = 1000;
/// The number of classes. See [`Entry::class`].
pub(crate) const CLASSES: usize = 3;
/// Limit on the bytes of [`Entry::details`].
pub(crate) const DETAILS_BYTES_MAX: usize = 1024;
/// Limit on the bytes of every other text.
const TEXT_BYTES_MAX: usize = 256;

/// The interface through which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// The HTTP API, which includes the page and `leveret ctl --uri`.
    Http,
    /// The control socket.
    Cli,
    /// The inter-node port, where the cookie is the only credential.
    Cookie,
    /// An AMQP connection.
    Amqp,
    /// A definitions file that the node imports at its start.
    File,
    /// A connection of the stream protocol.
    Stream,
    /// A STOMP connection.
    Stomp,
}

impl Via {
    /// The name in logs and listings.
    pub fn as_str(self) -> &'static str {
        match self {
            Via::Http => "http",
            Via::Cli => "cli",
            Via::Cookie => "cookie",
            Via::Amqp => "amqp",
            Via::File => "file",
            Via::Stream => "stream",
            Via::Stomp => "stomp",
        }
    }
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The interface.
    pub via: Via,
    /// The broker's user, or the system's user for [`Via::Cli`].
    pub user: String,
    /// The client's address or process, or the file.
    pub source: String,
}

impl Origin {
    /// Describes a sender.
    pub fn new(via: Via, user: impl ToString, source: impl ToString) -> Origin {
        let (user, source) = (user.to_string(), source.to_string());
        Origin { via, user, source }
    }
}

/// The result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The request succeeded.
    Ok,
    /// The sender was not logged in, or lacked a permission.
    Refused,
    /// The request was answered with another error.
    Failed,
    /// The request was interrupted, and may have taken effect.
    Unknown,
}

impl Verdict {
    /// The name in logs and listings.
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Ok => "ok",
            Verdict::Refused => "refused",
            Verdict::Failed => "failed",
            Verdict::Unknown => "unknown",
        }
    }
}

/// One administrative request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The end of the request, in microseconds since 1970. With `node`, it identifies the entry.
    pub time_us: u64,
    /// The node that ran the request.
    pub node: String,
    /// The sender.
    #[serde(flatten)]
    pub origin: Origin,
    /// The CLI command, the AMQP method, or the HTTP method and route.
    pub action: String,
    /// The virtual host, or empty.
    pub vhost: String,
    /// The names of the affected object.
    pub object: String,
    /// The other arguments, and the handler's notes.
    pub details: String,
    /// The result.
    pub result: Verdict,
    /// The error text, or empty.
    pub reason: String,
    /// The request is one that applications and scripts repeat often, such as a purge.
    pub routine: bool,
}

impl Entry {
    /// Each class has its own bound, so that purges or refusals cannot displace other changes.
    pub(crate) fn class(&self) -> usize {
        match (self.result, self.routine) {
            (Verdict::Refused | Verdict::Failed, _) => 2,
            (_, true) => 1,
            (_, false) => 0,
        }
    }

    /// Escapes control characters, and cuts each text to its limit.
    pub(crate) fn bounded(mut self) -> Entry {
        self.details = printable(&self.details, DETAILS_BYTES_MAX);
        for text in [
            &mut self.node,
            &mut self.origin.user,
            &mut self.origin.source,
            &mut self.action,
            &mut self.vhost,
            &mut self.object,
            &mut self.reason,
        ] {
            *text = printable(text, TEXT_BYTES_MAX);
        }
        self
    }

    pub(crate) fn log(&self) {
        fn given(text: &str) -> Option<&str> {
            (!text.is_empty()).then_some(text)
        }
        tracing::info!(
            user = self.origin.user.as_str(),
            via = self.origin.via.as_str(),
            source = self.origin.source.as_str(),
            action = self.action.as_str(),
            vhost = given(&self.vhost),
            object = given(&self.object),
            details = given(&self.details),
            result = self.result.as_str(),
            reason = given(&self.reason),
            "audit"
        );
    }
}

fn printable(text: &str, bytes_max: usize) -> String {
    let mut out = String::new();
    for c in text.chars() {
        if out.len() >= bytes_max {
            out.push('…');
            break;
        }
        if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            out.extend(c.escape_default())
        } else {
            out.push(c)
        }
    }
    out
}

/// A selection of entries. The default selects all.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Query {
    user: Option<String>,
    vhost: Option<String>,
    /// In lower case.
    search: Option<String>,
    limit: Option<usize>,
}

impl Query {
    /// Reads the options `user`, `vhost`, `search` and `limit`.
    ///
    /// # Errors
    /// The limit is not a positive number.
    pub fn parse<'a>(option: impl Fn(&str) -> Option<&'a str>) -> Result<Query, &'static str> {
        let limit = option("limit").map(|text| {
            let number = text.parse().ok().filter(|limit| *limit > 0);
            number.ok_or("limit must be a positive whole number")
        });
        Ok(Query {
            user: option("user").map(str::to_owned),
            vhost: option("vhost").map(str::to_owned),
            search: option("search").map(str::to_lowercase),
            limit: limit.transpose()?,
        })
    }

    fn matches(&self, entry: &Entry) -> bool {
        /// Limit on the words of a search. Further ones are ignored.
        const WORDS_MAX: usize = 32;
        let texts = [
            entry.result.as_str(),
            entry.origin.via.as_str(),
            &entry.origin.user,
            &entry.origin.source,
            &entry.node,
            &entry.action,
            &entry.vhost,
            &entry.object,
            &entry.details,
            &entry.reason,
        ];
        let occurs = |word: &str| texts.iter().any(|text| text.to_lowercase().contains(word));
        let all_occur = |search: &String| search.split_whitespace().take(WORDS_MAX).all(occurs);
        self.user.as_ref().is_none_or(|it| *it == entry.origin.user)
            && self.vhost.as_ref().is_none_or(|it| *it == entry.vhost)
            && self.search.as_ref().is_none_or(all_occur)
    }

    /// The newest matching entries, each once and oldest first, within the bounds of one trail.
    pub fn select<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> Vec<Entry> {
        let mut found: Vec<&Entry> = entries.filter(|entry| self.matches(entry)).collect();
        found.sort_by_key(|entry| std::cmp::Reverse((entry.time_us, &entry.node)));
        found.dedup_by_key(|entry| (entry.time_us, &entry.node));
        let mut counts = [0; CLASSES];
        found.retain(|entry| {
            counts[entry.class()] += 1;
            counts[entry.class()] <= CLASS_ENTRIES_MAX
        });
        found.truncate(self.limit.unwrap_or(usize::MAX));
        found.into_iter().rev().cloned().collect()
    }
}
