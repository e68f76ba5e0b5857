//! Opens a virtual host after the login, and registers the connection.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_stats::ProtocolName;
use leveret_topology::{Actor, Name, Topology};

use super::handshake::Opening;
use crate::clients::connections::Traffic;
use crate::metadata::restore_hold::check_not_held;
use crate::session::diagnostics::events;
use crate::session::{ClientSession, Ending, Fault, RefusedStep};
use crate::{ConnectionInfo, InUse};

/// The results of a protocol's handshake, which listings and events show.
#[derive(Debug, Default)]
pub struct Negotiated<'a> {
    /// The name that the client gave its connection.
    pub client_name: Option<&'a str>,
    /// The client's properties, as a JSON object.
    pub client_properties: Option<&'a str>,
    /// The value of `{client_id}` in topic permissions.
    pub client_id: Option<&'a str>,
    /// The channel limit; 0 means none.
    pub channel_max: u16,
    /// The maximum frame size in bytes; 0 means none.
    pub frame_max: u32,
    /// The heartbeat interval in seconds; 0 means none.
    pub heartbeat_s: u16,
    /// The client accepts a notice of a consumer that the broker cancels.
    pub cancel_notify: bool,
    /// The client accepts a notice of an alarm.
    pub blocked_notify: bool,
}

impl Negotiated<'_> {
    /// The client's properties with its id, where RabbitMQ lists that.
    fn listed_properties(&self) -> Box<str> {
        let given = self.client_properties.unwrap_or("{}");
        let Some(id) = self.client_id else {
            return given.into();
        };
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(given).unwrap_or_default();
        fields.insert("client_id".to_owned(), id.into());
        serde_json::Value::Object(fields).to_string().into()
    }
}

/// Why [`ClientSession::open_vhost`] has not succeeded.
#[derive(Debug)]
pub enum OpenError {
    /// The virtual host does not exist, or the user has no access to it.
    Denied(Fault),
    /// A limit or the node's state refuses the connection, or the request waits.
    Unavailable(Fault),
}

impl OpenError {
    fn fault(&self) -> &Fault {
        let (OpenError::Denied(fault) | OpenError::Unavailable(fault)) = self;
        fault
    }
}

impl<F: Into<Fault>> From<F> for OpenError {
    fn from(fault: F) -> OpenError {
        OpenError::Unavailable(fault.into())
    }
}

impl ClientSession {
    /// Opens a virtual host after the login, and registers the connection. The protocol must
    /// [release](ClientSession::release) an open session.
    ///
    /// # Errors
    /// 530 without access or beyond a connection limit; 320 if the node is stopping.
    pub fn open(&mut self, vhost: Name, negotiated: &Negotiated<'_>) -> Result<(), Fault> {
        self.open_vhost(vhost, negotiated)
            .map_err(|error| error.fault().clone())
    }

    /// Like [`ClientSession::open`], for a protocol that answers a denial in its own words.
    pub fn open_vhost(
        &mut self,
        vhost: Name,
        negotiated: &Negotiated<'_>,
    ) -> Result<(), OpenError> {
        let is_own = self
            .login
            .peer()
            .is_some_and(|it| it.within && !it.for_http);
        let Some(Opening {
            peer,
            protocol,
            login: Some(login),
            password_id,
            facts,
            ..
        }) = self.login.opening.as_deref()
        else {
            return Err(Fault::hard(
                ReplyCode::NotAllowed,
                "the connection must log in before it opens a virtual host",
            )
            .into());
        };
        let (protocol, (user, auth_mechanism)) = (*protocol, login.clone());
        let info = Arc::new(ConnectionInfo {
            opened_ms: self.base.now_ms(),
            id: self.id,
            user: user.clone(),
            vhost: vhost.clone(),
            name: peer.name(),
            peer: peer.peer,
            local: peer.local,
            tls: peer.tls,
            for_http: peer.for_http,
            client_name: negotiated.client_name.map(Box::from),
            client_properties: negotiated.listed_properties(),
            auth_mechanism,
            password_id: (*password_id).into(),
            channel_max: negotiated.channel_max,
            frame_max: negotiated.frame_max,
            heartbeat_s: negotiated.heartbeat_s,
            channels: Default::default(),
            hung_up: Default::default(),
            traffic: Traffic::of(protocol, peer.within, facts),
            flows: Default::default(),
            outbox: Arc::clone(&self.outbox),
        });
        let admitted = self.admit(&info);
        let fault = admitted.as_ref().err().map(OpenError::fault);
        if let Some(fault) = fault.filter(|fault| !fault.waits) {
            // Some protocols tell their clients less than this.
            let mut refused = self.refused(Ending::Handshake, &fault.text);
            refused.client = (negotiated.client_name.or(negotiated.client_id)).map(str::to_owned);
            // An operator's restore keeps the clients out on purpose.
            let is_held = check_not_held(&self.base.topology(), &vhost).is_err();
            refused.is_routine = info.for_http || is_held;
            self.log_last(refused);
        }
        if !info.for_http && !fault.is_some_and(|it| it.waits) {
            let refusal = fault.map(|it| it.text.as_str());
            self.note_outcome(RefusedStep::Open, (info.peer.ip(), &user, &vhost), refusal);
        }
        admitted?;
        let client = negotiated.client_name.unwrap_or_default();
        if is_mover(client) {
            self.outbox.set_mover();
            self.principal.is_mover = true;
            self.principal.is_migration = client == "leveret migrate";
            self.principal.carries_originals = is_own && !client.starts_with("leveret migrate");
            self.deliveries.gets_originals = self.principal.carries_originals;
        }
        self.deliveries.may_be_celery = info.client_properties.contains("py-amqp")
            && !leveret_calls::is_oslo_connection(client);
        tracing::info!(connection = %info.name, %user, %vhost, client, "connection opened");
        events::connection_created(&self.base, &info);

        self.principal.user = user;
        self.principal.vhost = vhost;
        self.principal.client_id = negotiated.client_id.map(String::from);
        self.principal.cancel_notify = negotiated.cancel_notify;
        self.principal.blocked_notify = negotiated.blocked_notify;
        self.principal.ignores_alarms = info.for_http;
        self.flow.open(&self.principal, self.id);
        if protocol.label() != ProtocolName::AMQP_0_9_1.label() {
            self.stats.counters = Some(self.base.counters().of_protocol(protocol.label()));
        }
        self.login.opening = None;
        self.info = Some(info);
        self.stats.counts.connections_opened += 1;
        self.login.close_at_expiry();
        self.login.start_rechecks();
        if self.base.tracing().epoch() > 0 {
            self.refresh_tap();
        }
        if self.base.call_views.epoch() != self.calls_epoch {
            self.refresh_call_tap();
        }
        Ok(())
    }

    /// Registers a connection if its user has access and no limit is reached.
    fn admit(&mut self, info: &Arc<ConnectionInfo>) -> Result<(), OpenError> {
        let (user, vhost) = (&info.user, &info.vhost);
        let limited = self.base.topology().limits_connections(user, vhost);
        let elsewhere = if limited {
            self.in_use_elsewhere(user, vhost)?
        } else {
            InUse::default()
        };
        let denied = |fault: Fault| {
            if fault.code == ReplyCode::NotAllowed {
                OpenError::Denied(fault)
            } else {
                OpenError::Unavailable(fault)
            }
        };
        // The session has no user yet.
        let may_enter = |client: &ClientSession, topology: &Topology| {
            let actor = Actor::named(user, client.login.external_permissions(user));
            topology.check_vhost_access(&actor, vhost)
        };
        if self.login.external.is_some() {
            self.authorized(|client| may_enter(client, &client.base.topology()))
                .map_err(denied)?;
        }
        // Use one read guard for both checks. A second guard could deadlock behind a writer that
        // waits for the first.
        let (topology, connections) = (self.base.topology(), self.base.connections());
        // The virtual host or a stored user may have been deleted since a backend's decision.
        may_enter(self, &topology).map_err(|refusal| denied(refusal.into()))?;
        check_not_held(&topology, vhost)?;
        let tenant = self.login.tenant(&topology, info);
        connections.insert_if(Arc::clone(info), |tally| {
            let open = tally.of(user, vhost) + elsewhere;
            topology.check_connection_limits(user, vhost, open.in_vhost, open.of_user)?;
            self.check_socket_share(tenant, info, tally)
        })?;
        drop(topology);
        if connections.is_closing() {
            connections.remove(info.id);
            return Err(Fault::hard(ReplyCode::ConnectionForced, crate::STOPPED).into());
        }
        Ok(())
    }
}

/// Whether a `connection_name` is that of a shovel, a federation link or a migration. The name is
/// the one sign that the movers of other brokers give too.
fn is_mover(connection_name: &str) -> bool {
    const PREFIXES: [&str; 3] = ["Shovel ", "Federation link ", "leveret migrate"];
    PREFIXES.iter().any(|it| connection_name.starts_with(it))
}
