//! Traces: the firehose messages of a virtual host written to files, as in RabbitMQ's tracing
//! plugin.
//!
//! A trace is a consumer of `amq.rabbitmq.trace` on its own thread. It runs on the node that it was
//! started on, writes to that node's disk, and does not survive a restart. Starting a trace turns
//! the virtual host's firehose on; the firehose goes off when nothing is bound to it any more.
//! Other nodes reach a node's traces with a [`TraceRequest`].

mod record;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp_codec::method::{
    BasicAck, BasicCancel, BasicConsume, Method, QueueBind, QueueDeclare,
};
use leveret_amqp_codec::{BasicProperties, ShortStr};
use leveret_host::private;
use leveret_topology::{Destination, INTERNAL_USER};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::amqp::{Channel, Closed, Content, Login};
use crate::api::Api;
use crate::operations::Operations;
use crate::subjects::{LocalNode, Metadata};
use crate::text::timestamp;
use crate::trace_request::{Format, TraceRequest, TraceSpec};

/// The name of trace threads.
pub const THREADS: &str = "trace";
/// The exchange that the firehose publishes to.
const EXCHANGE: &str = "amq.rabbitmq.trace";
/// A trace stops after the record that takes its file past this size, so a forgotten trace cannot
/// fill the disk.
const FILE_BYTES_MAX: u64 = 100 << 20;
/// Longest trace name in bytes; the file name adds `.log`.
const NAME_BYTES_MAX: usize = 250;
/// Largest piece of a file in one reply.
const PIECE_BYTES_MAX: u64 = 8 << 20;

struct Trace {
    spec: TraceSpec,
    queue: String,
    stop: Arc<Notify>,
    thread: JoinHandle<()>,
}

/// The traces of a node.
#[derive(Default)]
pub struct Traces {
    /// By virtual host and name.
    running: Mutex<BTreeMap<(String, String), Trace>>,
}

impl Trace {
    fn value(&self, node: &str) -> Value {
        let TraceSpec { vhost, name, .. } = &self.spec;
        let login = self.spec.login.as_ref();
        let user = login.map_or(INTERNAL_USER, |(user, _)| user);
        let mut value = json!({
            "node": node, "vhost": vhost, "name": name, "format": self.spec.format.as_str(), "pattern": self.spec.pattern,
            "tracer_connection_username": user, "queue": {"name": self.queue, "vhost": vhost},
        });
        if let (Some(fields), Some(most)) = (value.as_object_mut(), self.spec.payload_bytes_max) {
            fields.insert("max_payload_bytes".to_owned(), json!(most));
        }
        value
    }
}

/// The path of a trace file; `None` if the name is hidden or not a plain file name.
fn path(api: &Api, file: &str) -> Option<PathBuf> {
    let is_plain = !file.starts_with('.') && !file.contains(|c: char| c == '/' || c.is_control());
    is_plain.then(|| trace_folder(api).join(file))
}

/// Opens the file of the trace with this name for appending.
fn open(api: &Api, name: &str) -> io::Result<File> {
    let path = path(api, &format!("{name}.log")).filter(|_| name.len() <= NAME_BYTES_MAX);
    let path = path.ok_or_else(|| io::Error::other("the trace's name is not a valid file name"))?;
    private::create_dir_all(&trace_folder(api))?;
    (private::file().read(true).append(true).create(true)).open(path)
}

/// The format of the records in a file that was just opened; `None` if it has none.
fn format_of(mut file: &File) -> Option<Format> {
    let mut first = [0];
    file.read_exact(&mut first).ok()?;
    Some(match &first {
        b"{" => Format::Json,
        _ => Format::Text,
    })
}

const CONSUMER_TAG: &str = "trace";
/// How long a trace that is stopped may take for its last deliveries.
const STOP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Binds an exclusive queue to the firehose and consumes from it. Returns the channel and the
/// queue's name.
async fn consume(api: &Api, spec: &TraceSpec) -> Result<(Channel, String), Closed> {
    let short = |text: &str| ShortStr::try_from(text).map_err(|_| Closed::Lost);
    let login = match &spec.login {
        None => Login::Broker,
        Some((user, password)) => Login::User(user, password),
    };
    let dial = |trusted| api.connections.dial(None, trusted);
    let mut channel = Channel::connect(&dial, login, &spec.vhost).await?;
    let declare = QueueDeclare {
        exclusive: true,
        ..Default::default()
    };
    let Method::QueueDeclareOk(declared) = channel.call(declare).await?.0 else {
        return Err(Closed::Lost);
    };
    let bind = QueueBind {
        queue: declared.queue.clone(),
        exchange: short(EXCHANGE)?,
        routing_key: short(&spec.pattern)?,
        ..Default::default()
    };
    channel.call(bind).await?;
    let queue = declared.queue.to_string_lossy().into_owned();
    // The acks are manual, because a policy may give the queue `key-concurrency`.
    let consume = BasicConsume {
        queue: declared.queue,
        consumer_tag: short(CONSUMER_TAG)?,
        ..Default::default()
    };
    channel.call(consume).await?;
    Ok((channel, queue))
}

/// Writes deliveries to the file until it is full, the connection ends or a write fails. After
/// `stop`, it still writes those that were sent, for at most [`STOP_TIMEOUT`].
async fn write(
    node: &dyn LocalNode,
    channel: &mut Channel,
    spec: &TraceSpec,
    mut file: File,
    stop: &Notify,
) {
    let mut left = match file.metadata() {
        Ok(metadata) => FILE_BYTES_MAX.saturating_sub(metadata.len()),
        Err(_) => 0,
    };
    while left > 0 {
        let next = tokio::select! {
            biased;
            () = stop.notified() => {
                channel.set_timeout(STOP_TIMEOUT);
                let cancel = BasicCancel {
                    consumer_tag: ShortStr::truncated(CONSUMER_TAG.as_bytes()),
                    no_wait: false,
                };
                // The next read reports a closed connection.
                let _ = channel.send(cancel).await;
                continue;
            }
            next = channel.next(1) => next,
        };
        let Ok((method, content)) = next else {
            tracing::warn!(
                vhost = spec.vhost,
                trace = spec.name,
                "trace stopped because its connection closed; later messages are not traced. \
                 Create the trace again"
            );
            return;
        };
        if matches!(method, Method::BasicCancelOk(_)) {
            return;
        }
        let (Method::BasicDeliver(deliver), Some(Content { properties, body })) = (method, content)
        else {
            continue;
        };
        let ack = BasicAck {
            delivery_tag: deliver.delivery_tag,
            multiple: false,
        };
        // The next read reports a closed connection.
        let _ = channel.send(ack).await;
        let BasicProperties { headers, .. } = properties;
        let key = deliver.routing_key.to_string_lossy();
        let body = body
            .get(..spec.payload_bytes_max.unwrap_or(body.len()))
            .unwrap_or(&body);
        let now = timestamp(node.now_ms());
        let record = spec
            .format
            .record(&now, &key, &headers.unwrap_or_default(), body);
        if let Err(error) = file.write_all(record.as_bytes()) {
            tracing::warn!(
                vhost = spec.vhost,
                trace = spec.name,
                %error,
                "trace stopped because its file cannot be written; later messages are not \
                 traced. Check the disk, then create the trace again"
            );
            return;
        }
        left = left.saturating_sub(record.len() as u64);
    }
    tracing::warn!(
        vhost = spec.vhost,
        trace = spec.name,
        "trace stopped because its file reached the size limit; later messages are not traced. \
         Delete the file, then create the trace again"
    );
}

/// The directory of trace files.
fn trace_folder(api: &Api) -> PathBuf {
    api.config().node.data_dir.join("traces")
}

/// Turns the firehose of a virtual host on, or turns it off unless something besides `queue` is
/// bound to it.
fn set_firehose(metadata: &dyn Metadata, vhost: &str, queue: &str, on: bool) -> Result<(), String> {
    {
        let topology = metadata.topology();
        let Some(vhost) = topology.vhost(vhost) else {
            return Ok(());
        };
        let is_own = |to: &Destination| matches!(to, Destination::Queue(name) if **name == *queue);
        let others = vhost.bindings_from(EXCHANGE);
        if vhost.tracing() == on || !on && others.iter().any(|b| !is_own(&b.id.destination)) {
            return Ok(());
        }
    }
    let found = Operations(metadata).vhost(vhost);
    let changed = found.and_then(|vhost| vhost.set_tracing(on));
    changed.map_err(|error| error.to_string())
}

impl Traces {
    /// Handles a request for this node's traces.
    ///
    /// # Errors
    /// A trace could not be started.
    pub(crate) fn handle(
        self: &Arc<Self>,
        api: &Api,
        request: TraceRequest,
    ) -> Result<Value, String> {
        Ok(match request {
            TraceRequest::List(vhost) => {
                let running = self.running.lock();
                let is_of = |own: &str| vhost.as_deref().is_none_or(|vhost| vhost == own);
                let of = running.iter().filter(|((own, _), _)| is_of(own));
                of.map(|(_, trace)| trace.value(api.node.name())).collect()
            }
            TraceRequest::Start(spec) => {
                self.start(api, &Handle::current(), spec)?;
                Value::Null
            }
            TraceRequest::Stop(vhost, name) => json!(self.stop(&vhost, &name)),
            TraceRequest::Files => files(api)
                .into_iter()
                .map(|(name, size)| json!({"name": name, "size": size, "node": api.node.name()}))
                .collect(),
            TraceRequest::Read(file, from) => json!(read(api, &file, from)),
            TraceRequest::Delete(file) => json!(delete(api, &file)),
        })
    }

    /// Starts a trace. Every message that the firehose publishes after this returns is recorded.
    fn start(self: &Arc<Self>, api: &Api, runtime: &Handle, spec: TraceSpec) -> Result<(), String> {
        let blocked = api.blocked.clone();
        // A stopping node waits until the trace has turned the firehose off.
        let mut in_flight = api.clients.begin();
        let key = (spec.vhost.clone(), spec.name.clone());
        let mut running = self.running.lock();
        if running.contains_key(&key) {
            return Err("a trace of this name runs already".to_owned());
        }
        let file = open(api, &spec.name).map_err(|error| error.to_string())?;
        // Traces of one name share their file, also across virtual hosts.
        let mut writers = running
            .values()
            .filter(|trace| trace.spec.name == spec.name);
        let format = writers.next().map(|trace| trace.spec.format);
        if let Some(format) = format.or_else(|| format_of(&file))
            && format != spec.format
        {
            return Err(format!(
                "the file {}.log has the format {}. Choose that format or another name, or delete \
                 the file",
                spec.name,
                format.as_str()
            ));
        }
        let consumer = blocked.block_on(runtime, consume(api, &spec));
        let consumer = consumer.ok_or("the node is stopping")?;
        let (mut channel, queue) = consumer.map_err(|closed| closed.explanation().to_owned())?;
        set_firehose(&*api.metadata, &spec.vhost, &queue, true)?;
        let stop = Arc::new(Notify::new());
        let work = {
            let traces = Arc::clone(self);
            let node = Arc::clone(&api.node);
            let metadata = Arc::clone(&api.metadata);
            let (runtime, key) = (runtime.clone(), key.clone());
            let (spec, queue, stop) = (spec.clone(), queue.clone(), Arc::clone(&stop));
            move || {
                channel.clear_deadline();
                let written = async {
                    tokio::select! {
                        () = in_flight.cancelled() => {}
                        () = write(&*node, &mut channel, &spec, file, &stop) => {}
                    }
                };
                // The records come from clients' messages, so a panic stops only the trace, not the
                // node.
                let _ = catch_unwind(AssertUnwindSafe(|| blocked.block_on(&runtime, written)));
                if let Err(error) = set_firehose(&*metadata, &spec.vhost, &queue, false) {
                    tracing::warn!(
                        vhost = spec.vhost,
                        error,
                        "cannot turn the firehose off after a trace; messages are still copied \
                         to amq.rabbitmq.trace. Run `leveret ctl trace_off` for this virtual \
                         host"
                    );
                }
                // A newer trace may have taken the name by now.
                let mut running = traces.running.lock();
                if running.get(&key).is_some_and(|trace| trace.queue == queue) {
                    running.remove(&key);
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name(THREADS.to_owned())
            .spawn(work);
        let thread = thread.map_err(|error| error.to_string())?;
        let trace = Trace {
            spec,
            queue,
            stop,
            thread,
        };
        running.insert(key, trace);
        Ok(())
    }

    /// Stops a trace and waits until its file is complete. Returns whether the trace existed.
    fn stop(&self, vhost: &str, name: &str) -> bool {
        let trace = self
            .running
            .lock()
            .remove(&(vhost.to_owned(), name.to_owned()));
        let Some(trace) = trace else { return false };
        trace.stop.notify_one();
        // A thread that failed has already logged the reason.
        let _ = trace.thread.join();
        true
    }
}

/// The names and sizes of the trace files.
fn files(api: &Api) -> Vec<(String, u64)> {
    let entries = std::fs::read_dir(trace_folder(api));
    let one = |entry: io::Result<std::fs::DirEntry>| {
        let entry = entry.ok()?;
        let metadata = entry
            .metadata()
            .ok()
            .filter(|metadata| metadata.is_file())?;
        Some((entry.file_name().into_string().ok()?, metadata.len()))
    };
    // The directory does not exist before the first trace.
    let mut files: Vec<_> = entries.into_iter().flatten().filter_map(one).collect();
    files.sort_unstable();
    files
}

/// Reads a piece of a trace file, in base64; `None` if the file cannot be read.
fn read(api: &Api, file: &str, from: u64) -> Option<String> {
    let mut file = File::open(path(api, file)?).ok()?;
    file.seek(SeekFrom::Start(from)).ok()?;
    let mut piece = Vec::new();
    file.take(PIECE_BYTES_MAX).read_to_end(&mut piece).ok()?;
    Some(STANDARD.encode(piece))
}

/// Decodes the reply to [`TraceRequest::Read`].
pub(crate) fn piece(answer: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(answer.as_str()?).ok()
}

/// Deletes a trace file. Returns whether it existed.
fn delete(api: &Api, file: &str) -> bool {
    path(api, file).is_some_and(|path| std::fs::remove_file(path).is_ok())
}
