//! Handles PUBLISH (section 3.3).
//!
//! A retained message, and one with QoS 2 in a persistent session, is *staged*: it is routed after
//! the metadata has its copy or its token. Later messages of the same read are staged behind it, so
//! they keep their order and share one commit.

use std::ops::Range;

use leveret_node::session;
use leveret_node::session::{Ending, stored_sessions};
use leveret_topology::{Name, RetainedLimits, StoredMessage};
use rustc_hash::{FxHashMap, FxHashSet};

use super::steps::Step;
use super::{Connection, channel};
use crate::failure::{Failure, Reason, ensure};
use crate::packet::properties::TOPIC_ALIAS;
use crate::packet::{Packet, Publish};
use crate::progress::{ROUTED, WITHHELD};
use crate::sender::Receipt;
use crate::topic::{self, Mapping};
use crate::{message, note};

/// The unfinished publishes that a version 5 client may have. It is enforced for QoS 2.
pub(super) const RECEIVE_MAXIMUM: u16 = 1024;
/// The longest time for which a queue remembers the token of a QoS 2 message.
const TOKEN_S_MAX: u32 = 3600;
/// The size of the staged messages at which the rest of a read waits.
const STAGED_BYTES_MAX: u64 = 256 << 10;
/// Limit on one retained message, which has to fit in a metadata entry.
const RETAINED_BYTES_MAX: usize = 16 << 20;
/// The largest packet that a blocked connection reads to find out whether it is exempt.
const EXEMPT_BYTES_MAX: usize = 128 << 10;

/// A copy of a PUBLISH.
#[derive(Default)]
pub(super) struct Incoming {
    message: StoredMessage,
    receipt: Receipt,
    retain: bool,
    /// The message is only acknowledged, with this reason.
    answer: Option<Reason>,
    /// An earlier attempt with the same token may have reached some queues.
    is_resend: bool,
    /// The store of retained messages is full, so the message is not routed either.
    is_refused: bool,
}

#[derive(Default)]
pub(super) struct Publishing {
    /// Starts at a random value, so that the tokens of all connections differ.
    pub last_token: u64,
    /// The QoS 2 publishes that earlier connections left unfinished.
    pub inherited: usize,
    /// The routing keys of the client's topic aliases.
    aliases: FxHashMap<u32, Box<[u8]>>,
    /// A buffer for the current routing key.
    key: Vec<u8>,
    staged: Vec<Incoming>,
    staged_bytes: u64,
    /// The hashes of the keys whose retained messages this connection has stored again.
    retained_again: FxHashSet<u64>,
    has_logged_limit: bool,
    has_logged_withheld: bool,
}

impl Publishing {
    #[inline]
    pub fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.staged_bytes >= STAGED_BYTES_MAX
    }

    /// Returns the routing key in the buffer, which the caller puts back.
    #[inline]
    fn take_key(
        &mut self,
        publish: &Publish<'_>,
        aliases_max: u16,
        mapping: Mapping,
    ) -> Result<Vec<u8>, Failure> {
        let mut key = std::mem::take(&mut self.key);
        key.clear();
        let alias = publish.properties.number(TOPIC_ALIAS);
        ensure(
            alias.is_none_or(|it| (1..=aliases_max.into()).contains(&it)),
            Reason::InvalidAlias,
            "the topic alias is out of range",
        )?;
        if publish.topic.is_empty() {
            let known = alias.and_then(|alias| self.aliases.get(&alias));
            key.extend_from_slice(known.ok_or_else(|| {
                Reason::ProtocolError.because("the message has neither a topic nor a known alias")
            })?);
        } else {
            ensure(
                topic::is_topic(publish.topic),
                Reason::InvalidTopic,
                "the topic has a wildcard",
            )?;
            mapping.put_key(&mut key, publish.topic);
            if let Some(alias) = alias {
                self.aliases.insert(alias, key.as_slice().into());
            }
        }
        Ok(key)
    }
}

impl Connection {
    /// Whether `max-bytes` lets the PUBLISH in this range of `bytes` pass. A retained one passes only
    /// if it clears its topic.
    #[cold]
    pub(super) fn is_exempt(&mut self, first: u8, bytes: &[u8], body: Range<usize>) -> bool {
        if !self.client.flow.has_exemptions() || body.end > EXEMPT_BYTES_MAX {
            return false;
        }
        let Some(body) = bytes.get(body) else {
            // Nothing is handled before the packet is complete and judged.
            return true;
        };
        let Ok(Packet::Publish(publish)) = Packet::parse(first, body, self.sender.version) else {
            return false;
        };
        let (settings, mapping) = (&self.settings.mqtt, self.sender.mapping);
        let Ok(key) = self
            .publishing
            .take_key(&publish, settings.topic_alias_maximum, mapping)
        else {
            return false;
        };
        if publish.retain && !publish.payload.is_empty() {
            return false;
        }
        publish.retain && stored_sessions::is_retained(&self.client, &String::from_utf8_lossy(&key))
            || self
                .client
                .flow
                .is_exempt(settings.exchange.as_bytes(), &key, None)
    }

    #[inline]
    pub(super) fn publish(&mut self, publish: &Publish<'_>) -> Result<(), Failure> {
        let too_large = |fault: session::Fault| Reason::PacketTooLarge.because(fault.text);
        self.client
            .check_body_size(publish.payload.len() as u64)
            .map_err(too_large)?;
        let (aliases_max, mapping) = (self.settings.mqtt.topic_alias_maximum, self.sender.mapping);
        let key = self.publishing.take_key(publish, aliases_max, mapping)?;
        let (publisher, now_ms) = (self.sender.subscriptions.publisher(), || {
            Some(self.client.queue_time_ms())
        });
        let mut properties = message::encode(publish, &key, publisher, mapping, now_ms)?;
        if self.client.config().interceptors.annotates_mqtt_client_ids {
            let client_id = &self.sender.subscriptions.client_id;
            properties = message::with_client_id(&properties, client_id)?.into();
        }
        let receipt = Receipt {
            qos: publish.qos,
            id: publish.id,
            token: ROUTED,
        };
        let is_staged = publish.retain || publish.qos == 2 || self.publishing.has_staged();
        if !is_staged {
            self.client.begin_request();
            match self.route(receipt, &key, &properties, publish.payload) {
                // The step repeats the request.
                Err(failure) if failure.waits => {}
                result => {
                    self.client.end_request();
                    self.publishing.key = key;
                    return result;
                }
            }
        }
        let message = StoredMessage {
            key: (*String::from_utf8_lossy(&key)).into(),
            properties: properties.into_owned(),
            body: publish.payload.to_vec(),
            time_ms: self.client.queue_time_ms(),
            ttl_ms: message::ttl_ms(publish),
        };
        let incoming = Box::new(Incoming {
            message,
            receipt,
            retain: publish.retain,
            ..Incoming::default()
        });
        self.steps.push_back(if is_staged {
            Step::Stage(incoming)
        } else {
            Step::Route(incoming)
        });
        Ok(())
    }

    #[inline]
    fn route(
        &mut self,
        receipt: Receipt,
        key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> Result<(), Failure> {
        let publish = session::Publish {
            exchange: self.settings.mqtt.exchange.as_bytes(),
            routing_key: key,
            mandatory: receipt.qos > 0 && self.sender.is_v5(),
            immediate: false,
            properties,
            body,
        };
        let (channel, client, out) = (
            channel(&mut self.channels)?,
            &mut self.client,
            &mut self.sender,
        );
        let result = match (receipt.qos, receipt.token) {
            (0, _) => channel.publish_unconfirmed(client, &publish, out),
            (_, ROUTED) => channel.publish(client, &publish, out),
            (_, token) => {
                let properties = &message::with_token(properties, token);
                // The session's expiry starts only when the loss of its connection is noticed.
                let window_ms =
                    u64::from(self.expiry_s.saturating_add(600).min(TOKEN_S_MAX)) * 1000;
                channel.publish_once(
                    client,
                    &session::Publish {
                        properties,
                        ..publish
                    },
                    window_ms,
                    out,
                )
            }
        };
        match result {
            Ok(()) if receipt.qos == 0 => {}
            Ok(()) => self.sender.await_confirm(receipt),
            // The progress has this packet id, so only a resend can end the transfer.
            Err(fault) if receipt.qos == 2 => return Err(fault.into()),
            Err(fault) => {
                let reason = self.tolerate(fault.into())?;
                self.sender.answer(receipt, reason);
            }
        }
        Ok(())
    }

    /// Returns the reason of a refusal that does not end the connection.
    pub(super) fn tolerate(&mut self, failure: Failure) -> Result<Reason, Failure> {
        let disconnects = self.settings.mqtt.disconnect_on_unauthorized;
        if failure.reason != Reason::NotAuthorized || disconnects {
            return Err(failure);
        }
        self.client
            .log(self.client.refused(Ending::Request, &failure.text));
        failure.note(&self.client);
        Ok(failure.reason)
    }

    pub(super) fn stage(&mut self, incoming: &mut Incoming) -> Result<(), Failure> {
        match self.admit(incoming) {
            Err(failure) if failure.waits => return Err(failure),
            Err(failure) => self.plan([Step::Fail(failure)]),
            Ok(()) => {
                self.publishing.staged_bytes += incoming.message.bytes();
                self.publishing.staged.push(std::mem::take(incoming));
            }
        }
        Ok(())
    }

    fn admit(&mut self, incoming: &mut Incoming) -> Result<(), Failure> {
        let fits = !incoming.retain || incoming.message.body.len() <= RETAINED_BYTES_MAX;
        ensure(
            fits,
            Reason::PacketTooLarge,
            "a retained message exceeds 16 MiB",
        )?;
        if let Err(fault) = stored_sessions::check_message(
            &mut self.client,
            &self.settings.mqtt.exchange,
            &incoming.message,
        ) {
            (incoming.answer, incoming.retain) = (Some(self.tolerate(fault.into())?), false);
        }
        let (is_v5, progress, receipt) = (
            self.sender.is_v5(),
            &mut self.sender.progress,
            &mut incoming.receipt,
        );
        match progress.received.get(&receipt.id).copied() {
            _ if receipt.qos < 2 => {}
            _ if incoming.answer.is_some() => {
                progress.is_changed |= progress.received.remove(&receipt.id).is_some()
            }
            Some(token @ (ROUTED | WITHHELD)) => {
                (incoming.answer, incoming.retain) = (Some(Reason::Success), false);
                if token == WITHHELD {
                    receipt.qos = 0;
                }
            }
            Some(token) => {
                (receipt.token, incoming.is_resend) = (token, true);
                // A resend must not replace a newer retained message. If its topic has none, the
                // store may have been full. Later resends to that topic then follow it.
                let (key, again) = (&incoming.message.key, &mut self.publishing.retained_again);
                incoming.retain = incoming.retain
                    && (again.contains(&note::hash(key))
                        || !stored_sessions::is_retained(&self.client, key));
                again.extend(incoming.retain.then(|| note::hash(key)));
            }
            None => {
                let fits = !is_v5
                    || progress.received.len()
                        < self.publishing.inherited + usize::from(RECEIVE_MAXIMUM);
                ensure(
                    fits,
                    Reason::ReceiveMaximumExceeded,
                    "too many publishes await their PUBREL",
                )?;
                if progress.received.is_empty() {
                    self.publishing.retained_again.clear();
                }
                if self.expiry_s > 0 {
                    self.publishing.last_token += 1;
                    receipt.token = self.publishing.last_token;
                }
                progress.received.insert(receipt.id, receipt.token);
                progress.is_changed = true;
            }
        }
        Ok(())
    }

    /// Plans the commit of the progress and of retained messages, and then the staged publishes.
    pub(super) fn plan_save(&mut self) {
        let staged = std::mem::take(&mut self.publishing.staged);
        self.publishing.staged_bytes = 0;
        let is_changed = std::mem::take(&mut self.sender.progress.is_changed) && self.expiry_s > 0;
        let retained: Vec<_> = staged
            .iter()
            .filter(|it| it.retain)
            .map(|it| it.message.clone())
            .collect();
        if is_changed || !retained.is_empty() {
            self.is_saving |= is_changed;
            self.steps.push_back(Step::Save(
                is_changed.then(|| self.sender.progress.encode()),
                retained,
            ));
        }
        self.steps
            .extend(staged.into_iter().map(|it| Step::Route(Box::new(it))));
    }

    pub(super) fn retained_limits(&self) -> RetainedLimits {
        let settings = &self.settings.mqtt;
        RetainedLimits {
            messages: settings.retained_max_messages,
            bytes: settings.retained_max_bytes,
        }
    }

    pub(super) fn save(
        &mut self,
        progress: Option<&[u64]>,
        retained: &[StoredMessage],
    ) -> Result<(), Failure> {
        let limits = self.retained_limits();
        let (at, may_lack) = self
            .ownership
            .save(&mut self.client, progress, retained, limits)?;
        self.hold_until(at);
        self.is_saving = false;
        if may_lack
            && let Some(key) = self.refuse_unretained()
            && !std::mem::replace(&mut self.publishing.has_logged_limit, true)
        {
            tracing::warn!(
                connection = self.client.log_name(),
                vhost = self.client.principal().vhost.as_str(),
                user = self.client.principal().user.as_str(),
                client_id = self.client.principal().client_id.as_deref(),
                routing_key = ?key,
                "the store of retained messages is full; refused a message, which no subscriber \
                 gets. Remove retained messages, or raise the limits of \
                 mqtt.retained_message_store"
            );
        }
        Ok(())
    }

    /// Refuses the staged messages that the store lacks, unless a later one has replaced or removed
    /// them. Returns the key of one.
    fn refuse_unretained(&mut self) -> Option<Name> {
        let staged = self.steps.iter_mut().map_while(|step| match step {
            Step::Route(incoming) => Some(incoming),
            _ => None,
        });
        let mut staged: Vec<_> = staged.collect();
        let mut replaced = FxHashSet::default();
        for incoming in staged.iter_mut().rev().filter(|incoming| incoming.retain) {
            let message = &incoming.message;
            if message.body.is_empty() || stored_sessions::has_retained(&self.client, message) {
                replaced.insert(message.key.clone());
            }
            incoming.is_refused = !replaced.contains(&message.key);
        }
        // A QoS 2 resend that arrived with its original shares the refusal.
        let mut refused_ids = FxHashSet::default();
        for incoming in staged
            .iter_mut()
            .filter(|incoming| incoming.receipt.qos == 2)
        {
            incoming.is_refused |= refused_ids.contains(&incoming.receipt.id);
            refused_ids.extend(incoming.is_refused.then_some(incoming.receipt.id));
        }
        let refused = staged.iter().find(|incoming| incoming.is_refused)?;
        Some(refused.message.key.clone())
    }

    /// Acts on the refusals among the latest confirms. Call this in each poll.
    #[inline]
    pub(super) fn handle_refusals(&mut self) {
        if !std::mem::take(&mut self.sender.has_refusals) {
            return;
        }
        if self.steps.is_empty() && self.is_unsaved() {
            self.plan([]);
            self.client.outbox().wake();
        }
        if !self.sender.is_v5()
            && !std::mem::replace(&mut self.publishing.has_logged_withheld, true)
        {
            tracing::warn!(
                connection = self.client.log_name(),
                vhost = self.client.principal().vhost.as_str(),
                user = self.client.principal().user.as_str(),
                client_id = self.client.principal().client_id.as_deref(),
                queues = ?self.client.publisher.full_queue_names(),
                "withheld the acknowledgement of an MQTT message, because a queue or the store of \
                 retained messages is full; the publisher may stall until it reconnects. Consume \
                 or delete the full queue, or raise its limit"
            );
        }
    }

    pub(super) fn route_staged(&mut self, incoming: &Incoming) -> Result<(), Failure> {
        let Incoming {
            message, receipt, ..
        } = incoming;
        match incoming.answer {
            _ if incoming.is_refused => self.sender.refuse(*receipt, incoming.is_resend),
            Some(reason) => self.sender.answer(*receipt, reason),
            None => self.route(
                *receipt,
                message.key.as_bytes(),
                &message.properties,
                &message.body,
            )?,
        }
        Ok(())
    }
}
