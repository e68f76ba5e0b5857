//! The library: a broker inside this process.

#[path = "../examples/embedded.rs"]
mod example;

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use lapin::options::QueueDeclareOptions;
use lapin::{BasicProperties, Channel, Connection};
use leveret::{Broker, BrokerError};

fn address(url: &str) -> &str {
    let authority = url.split('/').nth(2).unwrap();
    authority.rsplit('@').next().unwrap()
}

/// Sends a request to the HTTP API as `guest`.
fn send(broker: &Broker, request: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address(broker.listener_url("http").unwrap())).unwrap();
    let request = format!(
        "{request} HTTP/1.1\r\nhost: localhost\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
         content-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    socket.write_all(request.as_bytes()).unwrap();
    socket
}

/// Returns the status of a request to the HTTP API.
fn http(broker: &Broker, request: &str, body: &str) -> u16 {
    let mut response = String::new();
    send(broker, request, body)
        .read_to_string(&mut response)
        .unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Connects, and declares the durable queue `jobs`. Also returns the queue's length.
async fn declare(broker: &Broker) -> (Connection, Channel, u32) {
    let connection = Connection::connect(broker.url(), Default::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    let durable = QueueDeclareOptions {
        durable: true,
        ..Default::default()
    };
    let queue = channel.queue_declare("jobs".into(), durable, Default::default());
    let length = queue.await.unwrap().message_count();
    (connection, channel, length)
}

#[test]
fn front_page_and_manual_show_the_example_and_it_runs() {
    let source = include_str!("../examples/embedded.rs").replace("pub async", "async");
    let code = format!("\n{}```", &source[source.find("#[tokio::main]").unwrap()..]);
    assert!(
        include_str!("../src/lib.rs")
            .replace("//! ", "")
            .contains(&code)
    );
    assert!(include_str!("../../docs/clients/rust.md").contains(&code));
    example::main().unwrap();
}

#[test]
fn brokers_in_one_process_are_independent() {
    let [first, second] = [(); 2].map(|()| Broker::start().unwrap());
    assert_eq!(http(&first, "PUT /api/queues/%2F/jobs", "{}"), 201);
    assert_eq!(http(&second, "GET /api/queues/%2F/jobs", ""), 404);
    first.stop().unwrap();
    assert_eq!(http(&second, "PUT /api/queues/%2F/jobs", "{}"), 201);
}

#[tokio::test]
async fn data_directory_keeps_an_unacknowledged_message_for_the_next_broker() {
    let dir = tempfile::tempdir().unwrap();
    let options = Broker::builder()
        .data_dir(dir.path().join("new"))
        .set("journal.segment_size_bytes", 1 << 20)
        .set("default_pass", "p@ss/word");
    let broker = options.clone().start().unwrap();
    assert!(matches!(
        options.clone().start(),
        Err(BrokerError::Start(_))
    ));
    let (_connection, channel, _) = declare(&broker).await;
    channel.confirm_select(Default::default()).await.unwrap();
    let persistent = BasicProperties::default().with_delivery_mode(2);
    let publish = channel.basic_publish(
        "".into(),
        "jobs".into(),
        Default::default(),
        b"job",
        persistent,
    );
    assert!(publish.await.unwrap().await.unwrap().is_ack());
    let consume = channel.basic_consume(
        "jobs".into(),
        "".into(),
        Default::default(),
        Default::default(),
    );
    let _consumer = consume.await.unwrap();
    broker.stop().unwrap();
    let mut created = vec![dir.path().join("new")];
    while let Some(path) = created.pop() {
        let mode = std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap());
        assert_eq!(mode & 0o077, 0, "{} is private", path.display());
        let entries = path.read_dir().into_iter().flatten();
        created.extend(entries.map(|entry| entry.unwrap().path()));
    }
    assert_eq!(declare(&options.start().unwrap()).await.2, 1);
}

#[test]
fn stop_with_requests_in_flight_does_not_panic() {
    if !is_isolated("embedded::stop_with_requests_in_flight_does_not_panic") {
        return;
    }
    let (on_panic, panics) = std::sync::mpsc::channel();
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let _ = on_panic.send(panic.to_string());
        print(panic);
    }));
    let dir = tempfile::tempdir().unwrap();
    let options = Broker::builder()
        .data_dir(dir.path())
        .set("journal.segment_size_bytes", 1 << 20)
        .set("leveret.shutdown_timeout", 0);
    let broker = options.clone().start().unwrap();
    let durable = r#"{"durable": true}"#;
    assert_eq!(http(&broker, "PUT /api/queues/%2F/jobs", durable), 201);
    let publish = "POST /api/exchanges/%2F/amq.default/publish";
    let message = |bytes| {
        let payload = "x".repeat(bytes);
        let rest = r#""routing_key": "jobs", "properties": {}, "payload_encoding": "string""#;
        format!(r#"{{"payload": "{payload}", {rest}}}"#)
    };
    for _ in 0..40 {
        assert_eq!(http(&broker, publish, &message(100_000)), 200);
    }
    let mut backup = Command::new(env!("CARGO_BIN_EXE_leveret"))
        .args(["backup", "-", "--data-dir"])
        .arg(broker.data_dir())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let output = backup.stdout.as_mut().unwrap();
    output.read_exact(&mut vec![0; 100_000]).unwrap();
    let job = r#"{"action": "delete", "all": true, "rate": 1}"#;
    assert!(http(&broker, "POST /api/queues/%2F/jobs/messages/jobs", job) < 300);
    let trace = r##"{"format": "json", "pattern": "#"}"##;
    assert_eq!(http(&broker, "PUT /api/traces/%2F/all", trace), 201);

    // The listing exceeds a socket's buffer, and its client does not read it.
    for number in 0..8 {
        let binding = format!(
            r#"{{"arguments": {{"{number}": "{}"}}}}"#,
            "x".repeat(60_000)
        );
        let request = "POST /api/bindings/%2F/e/amq.fanout/q/jobs";
        assert_eq!(http(&broker, request, &binding), 201);
    }
    let socket = broker.data_dir().join(leveret_ctl::protocol::SOCKET_NAME);
    let mut control = std::os::unix::net::UnixStream::connect(socket).unwrap();
    let listing = r#"{"v": 1, "verb": "list_bindings", "args": [], "options": {}}"#;
    writeln!(control, "{listing}").unwrap();
    control.read_exact(&mut [0]).unwrap();

    let mut publishers = Vec::from_iter((0..32).map(|_| send(&broker, publish, &message(1))));
    publishers[0].read_exact(&mut [0]).unwrap();

    let stopped = broker.stop();
    backup.kill().unwrap();
    backup.wait().unwrap();
    stopped.unwrap();
    let broker = options.start().unwrap();
    assert_eq!(http(&broker, "GET /api/queues/%2F/jobs", ""), 200);
    assert_eq!(Vec::from_iter(panics.try_iter()), [""; 0]);
}

#[test]
fn bad_setting_is_named() {
    for (key, value) in [
        ("hartbeat", "5"),
        ("heartbeat", "often"),
        ("cluster.cookie_file", "/"),
        ("listeners.tcp", "none"),
    ] {
        let error = Broker::builder().set(key, value).start().unwrap_err();
        assert!(matches!(error, BrokerError::Settings(_)), "{error}");
        assert!(error.to_string().contains(key), "{error}");
    }
}

/// The numbers of threads and open files, and the mask of the handled signals.
fn process_state() -> (usize, usize, String) {
    let count = |dir| fs::read_dir(dir).unwrap().count();
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let signals = status.lines().find(|line| line.starts_with("SigCgt"));
    (
        count("/proc/self/task"),
        count("/proc/self/fd"),
        signals.unwrap().to_owned(),
    )
}

/// Runs `test` again in a process of its own, unless this is that process. Returns whether it is.
fn is_isolated(test: &str) -> bool {
    const MARKER: &str = "LEVERET_TEST_ISOLATED";
    if std::env::var_os(MARKER).is_some() {
        return true;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .env(MARKER, "1")
        .env("TMPDIR", dir.path())
        .env("RABBITMQ_DEFAULT_USER", "must-not-be-read")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    false
}

#[test]
fn dropped_and_failed_brokers_leave_nothing_in_the_process() {
    if !is_isolated("embedded::dropped_and_failed_brokers_leave_nothing_in_the_process") {
        return;
    }
    // tokio's signal pipe and the file with the memory use stay open for the whole process.
    drop(tokio::runtime::Runtime::new().unwrap());
    let _ = leveret_host::machine::process_memory();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken_address = taken.local_addr().unwrap();
    let before = process_state();

    let broker = Broker::start().unwrap();
    let shovel = r#"{"value": {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}}"#;
    assert_eq!(
        http(&broker, "PUT /api/parameters/shovel/%2F/s", shovel),
        201
    );
    let client = TcpStream::connect(address(broker.url())).unwrap();
    let dir = broker.data_dir().to_owned();
    drop(broker);
    drop(client);
    assert!(!dir.exists());
    for options in [
        Broker::builder().set("listeners.tcp.1", taken_address),
        Broker::builder().set("management.tcp.port", taken_address.port()),
    ] {
        let error = options.start().unwrap_err();
        assert!(matches!(error, BrokerError::Start(_)), "{error}");
        assert!(error.to_string().contains(&taken_address.to_string()));
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let after = process_state();
        if after.0 <= before.0 && after.1 <= before.1 {
            break;
        }
        assert!(Instant::now() < deadline, "{before:?} became {after:?}");
        std::thread::sleep(Duration::from_millis(10));
    }

    // The binary reloads a watched file on SIGHUP.
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &key,
        r#"{"kty": "oct", "k": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY"}"#,
    )
    .unwrap();
    let _broker = Broker::builder()
        .set("auth_backends.1", "oauth2")
        .set("auth_oauth2.resource_server_id", "test")
        .set("auth_oauth2.signing_keys.1", key.path().display())
        .start()
        .unwrap();
    assert_eq!(process_state().2, before.2);
    assert!(!tracing::dispatcher::has_been_set());
}

#[test]
fn reset_empties_the_broker_and_keeps_its_ports() {
    let broker = Broker::start().unwrap();
    assert_eq!(
        http(&broker, "PUT /api/queues/%2F/jobs", r#"{"durable": true}"#),
        201
    );
    for command in ["stop_app", "reset", "start_app"] {
        let output = Command::new(env!("CARGO_BIN_EXE_leveret"))
            .args(["ctl", command])
            .env("LEVERET_DATA_DIR", broker.data_dir())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(http(&broker, "GET /api/queues/%2F/jobs", ""), 404);
    TcpStream::connect(address(broker.url())).unwrap();
    broker.stop().unwrap();
}
