//! etcd, through the JSON gateway of its API v3. Keys and values are Base64 there, and 64-bit
//! numbers are strings.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_auth::load_tls;
use leveret_client::http::Method;
use leveret_client::uri::Parts;
use leveret_cluster::bootstrap::MEMBERS_MAX;
use leveret_cluster::name::NodeAddress;
use leveret_config::EtcdSettings;
use serde_json::{Value, json};

use super::http::Endpoint;

const PORT_DEFAULT: u16 = 2379;

pub(crate) struct Etcd {
    pub(super) settings: EtcdSettings,
    /// The inter-node port of a node whose registration has none.
    peer_port: u16,
    /// Never empty. The server that has answered last comes first.
    endpoints: Vec<Endpoint>,
    token: Option<String>,
    /// The lease of this node's registration.
    lease: Option<String>,
}

impl Etcd {
    pub(super) fn new(settings: &EtcdSettings, peer_port: u16) -> Result<Etcd, String> {
        let endpoint = |host: &str, port, is_https: bool| {
            let tls = (is_https || settings.is_https)
                .then(|| load_tls(&settings.tls, "cluster_formation.etcd.ssl_options"));
            Ok::<_, String>(Endpoint::new("etcd", host, port, tls.transpose()?))
        };
        let mut endpoints = Vec::new();
        for (index, text) in settings.endpoints.iter() {
            let scheme = if text.contains("://") { "" } else { "etcd://" };
            let parts = Parts::parse(&format!("{scheme}{text}")).map_err(|_| {
                format!("`cluster_formation.etcd.endpoints.{index}`: expected host:port")
            })?;
            let port = parts.port.unwrap_or(PORT_DEFAULT);
            endpoints.push(endpoint(&parts.host, port, parts.scheme == "https")?);
        }
        if settings.host.is_some() || endpoints.is_empty() {
            let host = settings.host.as_deref().unwrap_or("localhost");
            endpoints.push(endpoint(host, settings.port, false)?);
        }
        Ok(Etcd {
            settings: settings.clone(),
            peer_port,
            endpoints,
            token: None,
            lease: None,
        })
    }

    pub(super) fn key(&self, rest: &str) -> String {
        let prefix = &self.settings.key_prefix;
        let name = &self.settings.cluster_name;
        format!("/rabbitmq/discovery/{prefix}/clusters/{name}/{rest}")
    }

    fn encoded_key(&self, rest: &str) -> String {
        STANDARD.encode(self.key(rest))
    }

    pub(super) async fn nodes(&mut self) -> Result<Vec<NodeAddress>, String> {
        // `0` is the character after `/`.
        let (key, end) = (self.encoded_key("nodes/"), self.encoded_key("nodes0"));
        let range = json!({ "key": key, "range_end": end, "limit": MEMBERS_MAX });
        let values = self.values(range).await?;
        let address = |bytes: &Vec<u8>| {
            let value: Value = serde_json::from_slice(bytes).ok()?;
            let port = value["port"].as_u64().and_then(|n| n.try_into().ok());
            NodeAddress::parse(value["node"].as_str()?, port.unwrap_or(self.peer_port)).ok()
        };
        Ok(values.iter().filter_map(address).collect())
    }

    pub(super) async fn founder(&mut self) -> Result<Option<Vec<u8>>, String> {
        let range = json!({ "key": self.encoded_key("founder") });
        Ok(self.values(range).await?.pop())
    }

    pub(super) async fn claim(&mut self, value: String) -> Result<(), String> {
        let key = self.encoded_key("founder");
        let transaction = json!({
            "compare": [{ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" }],
            "success": [{ "request_put": { "key": key, "value": STANDARD.encode(value) } }],
        });
        self.call("kv/txn", transaction).await.map(drop)
    }

    pub(super) async fn register(&mut self, own: &NodeAddress) -> Result<(), String> {
        if let Some(lease) = self.lease.clone() {
            let renewed = self.call("lease/keepalive", json!({ "ID": lease })).await?;
            // The gateway omits the TTL of a lease that has expired.
            if renewed["result"]["TTL"].is_string() {
                return Ok(());
            }
            self.lease = None;
        }
        let ttl = self.settings.node_ttl;
        let granted = self.call("lease/grant", json!({ "TTL": ttl })).await?;
        let Some(lease) = granted["ID"].as_str() else {
            return Err(self.endpoints[0].failure("it grants no lease"));
        };
        let value = json!({ "node": own.name.as_str(), "port": own.port, "ttl": ttl });
        let put = json!({
            "key": self.encoded_key(&format!("nodes/{}", own.name)),
            "value": STANDARD.encode(value.to_string()),
            "lease": lease,
        });
        self.call("kv/put", put).await?;
        self.lease = Some(lease.to_owned());
        Ok(())
    }

    pub(super) async fn deregister(&mut self) -> Result<(), String> {
        if let Some(lease) = self.lease.take() {
            self.call("lease/revoke", json!({ "ID": lease })).await?;
        }
        Ok(())
    }

    /// The values in a range of keys.
    async fn values(&mut self, range: Value) -> Result<Vec<Vec<u8>>, String> {
        let response = self.call("kv/range", range).await?;
        // An answer from another kind of server must not count as an empty range.
        if !response["header"].is_object() {
            return Err(self.endpoints[0].failure("the response is not etcd's"));
        }
        let pairs = response["kvs"].as_array().into_iter().flatten();
        let value = |pair: &Value| STANDARD.decode(pair["value"].as_str()?).ok();
        Ok(pairs.map(|pair| value(pair).unwrap_or_default()).collect())
    }

    /// Tries each server until one succeeds.
    async fn call(&mut self, method: &str, request: Value) -> Result<Value, String> {
        // A token that has expired costs one more attempt.
        let mut attempts = self.endpoints.len() + usize::from(self.token.is_some());
        loop {
            let result = self.call_first(method, &request).await;
            attempts -= 1;
            if result.is_err() {
                self.token = None;
                self.endpoints.rotate_left(1);
            }
            if result.is_ok() || attempts == 0 {
                return result;
            }
        }
    }

    async fn call_first(&mut self, method: &str, request: &Value) -> Result<Value, String> {
        if let (None, Some(name)) = (&self.token, &self.settings.username) {
            let login = json!({ "name": name, "password": self.settings.password });
            let response = self.post("auth/authenticate", &login).await?;
            self.token = response["token"].as_str().map(str::to_owned);
        }
        self.post(method, request).await
    }

    async fn post(&self, method: &str, request: &Value) -> Result<Value, String> {
        let endpoint = &self.endpoints[0];
        let path = format!("/v3/{method}");
        let token = self.token.as_deref().map(|token| ("authorization", token));
        let response = endpoint.send(Method::POST, &path, token, request.to_string());
        endpoint.json(&response.await?)
    }
}
