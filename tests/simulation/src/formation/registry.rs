//! A stand-in for a Consul agent, with one key and one service.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use leveret_host::net::{TcpListener, TcpStream};
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, BufReader};

use crate::host::new_process;
use crate::kernel::{now_ms, sleep};
use crate::random::Random;
use crate::world::{NodeIndex, OUTSIDE};
use crate::{network, trace, web_server};

pub(super) const TTL_S: u64 = 3;
const PORT: u16 = 8500;

#[derive(Default)]
pub(super) struct Registry {
    pub(super) founder: RefCell<Option<String>>,
    /// Each instance of the service by its id, with the time of its last report.
    instances: RefCell<BTreeMap<String, (Value, u64)>>,
    pub(super) is_down: Cell<bool>,
    /// Requests are slow, and some responses are lost.
    pub(super) is_flaky: Cell<bool>,
}

impl Registry {
    pub(super) fn start(self: &Rc<Self>, mut random: Random) {
        let (registry, process) = (Rc::clone(self), new_process(OUTSIDE, &Arc::default()));
        Rc::clone(&process).spawn(async move {
            let address = SocketAddr::new(network::ip(OUTSIDE), PORT);
            let listener = TcpListener::bind(address, 64, |_| Ok(())).expect("a free port");
            while let Ok((stream, _)) = listener.accept().await {
                process.spawn(Rc::clone(&registry).serve(stream, random.fork()));
            }
        });
    }

    /// The node that the founder's key names.
    pub(super) fn founder_node(&self) -> Option<NodeIndex> {
        let founder = self.founder.borrow();
        let (_, rest) = founder.as_deref()?.split_once("@n")?;
        rest.split(':').next()?.parse().ok()
    }

    async fn serve(self: Rc<Self>, stream: TcpStream, mut random: Random) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let (head, body) = web_server::read_request(&mut stream).await?;
        if self.is_down.get() {
            return Ok(());
        }
        if self.is_flaky.get() {
            // A slow write lets a competing node write and read in the meantime.
            let is_write = head.starts_with("PUT /v1/kv");
            sleep(random.between(0, if is_write { 4000 } else { 300 })).await;
        }
        let (line, _) = head.split_once(" HTTP/").expect("a request line");
        let (status, body) = self.answer(line, String::from_utf8(body).expect("text"));
        if self.is_flaky.get() && random.one_in(12) {
            return Ok(());
        }
        let length = body.len();
        let response = format!("HTTP/1.1 {status} -\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await
    }

    fn answer(&self, line: &str, body: String) -> (u16, String) {
        let (mut founder, mut instances) = (self.founder.borrow_mut(), self.instances.borrow_mut());
        let (route, last) = line.rsplit_once('/').expect("a path");
        match route {
            "GET /v1/kv/rabbitmq/default/rabbitmq" => {
                return founder.clone().map_or((404, String::new()), |v| (200, v));
            }
            "PUT /v1/kv/rabbitmq/default/rabbitmq"
                if last.ends_with("?cas=0") && founder.is_some() =>
            {
                trace::reached(super::LOST_CLAIM);
                return (200, "false".to_owned());
            }
            "PUT /v1/kv/rabbitmq/default/rabbitmq" => *founder = Some(body),
            "GET /v1/health/service" => {
                let listed = instances.values().map(|(service, reported_ms)| {
                    let has_expired = now_ms() > reported_ms + TTL_S * 1000;
                    let status = if has_expired { "critical" } else { "passing" };
                    json!({ "Node": { "Node": "agent" }, "Service": service, "Checks": [{ "Status": status }] })
                });
                return (200, Value::from_iter(listed).to_string());
            }
            "PUT /v1/agent/service" => {
                let service: Value = serde_json::from_str(&body).expect("JSON");
                let id = service["ID"].as_str().expect("an id").to_owned();
                instances.insert(id, (service, now_ms()));
            }
            "PUT /v1/agent/check/pass" => {
                match instances.get_mut(last.trim_start_matches("service:")) {
                    Some((_, reported_ms)) => *reported_ms = now_ms(),
                    None => return (404, String::new()),
                }
            }
            "PUT /v1/agent/service/deregister" => drop(instances.remove(last)),
            _ => trace::fail("the registry gets an unknown request", line),
        }
        (200, String::new())
    }
}
