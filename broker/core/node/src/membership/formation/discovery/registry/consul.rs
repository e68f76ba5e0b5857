//! Consul, through an agent's HTTP API. A member is an instance of a service, with a TTL check.

use std::net::Ipv4Addr;

use leveret_auth::{encode, load_tls};
use leveret_client::http::{Method, Response};
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_config::ConsulSettings;
use leveret_host::machine::host_name;
use serde_json::{Value, json};

use super::endpoint::Endpoint;

/// The items of a service's metadata. RabbitMQ writes the first two as well.
const NODE_NAME: &str = "erlang-node-name";
const CLUSTER_NAME: &str = "cluster";
const PEER_PORT: &str = "inter-node-port";
/// The cluster name that is neither a tag nor in the metadata.
const DEFAULT_CLUSTER: &str = "default";

pub(crate) struct Consul {
    pub(super) settings: ConsulSettings,
    name: NodeName,
    /// The inter-node port of a node whose registration has none.
    peer_port: u16,
    agent: Endpoint,
    /// The id of the service that this client has registered.
    registered: Option<String>,
}

impl Consul {
    pub(super) fn new(
        settings: &ConsulSettings,
        name: &NodeName,
        peer_port: u16,
    ) -> Result<Consul, String> {
        let load = || load_tls(&settings.tls, "cluster_formation.consul.ssl_options");
        let tls = settings.is_https.then(load).transpose()?;
        Ok(Consul {
            settings: settings.clone(),
            name: name.clone(),
            peer_port,
            agent: Endpoint::new("Consul", &settings.host, settings.port, tls),
            registered: None,
        })
    }

    /// The healthy instances of this cluster's service.
    pub(super) async fn nodes(&self) -> Result<Vec<NodeAddress>, String> {
        let path = format!("health/service/{}", encode(&self.settings.svc));
        let response = self.send(Method::GET, &path, String::new()).await?;
        let Value::Array(instances) = self.agent.json(&response)? else {
            return Err(self.agent.failure("the response is not Consul's"));
        };
        let peers = instances.iter().filter(|instance| self.is_peer(instance));
        Ok(peers.filter_map(|peer| self.address_of(peer)).collect())
    }

    fn is_peer(&self, instance: &Value) -> bool {
        let service = &instance["Service"];
        let wanted = self.settings.cluster_name.as_str();
        let has_tag = |name: &str| items(&service["Tags"]).any(|tag| tag == name);
        // A named cluster has its name in both places. The item alone may be an operator's own.
        let named = service["Meta"][CLUSTER_NAME]
            .as_str()
            .filter(|name| has_tag(name));
        let own_item = self.settings.svc_meta.get(CLUSTER_NAME).map(String::as_str);
        let is_in_cluster = if wanted == DEFAULT_CLUSTER {
            named.is_none() || named == own_item
        } else {
            named.map_or_else(|| has_tag(wanted), |name| name == wanted)
        };
        let accepts_warnings = self.settings.include_nodes_with_warnings;
        let mut states = items(&instance["Checks"]).map(|check| &check["Status"]);
        is_in_cluster
            && states.all(|state| state == "passing" || accepts_warnings && state == "warning")
    }

    /// A service that another program has registered may lack the node's name. That name then has
    /// this node's prefix, and the service's address or else the agent's name. As in RabbitMQ, its
    /// host has a domain only if this node's has one.
    fn address_of(&self, instance: &Value) -> Option<NodeAddress> {
        let service = &instance["Service"];
        let port = service["Meta"][PEER_PORT].as_str();
        let port = port.and_then(|port| port.parse().ok());
        let (prefix, _) = self.name.as_str().split_once('@')?;
        let agent = instance["Node"]["Node"].as_str()?;
        let address = service["Address"].as_str().filter(|host| !host.is_empty());
        let is_long = self.settings.use_longname || self.name.host().contains('.');
        let name = match (service["Meta"][NODE_NAME].as_str(), address) {
            (Some(name), _) => name.to_owned(),
            (None, Some(host)) if is_long || host.parse::<Ipv4Addr>().is_ok() => {
                format!("{prefix}@{host}")
            }
            (None, None) if is_long => {
                format!("{prefix}@{agent}.node.{}", self.settings.domain_suffix)
            }
            (None, host) => format!("{prefix}@{}", host.unwrap_or(agent).split('.').next()?),
        };
        NodeAddress::parse(&name, port.unwrap_or(self.peer_port)).ok()
    }

    pub(super) fn founder_key(&self) -> String {
        let prefix = self.settings.lock_prefix.trim_matches('/');
        let cluster = &self.settings.cluster_name;
        let service = &self.settings.svc;
        format!("{prefix}/{cluster}/{service}/founder")
    }

    fn founder_path(&self, query: &str) -> String {
        let segments: Vec<String> = self.founder_key().split('/').map(encode).collect();
        format!("kv/{}?{query}", segments.join("/"))
    }

    pub(super) async fn founder(&self) -> Result<Option<Vec<u8>>, String> {
        let path = self.founder_path("raw&consistent");
        let response = self.send(Method::GET, &path, String::new()).await?;
        match response.status {
            200 => Ok(Some(response.body.to_vec())),
            404 => Ok(None),
            _ => self.agent.json(&response).map(|_| None),
        }
    }

    pub(super) async fn claim(&self, value: String) -> Result<(), String> {
        self.put(&self.founder_path("cas=0"), value).await
    }

    pub(super) async fn register(&mut self, own: &NodeAddress) -> Result<(), String> {
        let address = self.service_address()?;
        let id = self.service_id(address.as_deref());
        let pass = format!("agent/check/pass/service:{}", encode(&id));
        if self.registered.as_ref() != Some(&id) {
            // The interface has another address now.
            self.deregister().await?;
        } else if self.put(&pass, String::new()).await.is_ok() {
            // An agent that has lost the service refuses the report.
            return Ok(());
        }
        let service = self.service(own, address.as_deref()).to_string();
        self.put("agent/service/register", service).await?;
        self.registered = Some(id);
        self.put(&pass, String::new()).await
    }

    pub(super) async fn deregister(&mut self) -> Result<(), String> {
        if let Some(id) = self.registered.take() {
            let path = format!("agent/service/deregister/{}", encode(id));
            self.put(&path, String::new()).await?;
        }
        Ok(())
    }

    fn service(&self, own: &NodeAddress, address: Option<&str>) -> Value {
        let settings = &self.settings;
        let mut tags: Vec<&String> = settings.svc_tags.values().collect();
        let mut meta = json!({});
        for (name, value) in settings.svc_meta.iter() {
            meta[name] = value.as_str().into();
        }
        meta[NODE_NAME] = own.name.as_str().into();
        meta[PEER_PORT] = own.port.to_string().into();
        if settings.cluster_name != DEFAULT_CLUSTER {
            tags.insert(0, &settings.cluster_name);
            meta[CLUSTER_NAME] = settings.cluster_name.as_str().into();
        }
        let mut check = json!({ "TTL": format!("{}s", settings.svc_ttl), "Status": "passing" });
        if let Some(seconds) = settings.deregister_after {
            check["DeregisterCriticalServiceAfter"] = format!("{seconds}s").into();
        }
        json!({
            "ID": self.service_id(address),
            "Name": settings.svc,
            "Address": address.unwrap_or_default(),
            "Port": settings.svc_port,
            "Tags": tags,
            "Meta": meta,
            "Check": check,
        })
    }

    fn service_address(&self) -> Result<Option<String>, String> {
        let settings = &self.settings;
        Ok(if let Some(interface) = &settings.svc_addr_nic {
            Some(interface_address(interface)?)
        } else if !settings.svc_addr_auto {
            settings.svc_addr.clone()
        } else if settings.svc_addr_use_nodename {
            Some(self.name.host().to_owned())
        } else {
            host_name().split('.').next().map(str::to_owned)
        })
    }

    fn service_id(&self, address: Option<&str>) -> String {
        let name = &self.settings.svc;
        match (&self.settings.svc_id, address) {
            (Some(id), _) => id.clone(),
            (None, Some(address)) => format!("{name}:{address}"),
            (None, None) => name.clone(),
        }
    }

    async fn put(&self, path: &str, body: String) -> Result<(), String> {
        let response = self.send(Method::PUT, path, body).await?;
        self.agent.json(&response).map(drop)
    }

    async fn send(&self, method: Method, path: &str, body: String) -> Result<Response, String> {
        let token = self.settings.acl_token.as_deref();
        let token = token.map(|token| ("x-consul-token", token));
        let path = format!("/v1/{path}");
        self.agent.send(method, &path, token, body).await
    }
}

/// The first IPv4 address of a network interface.
fn interface_address(name: &str) -> Result<String, String> {
    const KEY: &str = "cluster_formation.consul.svc_addr_nic";
    let all = if_addrs::get_if_addrs();
    let all = all.map_err(|error| format!("`{KEY}`: cannot list the interfaces: {error}"))?;
    let mut own = all.iter().filter(|interface| interface.name == name);
    own.find(|interface| interface.ip().is_ipv4())
        .map(|interface| interface.ip().to_string())
        .ok_or_else(|| format!("`{KEY}`: there is no interface {name:?} with an IPv4 address"))
}

/// The items of an array. Consul writes an empty one as null.
fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
