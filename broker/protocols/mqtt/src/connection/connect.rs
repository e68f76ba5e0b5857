//! Handles CONNECT (section 3.1): the login, the virtual host, and the claim of the session.
//!
//! The claim is the first request that changes anything, and every reason for a refusal is checked
//! before it. A connection that fails after its claim is accepted and then disconnected.

use leveret_node::session::driver::ClientProtocol;
use leveret_node::session::stored_sessions::Claim;
use leveret_node::session::{Credentials, Lifecycle, Negotiated, stored_sessions};
use leveret_topology::{Name, StoredMessage, Will};

use super::publish::RECEIVE_MAXIMUM;
use super::steps::{Ran, Step};
use super::{CHANNEL, Connection};
use crate::failure::{Failure, Reason, ensure};
use crate::packet::properties::{self as ids, Properties, Value};
use crate::packet::{CONNACK, Connect, Publish, Version};
use crate::progress::Progress;
use crate::sender::Deliveries;
use crate::subscriptions::TAGS;
use crate::{message, topic};

/// The age from which a CONNECT may have been given up by its client.
const LATE_MS: u64 = 500;
const ABANDONED: &str = "the client closed the connection before its CONNECT was handled";

/// What is known about the age of a CONNECT, and about its client.
#[derive(Default)]
pub(super) struct Arrival {
    /// The earliest time at which the CONNECT may have arrived.
    earliest_ms: u64,
    /// Once the client has closed its socket, the bytes that are not handled yet.
    pub unread_bytes: Option<usize>,
}

impl Arrival {
    /// Whether the client has closed its socket directly behind the CONNECT.
    fn is_abandoned(&self) -> bool {
        self.unread_bytes == Some(0)
    }

    fn is_late(&self, now_ms: u64) -> bool {
        now_ms >= self.earliest_ms + LATE_MS
    }
}

/// The next request of a CONNECT.
#[derive(Clone, Copy)]
enum Stage {
    LogIn,
    Open,
    OpenChannel,
    Claim,
    AwaitHandover,
}

enum Login {
    Secret(String, Vec<u8>),
    Certificate,
    Anonymous,
}

/// A CONNECT that is being handled.
pub(super) struct Connecting {
    stage: Stage,
    login: Login,
    vhost: Name,
    client_properties: String,
    claim: Claim,
    /// The properties of the CONNACK.
    reply: Vec<u8>,
}

fn protocol_name(version: Version, is_web: bool) -> &'static str {
    let name = match version {
        Version::V31 => "Web MQTT 3-1",
        Version::V311 => "Web MQTT 3-1-1",
        Version::V5 => "Web MQTT 5-0",
    };
    if is_web {
        name
    } else {
        name.trim_start_matches("Web ")
    }
}

/// The client's user properties and its id, as a JSON object for listings.
fn client_properties(properties: Properties<'_>, client_id: &str) -> String {
    let pairs = properties.iter().filter_map(|(_, value)| match value {
        Value::Pair(name, value) => Some((name, value)),
        _ => None,
    });
    pairs
        .chain([("client_id", client_id)])
        .collect::<serde_json::Value>()
        .to_string()
}

fn random() -> Result<u64, Failure> {
    let mut bytes = [0; 8];
    leveret_host::random::fill(&mut bytes)
        .map_err(|error| Reason::ServerUnavailable.because(error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
}

impl Connection {
    pub(super) fn connect(&mut self, body: &[u8]) -> Result<(), Failure> {
        self.arrival.earliest_ms = stored_sessions::earliest_arrival_ms(&self.client);
        let connect = Connect::parse(body, &mut self.sender.version)?;
        self.client
            .login
            .set_protocol(protocol_name(self.sender.version, self.is_web));
        self.sender.mapping.is_sparkplug = self.settings.mqtt.sparkplug;
        let mut reply = self.negotiate(&connect);
        let has_method = connect
            .properties
            .iter()
            .any(|(id, _)| id == ids::AUTHENTICATION_METHOD);
        ensure(
            !has_method,
            Reason::BadAuthenticationMethod,
            "enhanced authentication is not supported",
        )?;
        let client_id = self.client_id(&connect)?;
        if connect.client_id.is_empty() {
            ids::put(&mut reply, ids::ASSIGNED_CLIENT_ID, Value::Text(&client_id));
        }
        self.subscribing.queues =
            TAGS.map(|tag| topic::queue_name("mqtt-subscription-", &client_id, tag));
        self.subscribing.is_bridge = connect.is_bridge;
        self.publishing.last_token = random()? >> 1;
        self.sender.subscriptions.client_id = client_id.clone();
        let (login, vhost) = self.login(&connect)?;
        let connecting = Connecting {
            stage: Stage::LogIn,
            login,
            vhost,
            client_properties: client_properties(connect.properties, &client_id),
            claim: Claim {
                is_clean: connect.is_clean,
                expiry_s: self.expiry_s,
                will: connect.will.map(|will| self.will(&will)).transpose()?,
                queues: self.subscribing.queues.to_vec(),
            },
            reply,
        };
        self.plan([Step::Connect(Box::new(connecting))]);
        Ok(())
    }

    /// The expiry that is stored for a client that asks for `asked_s`. Without a configured limit,
    /// the node ends the session earlier only if it is empty, or if the disk is short of space.
    pub(super) fn granted_expiry_s(&self, asked_s: u32) -> u32 {
        let settings = &self.settings.mqtt;
        if settings.keeps_sessions_with_messages {
            asked_s
        } else {
            asked_s.min(settings.max_session_expiry_s)
        }
    }

    /// Applies the client's limits, and returns the broker's as properties.
    fn negotiate(&mut self, connect: &Connect<'_>) -> Vec<u8> {
        let (settings, asked) = (&self.settings.mqtt, |id| connect.properties.number(id));
        let prefetch = if settings.prefetch == 0 {
            u16::MAX
        } else {
            settings.prefetch
        };
        self.sender.deliveries = Deliveries::new(
            asked(ids::RECEIVE_MAXIMUM)
                .unwrap_or(u32::MAX)
                .min(prefetch.into()),
            asked(ids::MAXIMUM_PACKET_SIZE).unwrap_or(u32::MAX),
            settings
                .topic_alias_maximum
                .min(asked(ids::TOPIC_ALIAS_MAXIMUM).unwrap_or(0) as u16),
        );
        let default_s = if connect.is_clean || self.sender.is_v5() {
            0
        } else {
            u32::MAX
        };
        let expiry_s = asked(ids::SESSION_EXPIRY).unwrap_or(default_s);
        self.expiry_s = self.granted_expiry_s(expiry_s);
        self.keep_alive_s = connect.keep_alive_s;
        let limits = [
            (ids::RECEIVE_MAXIMUM, RECEIVE_MAXIMUM.into()),
            (
                ids::MAXIMUM_PACKET_SIZE,
                settings.max_packet_size_authenticated,
            ),
            (
                ids::TOPIC_ALIAS_MAXIMUM,
                settings.topic_alias_maximum.into(),
            ),
            (
                ids::SESSION_EXPIRY,
                expiry_s.min(settings.max_session_expiry_s),
            ),
        ];
        let mut reply = Vec::new();
        for (id, number) in limits {
            ids::put(&mut reply, id, Value::Number(number));
        }
        reply
    }

    fn client_id(&self, connect: &Connect<'_>) -> Result<Name, Failure> {
        let has_certificate = self.client.login.peer().is_some_and(|peer| peer.tls);
        if self.settings.mqtt.client_id_from_certificate && has_certificate {
            let fits = self.client.login.certificate_client_id() == Some(connect.client_id);
            ensure(
                fits,
                Reason::InvalidClientId,
                "the client id is not that of the certificate",
            )?;
        }
        if !connect.client_id.is_empty() {
            return Ok(connect.client_id.into());
        }
        ensure(
            connect.is_clean || self.sender.is_v5(),
            Reason::InvalidClientId,
            "a persistent session needs a client id",
        )?;
        Ok(format!("auto-{:016x}{:016x}", random()?, random()?).into())
    }

    /// Chooses the credentials and the virtual host, in RabbitMQ's order.
    fn login(&self, connect: &Connect<'_>) -> Result<(Login, Name), Failure> {
        let (client, settings) = (&self.client, &self.settings.mqtt);
        let subject = client
            .login
            .peer()
            .and_then(|peer| peer.certificate_name.as_deref());
        let (login, vhost) = match (connect.user, connect.password, subject) {
            (Some(name), Some(password), _) => {
                let split = name
                    .rsplit_once(':')
                    .filter(|_| !settings.ignores_colons_in_username);
                let user = split.map_or(name, |(_, user)| user);
                (
                    Login::Secret(user.into(), password.into()),
                    split.map(|(vhost, _)| vhost.into()),
                )
            }
            // A token names its user itself.
            (None, Some(token), _) => (Login::Secret(String::new(), token.into()), None),
            (None, None, Some(subject)) if settings.ssl_cert_login => (
                Login::Certificate,
                client.mapped_vhost("mqtt_default_vhosts", subject),
            ),
            (None, None, _) => (Login::Anonymous, None),
            (Some(_), None, _) => {
                return Err(Reason::BadCredentials.because("the user name has no password"));
            }
        };
        let by_port = || {
            client.mapped_vhost(
                "mqtt_port_to_vhost_mapping",
                &client.login.peer()?.local.port().to_string(),
            )
        };
        Ok((
            login,
            vhost
                .or_else(by_port)
                .unwrap_or_else(|| settings.vhost.as_str().into()),
        ))
    }

    fn will(&self, will: &Publish<'_>) -> Result<Will, Failure> {
        ensure(
            topic::is_topic(will.topic),
            Reason::InvalidTopic,
            "the will's topic is empty or has a wildcard",
        )?;
        let key = self.sender.mapping.key(will.topic);
        let mut properties =
            message::encode(will, key.as_bytes(), None, self.sender.mapping, || None)?;
        if self.client.config().interceptors.annotates_mqtt_client_ids {
            let client_id = &self.sender.subscriptions.client_id;
            properties = message::with_client_id(&properties, client_id)?.into();
        }
        Ok(Will {
            exchange: self.settings.mqtt.exchange.as_str().into(),
            message: StoredMessage {
                properties: properties.into_owned(),
                key: key.into(),
                body: will.payload.to_vec(),
                time_ms: 0,
                ttl_ms: message::ttl_ms(will),
            },
            delay_s: will.properties.number(ids::WILL_DELAY).unwrap_or(0),
            retain: will.retain.then(|| self.retained_limits()),
        })
    }

    pub(super) fn continue_connect(&mut self, connecting: &mut Connecting) -> Result<Ran, Failure> {
        connecting.stage = match connecting.stage {
            Stage::LogIn => {
                let (mechanism, credentials) = match &connecting.login {
                    Login::Secret(user, secret) => {
                        ("PLAIN", Credentials::Secret(user.clone(), secret.clone()))
                    }
                    Login::Certificate => ("EXTERNAL", Credentials::Certificate),
                    Login::Anonymous => ("ANONYMOUS", Credentials::Anonymous),
                };
                let refused = |fault| Failure {
                    reason: Reason::BadCredentials,
                    ..Failure::from(fault)
                };
                let client_id = &self.sender.subscriptions.client_id;
                self.client
                    .login
                    .announce(&connecting.vhost, Some(client_id));
                self.client
                    .log_in(mechanism, credentials)
                    .map_err(refused)?;
                Stage::Open
            }
            Stage::Open => {
                let negotiated = Negotiated {
                    client_id: Some(&self.sender.subscriptions.client_id),
                    client_properties: Some(&connecting.client_properties),
                    heartbeat_s: self.keep_alive_s,
                    cancel_notify: true,
                    ..Negotiated::default()
                };
                self.client.open(connecting.vhost.clone(), &negotiated)?;
                Stage::OpenChannel
            }
            Stage::OpenChannel => {
                let mut channel = self.client.open_channel(CHANNEL)?;
                channel.select_confirms()?;
                channel.allow_long_keys();
                channel.set_prefetch(
                    &mut self.client,
                    self.sender.deliveries.window.into(),
                    false,
                );
                self.channels[usize::from(CHANNEL)] = Some(Box::new(channel));
                Stage::Claim
            }
            Stage::Claim => {
                if !self.ownership.is_claiming(&self.client) {
                    self.client.await_metadata()?;
                    if self.arrival.is_abandoned() && self.is_probe(&connecting.claim) {
                        self.accept(false, &connecting.reply);
                        self.terminate();
                        return Ok(Ran::Done);
                    }
                    self.check_is_current()?;
                    if !connecting.claim.is_clean {
                        self.check_resumption()?;
                    }
                }
                let at = self.ownership.claim(&mut self.client, &connecting.claim)?;
                self.hold_until(at);
                Stage::AwaitHandover
            }
            Stage::AwaitHandover => {
                self.ownership.await_handover(&mut self.client)?;
                let taken_over = || Reason::TakenOver.because(leveret_topology::SESSION_TAKEN_OVER);
                let session = stored_sessions::own_session(&self.client).ok_or_else(taken_over)?;
                self.sender.progress = Progress::decode(&session.progress);
                let is_resumed = session.is_resumed && self.resume_subscriptions(&session);
                self.publishing.inherited = self.sender.progress.received.len();
                self.plan([Step::Accept {
                    is_resumed,
                    properties: std::mem::take(&mut connecting.reply),
                }]);
                return Ok(Ran::Done);
            }
        };
        Ok(Ran::Partly)
    }

    /// Whether a CONNECT has no will and finds no session, as that of a health check does.
    fn is_probe(&self, claim: &Claim) -> bool {
        let is_missing = |queue: &Name| self.client.known_queue(queue).is_none();
        claim.will.is_none()
            && stored_sessions::any_session(&self.client).is_none()
            && claim.queues.iter().all(is_missing)
    }

    /// Refuses a CONNECT that its client has given up, or may have replaced by a newer one. A client
    /// that still waits for the answer connects again.
    fn check_is_current(&self) -> Result<(), Failure> {
        let arrival = &self.arrival;
        ensure(
            !arrival.is_abandoned(),
            Reason::ServerUnavailable,
            ABANDONED,
        )?;
        let is_doubtful =
            arrival.unread_bytes.is_some() || arrival.is_late(self.client.polled_ms());
        ensure(
            !(is_doubtful && stored_sessions::is_overtaken(&self.client, arrival.earliest_ms)),
            Reason::ServerUnavailable,
            "another connection has taken the client id while this CONNECT waited",
        )
    }

    /// Ends an abandoned connection whose claim is stuck, so that the next metadata leader does not
    /// get the claim.
    pub(super) fn drop_stuck_claim(&mut self) {
        if self.arrival.is_abandoned()
            && self.arrival.is_late(self.client.polled_ms())
            && self.ownership.is_claiming(&self.client)
            && stored_sessions::own_session(&self.client).is_none()
        {
            self.fail(&Reason::ServerUnavailable.because(ABANDONED));
        }
    }

    /// Sends the CONNACK of a connection that fails while it resumes its session.
    pub(super) fn accept_early(&mut self) {
        let planned = self.steps.iter_mut().find_map(|step| match step {
            Step::Accept {
                is_resumed,
                properties,
            } => Some((*is_resumed, std::mem::take(properties))),
            _ => None,
        });
        if let Some((is_resumed, properties)) = planned {
            self.accept(is_resumed, &properties);
        }
    }

    pub(super) fn accept(&mut self, is_resumed: bool, properties: &[u8]) {
        let is_present = is_resumed && self.sender.version != Version::V31;
        self.sender
            .put(CONNACK, &[is_present.into(), 0], properties, &[]);
        self.lifecycle = Lifecycle::Open;
        self.packet_bytes_max = self.settings.mqtt.max_packet_size_authenticated as usize;
        self.resume_transfers();
    }
}
