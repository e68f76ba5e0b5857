//! etcd, through its gRPC API v3.
//!
//! Its JSON gateway cannot pass a client's certificate on, and can be turned off.

mod messages;

use bytes::Bytes;
use leveret_auth::load_tls;
use leveret_client::grpc::MethodKind;
use leveret_client::uri::Parts;
use leveret_cluster::bootstrap::MEMBERS_MAX;
use leveret_cluster::name::NodeAddress;
use leveret_config::EtcdSettings;
use prost::Message;
use serde_json::{Value, json};

use super::endpoint::Endpoint;
use messages::{
    AuthenticateRequest, AuthenticateResponse, Compare, LeaseGrantRequest, LeaseRequest,
    LeaseResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};

const PORT_DEFAULT: u16 = 2379;
/// RabbitMQ raises a lower `node_ttl` to this.
const TTL_MIN_S: u32 = 15;
/// etcd's refusal of a login if it has no access control.
const NEEDS_NO_LOGIN: &str = "etcdserver: authentication is not enabled";
/// The only streaming method in use.
const KEEP_ALIVE: &str = "Lease/LeaseKeepAlive";

pub(crate) struct Etcd {
    settings: EtcdSettings,
    /// The inter-node port of a node whose registration has none.
    peer_port: u16,
    /// Never empty. The server that has answered last comes first.
    endpoints: Vec<Endpoint>,
    token: Option<String>,
    /// The lease of this node's registration.
    lease: Option<i64>,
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

    /// How long a registration lasts, in seconds.
    pub(super) fn ttl_s(&self) -> u32 {
        self.settings.node_ttl.max(TTL_MIN_S)
    }

    pub(super) async fn nodes(&mut self) -> Result<Vec<NodeAddress>, String> {
        // `0` is the character after `/`.
        let values = self.values(self.key("nodes/"), self.key("nodes0")).await?;
        let address = |bytes: &Vec<u8>| {
            let value: Value = serde_json::from_slice(bytes).ok()?;
            let port = value["port"].as_u64().and_then(|n| n.try_into().ok());
            NodeAddress::parse(value["node"].as_str()?, port.unwrap_or(self.peer_port)).ok()
        };
        Ok(values.iter().filter_map(address).collect())
    }

    pub(super) async fn founder(&mut self) -> Result<Option<Vec<u8>>, String> {
        Ok(self.values(self.key("founder"), String::new()).await?.pop())
    }

    pub(super) async fn claim(&mut self, value: String) -> Result<(), String> {
        let key = self.key("founder");
        let compare = Compare::is_absent(key.clone());
        let request_put = PutRequest {
            key,
            value,
            lease: 0,
        };
        let success = RequestOp { request_put };
        self.call("KV/Txn", TxnRequest { compare, success }).await
    }

    pub(super) async fn register(&mut self, own: &NodeAddress) -> Result<(), String> {
        if let Some(id) = self.lease {
            let renewed: LeaseResponse = self.call(KEEP_ALIVE, LeaseRequest { id }).await?;
            if renewed.ttl > 0 {
                return Ok(());
            }
            self.lease = None;
        }
        let ttl = self.ttl_s().into();
        let granted: LeaseResponse = self
            .call("Lease/LeaseGrant", LeaseGrantRequest { ttl })
            .await?;
        let lease = granted.id;
        if lease == 0 {
            return Err(self.endpoints[0].failure("it grants no lease"));
        }
        let value =
            json!({ "node": own.name.as_str(), "port": own.port, "lease_id": lease, "ttl": ttl });
        let put = PutRequest {
            key: self.key(&format!("nodes/{}", own.name)),
            value: value.to_string(),
            lease,
        };
        self.call::<()>("KV/Put", put).await?;
        self.lease = Some(lease);
        Ok(())
    }

    pub(super) async fn deregister(&mut self) -> Result<(), String> {
        match self.lease.take() {
            Some(id) => self.call("Lease/LeaseRevoke", LeaseRequest { id }).await,
            None => Ok(()),
        }
    }

    /// The values in a range of keys.
    async fn values(&mut self, key: String, range_end: String) -> Result<Vec<Vec<u8>>, String> {
        let limit = MEMBERS_MAX as i64;
        let range = RangeRequest {
            key,
            range_end,
            limit,
        };
        let response: RangeResponse = self.call("KV/Range", range).await?;
        // An answer from another kind of server must not count as an empty range.
        if response.header.is_none() {
            return Err(self.endpoints[0].failure("the response is not etcd's"));
        }
        Ok(response.kvs.into_iter().map(|pair| pair.value).collect())
    }

    async fn call<R: Message + Default>(
        &mut self,
        method: &str,
        request: impl Message,
    ) -> Result<R, String> {
        let response = self.call_any(method, &request.encode_to_vec()).await?;
        R::decode(response).map_err(|error| self.endpoints[0].failure(error))
    }

    /// Tries each server until one succeeds. The error has the cause at each server.
    async fn call_any(&mut self, method: &str, request: &[u8]) -> Result<Bytes, String> {
        let mut errors = Vec::new();
        // A token that has expired costs one more attempt.
        for _ in 0..self.endpoints.len() + usize::from(self.token.is_some()) {
            match self.call_first(method, request).await {
                Ok(response) => return Ok(response),
                Err(error) => errors.push(error),
            }
            self.token = None;
            self.endpoints.rotate_left(1);
        }
        errors.sort();
        errors.dedup();
        Err(errors.join("; "))
    }

    async fn call_first(&mut self, method: &str, request: &[u8]) -> Result<Bytes, String> {
        if self.token.is_none() {
            self.token = self.log_in().await?;
        }
        let endpoint = &self.endpoints[0];
        let path = format!("/etcdserverpb.{method}");
        let token = self.token.as_deref().map(|token| ("token", token));
        let kind = match method {
            KEEP_ALIVE => MethodKind::Streaming,
            _ => MethodKind::Unary,
        };
        let reply = endpoint.call(&path, kind, token, request).await?;
        reply.map_err(|status| endpoint.refusal(status.code, &status.message))
    }

    /// Returns a token. As in RabbitMQ, a login needs both a name and a password. Without one, etcd
    /// takes the user from the client's certificate.
    async fn log_in(&self) -> Result<Option<String>, String> {
        let Some((name, password)) = self
            .settings
            .username
            .clone()
            .zip(self.settings.password.clone())
        else {
            return Ok(None);
        };
        let endpoint = &self.endpoints[0];
        let login = AuthenticateRequest { name, password }.encode_to_vec();
        match endpoint
            .call(
                "/etcdserverpb.Auth/Authenticate",
                MethodKind::Unary,
                None,
                &login,
            )
            .await?
        {
            Ok(response) => AuthenticateResponse::decode(response)
                .map(|response| Some(response.token))
                .map_err(|error| endpoint.failure(error)),
            Err(status) if status.message == NEEDS_NO_LOGIN => Ok(None),
            Err(status) => Err(endpoint.refusal(status.code, &status.message)),
        }
    }
}
