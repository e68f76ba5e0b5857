//! The request context that handlers receive.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use leveret_config::ApiStatistics;
use leveret_stats::plan::{Harm, Rehearsal, Selection};
use leveret_stats::{INTERVAL_MS, Range, Ranges, Window};
use leveret_topology::{Command, Expectation, HashingAlgorithm, QueueInfo, Topology, VHost};
use parking_lot::{Mutex, RwLockReadGuard};
use serde_json::{Map, Value};
use tokio::runtime::Handle;

use crate::amqp::{Channel, Closed, Login};
use crate::api::Api;
use crate::conditions::Condition;
use crate::json;
use crate::list::{Columns, View};
use crate::login::Caller;
use crate::operations::vhosts::VhostHandle;
use crate::operations::{Backend, OperationError, Operations};
use crate::reply::{Failure, Reply, Result};

/// An authorized request. Handlers run on a blocking thread.
pub struct Call {
    /// The API.
    pub api: Arc<Api>,
    /// The authenticated user.
    pub caller: Caller,
    /// `GET` (also for HEAD), `PUT`, `POST` or `DELETE`.
    pub method: &'static str,
    /// The route's path, with names in braces.
    pub route: &'static str,
    /// The request path.
    pub path: String,
    /// The path parameters.
    pub params: Vec<(String, String)>,
    /// The query.
    pub query: Vec<(String, String)>,
    /// The settings of statistics that apply to this request.
    pub statistics: ApiStatistics,
    /// The `x-reason` header.
    pub reason: Option<String>,
    /// The condition of a change.
    pub condition: Option<Condition>,
    /// The same for the metadata, until the first command takes it.
    pub expectation: Mutex<Option<Expectation>>,
    /// The plan that the user has confirmed.
    pub confirmed: Option<Harm>,
    /// Takes the handler's changes in place of the node, while the request is planned.
    pub rehearsal: Option<Arc<dyn Rehearsal>>,
    /// The messages that the handler has taken from their queues.
    pub dropped: Mutex<Option<u64>>,
    /// The body.
    pub body: Bytes,
    /// The runtime for async work.
    pub runtime: Handle,
}

impl std::fmt::Debug for Call {
    /// Omits fields that may hold secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Call({} {})", self.method, self.path)
    }
}

impl Call {
    /// The metadata, with the changes of the rehearsal if there is one.
    pub fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        let rehearsal = self.rehearsal.as_ref();
        rehearsal.map_or_else(
            || self.api.metadata.topology(),
            |rehearsal| rehearsal.topology(),
        )
    }

    /// The same request, for a run that changes nothing.
    pub(crate) fn rehearsing(&self, rehearsal: &Arc<dyn Rehearsal>) -> Call {
        Call {
            api: Arc::clone(&self.api),
            caller: self.caller.clone(),
            path: self.path.clone(),
            params: self.params.clone(),
            query: self.query.clone(),
            reason: self.reason.clone(),
            expectation: Mutex::default(),
            confirmed: None,
            rehearsal: Some(Arc::clone(rehearsal)),
            dropped: Mutex::default(),
            body: self.body.clone(),
            runtime: self.runtime.clone(),
            ..*self
        }
    }

    /// The confirmed plan, unless the user has also accepted what arrives after it.
    pub(crate) fn bound(&self) -> Option<&Harm> {
        let allows_growth = self.guard("allow_growth").unwrap_or(false);
        self.confirmed.as_ref().filter(|_| !allows_growth)
    }

    /// The messages of a queue to which the request is restricted.
    pub(crate) fn selection(&self, queue: &QueueInfo) -> Option<&Selection> {
        self.bound()?.selection(queue.id)
    }

    /// Counts messages that the request has taken from their queues.
    pub(crate) fn note_dropped(&self, messages: u64) {
        *self.dropped.lock().get_or_insert(0) += messages;
    }

    /// Runs `change`, which applies `command`, and counts the messages that go with it.
    pub(crate) fn counting_drops<T, E>(
        &self,
        command: &Command,
        change: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        // A confirmed request has the count in its plan.
        let dropped = self
            .confirmed
            .is_none()
            .then(|| self.api.metadata.drops_of(command));
        let changed = change()?;
        if let Some(dropped @ 1..) = dropped {
            self.note_dropped(dropped);
        }
        Ok(changed)
    }

    /// A path parameter; empty if the route lacks it.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.optional(name).unwrap_or_default()
    }

    /// A path parameter that only some of a handler's routes have.
    pub fn optional(&self, name: &str) -> Option<&str> {
        let found = self.params.iter().find(|(key, _)| key == name)?;
        Some(&found.1)
    }

    /// The name of an exchange in the path; the default exchange is called `amq.default` there.
    pub fn exchange(&self, name: &str) -> &str {
        match self.param(name) {
            "amq.default" => "",
            name => name,
        }
    }

    /// The virtual host in the path.
    pub fn vhost(&self) -> &str {
        self.param("vhost")
    }

    /// A parameter of the query.
    pub fn query(&self, name: &str) -> Option<&str> {
        let found = self.query.iter().find(|(key, _)| key == name)?;
        Some(&found.1)
    }

    /// Whether a query parameter is `true`.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.query(name) == Some("true")
    }

    /// A query parameter that guards against a change. A misspelled value must not lift the guard.
    pub(crate) fn guard(&self, name: &str) -> Result<bool> {
        match self.query(name).map(str::to_ascii_lowercase).as_deref() {
            Some("true") => Ok(true),
            Some("false") | None => Ok(false),
            Some(_) => Err(Failure::bad_request(format!(
                "{name} must be true or false"
            ))),
        }
    }

    /// Whether the response leaves out statistics. As in RabbitMQ, a query cannot undo the setting.
    pub(crate) fn omits_stats(&self) -> bool {
        self.statistics.is_disabled || self.is_set("disable_stats")
    }

    /// Whether queues have their figures despite [`Self::omits_stats`].
    pub(crate) fn has_queue_totals(&self) -> bool {
        self.statistics.has_queue_totals || self.is_set("enable_queue_totals")
    }

    /// The requested sample ranges.
    ///
    /// # Errors
    /// 400 if any range is invalid, even one that the route does not use.
    pub(crate) fn ranges(&self) -> Result<Ranges> {
        Ranges::of(&self.query).map_err(|error| Failure::bad_request(error.to_string()))
    }

    /// Converts a range to a window that ends one interval ago, so that every node has its samples.
    fn points(&self, range: Range) -> Window {
        Window::until(self.api.node.now_ms().saturating_sub(INTERVAL_MS), range)
    }

    /// The requested sample window for message rates.
    ///
    /// # Errors
    /// As [`Call::ranges`].
    pub fn window(&self) -> Result<Option<Window>> {
        Ok(self.ranges()?.messages.map(|range| self.points(range)))
    }

    /// The requested sample window for connection data rates.
    ///
    /// # Errors
    /// As [`Call::ranges`].
    pub(crate) fn data_window(&self) -> Result<Option<Window>> {
        Ok(self.ranges()?.data.map(|range| self.points(range)))
    }

    /// The body as an object.
    ///
    /// # Errors
    /// 400 if the body is not a JSON object.
    pub fn json(&self) -> Result<Map<String, Value>> {
        json::body(&self.body)
    }

    /// The requested sorting, pagination and columns.
    ///
    /// # Errors
    /// 400 for invalid pagination parameters.
    pub fn view(&self) -> Result<View> {
        View::of(&self.query)
    }

    /// Replies with a list, sorted, filtered and paginated as requested.
    ///
    /// # Errors
    /// 400 for invalid pagination parameters.
    pub fn list(&self, items: Vec<Value>, order: &[&str]) -> Result {
        let selection = self.view()?.select(items, order, Value::clone)?;
        Ok(selection.reply(|item| item))
    }

    /// A list that may be long. `item` renders a row, once for sorting and once for sending.
    ///
    /// # Errors
    /// As [`Call::list`].
    pub(crate) fn list_rows<T: Send + 'static>(
        &self,
        rows: Vec<T>,
        order: &[&str],
        item: impl Fn(&T) -> Value + Send + 'static,
    ) -> Result {
        let selection = self.view()?.select(rows, order, &item)?;
        Ok(selection.reply(move |row| item(&row)))
    }

    /// Replies with the requested columns of one object.
    pub(crate) fn one(&self, mut item: Value) -> Result {
        if let Some(columns) = Columns::of(&self.query) {
            columns.pick(&mut item);
        }
        Ok(Reply::Json(item))
    }

    /// The operations that the API shares with the CLI.
    pub(crate) fn operations(&self) -> Operations<&Call> {
        Operations(self)
    }

    /// The virtual host in the path, for a change of one of its settings.
    pub(crate) fn parent_vhost(&self) -> Result<VhostHandle<&Call>> {
        let found = self.operations().vhost(self.vhost());
        found.map_err(|_| Failure::not_found("vhost_not_found"))
    }

    /// The virtual hosts to list: the one in the path, or else all that the user can access. An
    /// administrator gets all.
    ///
    /// # Errors
    /// 404 if the virtual host in the path does not exist.
    pub(crate) fn visible<'a>(&self, topology: &'a Topology) -> Result<Vec<&'a VHost>> {
        match self.optional("vhost") {
            Some(name) => Ok(vec![topology.vhost(name).ok_or_else(Failure::missing)?]),
            None => Ok(topology
                .vhosts()
                .filter(|vhost| {
                    self.caller.is_admin() || self.caller.enters(topology, vhost.name())
                })
                .collect()),
        }
    }

    /// The names of the virtual hosts that the user can access.
    ///
    /// # Errors
    /// An external backend has not decided yet. The handler runs again once it has.
    pub(crate) fn entered(&self) -> Result<Vec<String>> {
        let topology = self.topology();
        let mut names = Vec::from_iter(topology.vhosts().map(|vhost| vhost.name().to_string()));
        names.retain(|name| self.caller.enters(&topology, name));
        if self.caller.has_unresolved() {
            Err(Failure::not_authorised("Access refused."))
        } else {
            Ok(names)
        }
    }

    /// The names of virtual hosts whose totals the user sees.
    pub(crate) fn seen(&self, topology: &Topology) -> BTreeSet<String> {
        topology
            .vhosts()
            .filter(|vhost| self.caller.sees(topology, vhost.name()))
            .map(|vhost| vhost.name().to_string())
            .collect()
    }

    /// Runs `work` on an AMQP channel as the requesting user.
    ///
    /// # Errors
    /// The errors of `work`, 401 if the user cannot access the virtual host, and 503 on a timeout.
    pub fn channel<T>(&self, work: impl AsyncFnOnce(&mut Channel) -> Result<T>) -> Result<T> {
        self.channel_in(self.vhost(), work)
    }

    /// Checks that [`Self::channel_in`] would let the user into a virtual host.
    pub(crate) fn enter(&self, vhost: &str) -> Result<()> {
        self.channel_in(vhost, async |_| Ok(()))
    }

    /// Like [`Self::channel`], in any virtual host.
    pub(crate) fn channel_in<T>(
        &self,
        vhost: &str,
        work: impl AsyncFnOnce(&mut Channel) -> Result<T>,
    ) -> Result<T> {
        let login = Login::User(&self.caller.login_name, &self.caller.password);
        let result = self.api.blocked.block_on(&self.runtime, async {
            let dial = |trusted| self.api.connections.dial(Some(self.caller.peer), trusted);
            let opened = Channel::connect(&dial, login, vhost).await;
            let mut channel = opened.map_err(|closed| match closed {
                Closed::ByServer(530 | 403, _) => Failure::not_authorised("Access refused."),
                Closed::ByServer(_, text) => Failure::new(503, "service_unavailable", text),
                Closed::Lost => Failure::new(503, "service_unavailable", closed.explanation()),
            })?;
            let done = work(&mut channel).await;
            if done.is_ok() {
                channel.close().await;
            }
            done
        });
        result.unwrap_or_else(|| {
            Err(Failure::new(
                503,
                "service_unavailable",
                "the node is stopping",
            ))
        })
    }
}

/// The backend of an HTTP request. Its first command carries the request's condition.
impl Backend for &Call {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        Call::topology(self)
    }

    fn is_rehearsal(&self) -> bool {
        self.rehearsal.is_some()
    }

    fn commit(&self, command: Command) -> Result<(), OperationError> {
        if let Some(rehearsal) = &self.rehearsal {
            return Ok(rehearsal.apply(&command).map(drop)?);
        }
        let expectation = self.expectation.lock().take();
        let commit = || self.api.metadata.commit(&command, expectation.as_ref());
        match self.counting_drops(&command, commit) {
            Err(refusal) if expectation.is_some() && refusal.reply_code == Expectation::UNMET => {
                Err(OperationError::Changed(refusal))
            }
            other => Ok(other?),
        }
    }

    fn check_password(&self, password: &str) -> Result<(), String> {
        self.api.metadata.check_password(password)
    }

    fn password_hashing(&self) -> HashingAlgorithm {
        self.api.metadata.password_hashing()
    }
}
