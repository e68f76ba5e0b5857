//! Serves the API from a program's own [`Broker`].

use std::sync::atomic::{AtomicU64, Ordering};

use leveret_topology::{DeclareQueue, DefaultContent};
use parking_lot::RwLock;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::Http;

/// Has only the required methods, the default user, the queue `q` and one connection.
#[derive(Default)]
struct Program {
    topology: RwLock<Topology>,
    last_index: AtomicU64,
    logins: Logins,
}

/// Implements methods whose results depend on nothing. The parentheses hold the arguments' types.
macro_rules! fixed {
    ($($name:ident($($argument:ty),*) $(-> $output:ty = $value:expr)?;)*) => {
        $(fn $name(&self, $(_: $argument),*) $(-> $output)? { $($value)? })*
    };
}

impl Broker for Program {
    fixed! {
        node_name() -> &str = "program@host";
        cluster_name() -> String = "programs".to_owned();
        member_names() -> Vec<String> = vec!["program@host".to_owned()];
        is_heard(u64) -> bool = true;
        now_ms() -> u64 = 1_000_000;
        import(&[u8], Option<&str>, &str) -> Result<(), String> = Ok(());
        only_shows(&str) -> bool = true;
        is_of_vhost(&str) -> bool = false;
        command(&[u8]) -> Option<Value> = Some(json!({"ok": "done"}));
        salt() -> [u8; 4] = [1; 4];
        logins_of(&str, bool) -> Option<Vec<LoginReport>> = None;
        forget_logins(&str) -> bool = false;
        consumer_timeout_ms() -> u64 = 0;
        loopback_users() -> &[String] = &[];
        traces_of(&str, TraceRequest) -> Option<Result<Value, String>> = None;
        trace_folder() -> PathBuf = PathBuf::new();
        forget_samples(Option<&str>);
        samples_forgotten() -> u64 = 0;
        node() -> NodeReport = NodeReport::default();
        nodes() -> Vec<NodeReport> = vec![NodeReport { running: true, ..NodeReport::default() }];
        queue(&QueueInfo) -> Option<QueueReport> = None;
        place(&QueueInfo) -> Place = Place::default();
        sample();
        channels(Reach, Channels, Option<Window>) -> Vec<ChannelReport> = Vec::new();
        exchanges(Exchanges, Option<Window>) -> Vec<ExchangeReport> = Vec::new();
        vhosts(Option<Window>, Option<Window>) -> Vec<VhostReport> = Vec::new();
        peek(&QueueInfo, &Peek) -> Option<Vec<Value>> = None;
        close_connection(OwnerId, &str);
        dial(Option<SocketAddr>, bool) -> DuplexStream = tokio::io::duplex(1).0;
        check_parameter(&Command, &str) -> Result<(), Refusal> = Ok(());
        shovels() -> Vec<ShovelReport> = Vec::new();
        restart_shovel(&str, &str) -> bool = false;
        feature_flags() -> &'static [(&'static str, &'static str)] = &[];
        certificate_ends() -> Vec<(u16, String, Option<u64>)> = Vec::new();
    }

    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    fn propose(&self, command: Command) -> Result<(), Refusal> {
        let index = self.last_index.fetch_add(1, Ordering::Relaxed) + 1;
        self.topology.write().apply(index, &command).map(drop)
    }

    fn logins(&self) -> &Logins {
        &self.logins
    }

    fn queues(&self, _: Reach) -> FxHashMap<u64, QueueReport> {
        let report = |id| QueueReport {
            id,
            ready: 7,
            ..QueueReport::default()
        };
        let topology = self.topology();
        let ids = topology.queues().map(|queue| queue.id.0);
        ids.map(|id| (id, report(id))).collect()
    }

    fn connections(&self, _: Reach, _: Option<Samples>) -> Vec<ConnectionReport> {
        let report = json!({
            "id": OwnerId(1), "node": "program@host", "name": "client", "user": "guest", "vhost": "/",
            "peer": "127.0.0.1:1", "local": "127.0.0.1:2", "tls": false, "auth_mechanism": "PLAIN",
            "client_properties": {"product": "pika"}, "reads": 0, "writes": 0, "channels": 0,
            "received_bytes": Counted::default(), "sent_bytes": Counted::default(),
            "channel_max": 0, "frame_max": 0, "heartbeat_s": 0, "connected_at_ms": 0,
        });
        vec![serde_json::from_value(report).unwrap()]
    }
}

fn program() -> Arc<dyn Broker> {
    let program = Program::default();
    let mut commands = DefaultContent::default().commands([1; 4]);
    commands.push(Command::DeclareQueue(DeclareQueue::new("/", "q")));
    for command in commands {
        program.propose(command).unwrap();
    }
    Arc::new(program)
}

/// Sends a method and a path as `guest`. Returns the status and the body.
async fn send(http: &Http, request: &str, body: &str) -> (u16, String) {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let request = format!(
        "{request} HTTP/1.0\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    client.write_all(request.as_bytes()).await.unwrap();
    http.serve(server, ([127, 0, 0, 1], 1).into()).await;
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.to_owned())
}

#[tokio::test]
async fn api_is_served_from_a_programs_broker() {
    let api = Api::new(program());
    let http = Http::api(&api, "");
    let version = concat!(r#""version":""#, env!("CARGO_PKG_VERSION"));
    for (request, body, status, part) in [
        ("GET /api/nodes", "", 200, version),
        ("GET /api/cluster-name", "", 200, r#"{"name":"programs"}"#),
        ("PUT /api/vhosts/new", "", 201, ""),
        ("GET /api/vhosts/new", "", 200, r#""name":"new""#),
        ("GET /api/connections", "", 200, r#""product":"pika""#),
        ("GET /api/queues?page=1", "", 200, r#""messages_ready":7"#),
        (
            "POST /api/ctl",
            r#"{"verb": "status"}"#,
            200,
            r#"{"ok":"done"}"#,
        ),
        ("GET /api/stream/consumers", "", 200, "[]"),
        ("GET /api/stream/%2F/q/tracking", "", 503, "leader"),
        (
            "PUT /api/stream/super-streams/%2F/s",
            "{}",
            404,
            "Not Found",
        ),
        ("GET /api/queues/%2F/q/activity", "", 404, "Not Found"),
        ("GET /api/calls/%2F", "", 404, "Not Found"),
        ("PUT /api/calls/%2F", "", 404, "Not Found"),
    ] {
        let response = send(&http, request, body).await;
        assert_eq!(response.0, status, "{request}: {}", response.1);
        assert!(response.1.contains(part), "{request}: {}", response.1);
    }
    let metrics = crate::metrics::write(&api, crate::metrics::Scope::Aggregated, &[]);
    assert!(metrics.contains("\nrabbitmq_queue_messages_ready 7\n"));
    assert!(!metrics.contains("stream_error") && !metrics.contains("queue_wait_seconds"));
}

#[test]
fn api_returns_a_programs_own_broker() {
    let program = program();
    let api = Api::new(Arc::clone(&program));
    assert!(std::ptr::addr_eq(api.broker(), &*program));
}

#[test]
fn api_presents_its_subjects_as_a_broker() {
    let api = Api::serving(Arc::new(adapters::FromBroker(program())));
    let broker = api.broker();
    let declare = Command::DeclareQueue(DeclareQueue::new("/", "second"));
    broker.propose(declare).unwrap();
    assert_eq!(broker.queues(Reach::Here).len(), 2);
    assert_eq!(broker.node_name(), "program@host");
    assert_eq!(broker.command_json(b"").unwrap(), r#"{"ok":"done"}"#);
    let connections = broker.connections(Reach::Here, None);
    assert_eq!(connections[0].client_properties["product"], "pika");
}
