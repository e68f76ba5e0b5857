//! Attaches links: resolves their addresses, declares their queues, and starts their consumers.

use leveret_amqp_codec::FieldTable;
use leveret_amqp10_codec::Value::{self, Bool, Encoded, Null, Symbol, Ubyte, Uint, Ulong};
use leveret_amqp10_codec::descriptor::{ATTACH, COORDINATOR, DELETE_ON_CLOSE, SOURCE, TARGET};
use leveret_amqp10_codec::encode::{self, SYMBOL};
use leveret_node::session::{BindingSpec, QueueSpec, Subscribe};
use leveret_topology::{Destination, Name, Permission, QueueType};

use super::{Connection, channel_of};
use crate::address::{self, Address, MANAGEMENT};
use crate::error::{
    Error, FRAMING_ERROR, HANDLE_IN_USE, INVALID_FIELD, NOT_IMPLEMENTED, Result, Scope,
};
use crate::filter::Filters;
use crate::link::{Incoming, Link, Outgoing, Source, Target, consumer_tag};
use crate::report::LinkLabel;
use crate::session::RELEASED;

/// The capability of a source for direct reply-to.
const VOLATILE_QUEUE: &str = "rabbitmq:volatile-queue";
const TEMPORARY_QUEUE: &str = "temporary-queue";
const OUTCOMES: [&str; 4] = [
    "amqp:accepted:list",
    "amqp:rejected:list",
    "amqp:released:list",
    "amqp:modified:list",
];
/// What a link from a stream offers.
const FILTER_CAPABILITIES: [&str; 2] = ["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"];
/// The limit on a link's name.
const NAME_BYTES_MAX: usize = 4096;
/// The limit on the container id and the link name together in the name of a dynamic queue.
pub(super) const LABEL_BYTES_MAX: usize = 150;

/// The sender's settle modes.
const SETTLED: u8 = 1;
const MIXED: u8 = 2;

/// The fields of an attach that decide what the link does.
struct Attach<'a> {
    channel: u16,
    handle: u32,
    name: &'a [u8],
    is_presettled: bool,
    delivery_count: u32,
    size_max: u64,
    properties: Value<'a>,
}

/// What a link does with the queue that it declares.
#[derive(Clone, Copy)]
enum Usage<'a> {
    Target,
    /// It consumes from the queue, which it may first bind to the exchange of an address.
    Source(Consumer<'a>, Option<&'a Address<'a>>),
}

/// The consumer that a link asks for.
#[derive(Clone, Copy)]
struct Consumer<'a> {
    attach: &'a Attach<'a>,
    filters: &'a Filters,
    browses: bool,
}

impl Consumer<'_> {
    /// The consumer's arguments. Fails if the link asks for a feature that its queue lacks.
    fn arguments(self, is_stream: bool) -> Result<FieldTable> {
        if !is_stream && (self.browses || self.filters.conditions.is_some()) {
            return Err(not_a_stream());
        }
        let mut arguments = self.filters.arguments.clone();
        let priority = self.attach.properties.get("rabbitmq:priority");
        if let Some(priority) = priority.filter(|_| !is_stream) {
            arguments.insert("x-priority", priority.number::<i64>()?);
        }
        if let Some(timeout) = self.attach.properties.get("rabbitmq:consumer-timeout") {
            arguments.insert("x-consumer-timeout", timeout.number::<i64>()?);
        }
        Ok(arguments)
    }
}

fn not_a_stream() -> Error {
    Error::link(NOT_IMPLEMENTED, "only a stream can be filtered or browsed")
}

/// Refuses a durable terminus whose queue would end with its link.
fn check_temporary(durable: Value<'_>) -> Result {
    if durable.number_or(0_u32)? == 0 {
        return Ok(());
    }
    let text = "the queue of this address ends with its link, so the terminus cannot be durable; \
                declare and bind a durable queue, and attach to /queues/QUEUE";
    Err(Error::link(NOT_IMPLEMENTED, text))
}

fn request<'a>(queue: Name, tag: &'a [u8], arguments: &'a FieldTable) -> Subscribe<'a> {
    Subscribe {
        queue,
        tag,
        no_ack: false,
        exclusive: false,
        arguments,
    }
}

fn binding(address: &Address<'_>, queue: &Name) -> BindingSpec {
    BindingSpec {
        source: Name::from(&*address.exchange),
        destination: Destination::Queue(queue.clone()),
        key: address.key.as_deref().unwrap_or_default().into(),
        arguments: Default::default(),
    }
}

/// The fields of the broker's terminus.
fn terminus<const N: usize>(value: Value<'_>, expected: u64) -> Result<[Value<'_>; N]> {
    match value.composite() {
        Some((code, fields)) if code == expected => Ok(fields.fields()?),
        Some((COORDINATOR, _)) => Err(Error::link(
            NOT_IMPLEMENTED,
            "AMQP 1.0 transactions are not supported",
        )),
        _ => Err(Error::link(
            INVALID_FIELD,
            "a receiver needs a source, and a sender a target",
        )),
    }
}

/// Encodes a source or target. `created` is the address of a node that the link has created.
fn encode_terminus(
    code: u64,
    address: Value<'_>,
    created: Option<&str>,
    further: &[Value<'_>],
) -> Vec<u8> {
    let policy = encode::composite(DELETE_ON_CLOSE, &[]);
    let properties = encode::map([(Symbol(b"lifetime-policy"), Encoded(&policy))]);
    let common = match created {
        Some(address) => [
            address.into(),
            Uint(0),
            Symbol(b"link-detach"),
            Uint(0),
            Bool(true),
            Encoded(&properties),
        ],
        None => [address, Null, Null, Null, Null, Null],
    };
    encode::composite(code, &[&common, further].concat())
}

fn has_capability(capabilities: Value<'_>, wanted: &str) -> bool {
    match capabilities {
        Value::Array(mut all) | Value::List(mut all) => all.any(|it| it.text() == Some(wanted)),
        one => one.text() == Some(wanted),
    }
}

impl Connection {
    pub(super) fn attach(&mut self, channel: u16, performative: Value<'_>) -> Result {
        let [
            name,
            handle,
            role,
            send_mode,
            receive_mode,
            source,
            target,
            _,
            _,
            count,
            size_max,
            _,
            _,
            properties,
        ] = performative.fields()?;
        let (handle, is_outgoing, mut send_mode) =
            (handle.number()?, role.flag()?, send_mode.number_or(MIXED)?);
        let invalid_name =
            || Error::connection(INVALID_FIELD, "a link needs a name of up to 4096 bytes");
        let attach = Attach {
            channel,
            handle,
            name: name
                .bytes()
                .filter(|it| it.len() <= NAME_BYTES_MAX)
                .ok_or_else(invalid_name)?,
            is_presettled: send_mode == SETTLED,
            delivery_count: count.number_or(0)?,
            size_max: size_max.number_or(0)?,
            properties,
        };
        self.check_handle(&attach)?;
        let mut label = LinkLabel::new(
            attach.name,
            if is_outgoing { source } else { target },
            send_mode,
        );
        let resolved = if is_outgoing {
            self.attach_source(&attach, source)
        } else {
            self.attach_target(&attach, target)
        };
        let (link, own) = match resolved {
            Ok((link, own)) => (Ok(link), Some(own)),
            Err(error) if error.scope == Scope::Link => (Err(error), None),
            Err(error) => return Err(error),
        };
        if let Some(source) = own.as_deref().filter(|_| is_outgoing) {
            label.keep_filters(source);
        }
        // A null terminus refuses the link, and a detach gives the reason.
        let own = own.as_deref().map_or(Null, Encoded);
        let (mut size_max, mut is_paired) = (Null, false);
        match &link {
            Ok(Link::Outgoing(link)) => {
                send_mode = link.is_presettled.into();
                is_paired = matches!(link.source, Source::Management(_));
            }
            Ok(Link::Incoming(link)) => {
                size_max = Ulong(link.size_max);
                is_paired = matches!(link.target, Target::Management(_));
            }
            _ => {}
        }
        let [receive_mode, source, target, count] = if is_outgoing {
            [receive_mode, own, target, Uint(0)]
        } else {
            [Ubyte(0), source, own, Null]
        };
        let paired = encode::map([(Symbol(b"paired"), Bool(true))]);
        let properties = if is_paired { Encoded(&paired) } else { Null };
        let first = [
            name,
            Uint(handle),
            Bool(!is_outgoing),
            Ubyte(send_mode),
            receive_mode,
            source,
            target,
        ];
        let is_stream = link.is_ok() && self.steps().is_stream == Some(true);
        let offered = is_stream.then(|| encode::array(SYMBOL, &FILTER_CAPABILITIES));
        let offered = offered.as_deref().map_or(Null, Encoded);
        let rest = [Null, Null, count, size_max, offered, Null, properties];
        self.wire.send(channel, ATTACH, &[first, rest].concat());
        self.wire.session(channel)?.0.labels.insert(handle, label);
        self.add_link(&attach, link)
    }

    fn check_handle(
        &mut self,
        &Attach {
            channel, handle, ..
        }: &Attach<'_>,
    ) -> Result {
        let limit = self.client.protocols().amqp10.link_max;
        if handle >= limit {
            return Err(Error::connection(
                FRAMING_ERROR,
                format!("handle {handle} exceeds the limit of {limit} links"),
            ));
        }
        if self.wire.session(channel)?.0.links.contains_key(&handle) {
            Err(Error::session(
                HANDLE_IN_USE,
                format!("handle {handle} is in use"),
            ))
        } else {
            Ok(())
        }
    }

    fn add_link(
        &mut self,
        &Attach {
            channel, handle, ..
        }: &Attach<'_>,
        link: Result<Link>,
    ) -> Result {
        let (session, out) = self.wire.session(channel)?;
        let temporary = self
            .steps
            .take()
            .filter(|it| it.is_temporary)
            .and_then(|it| it.queue);
        session
            .temporary
            .extend(temporary.map(|queue| (handle, queue)));
        match link {
            Ok(link) => {
                let credit = self.intake.credit_for(&self.client, &link);
                session.links.insert(handle, link);
                session.grant(out, handle, credit);
            }
            Err(error) => {
                error.note(&self.client);
                self.detach_link(channel, handle, &error);
            }
        }
        Ok(())
    }

    fn parse_address<'a>(&self, address: Value<'a>) -> Result<Address<'a>> {
        Address::parse(
            address.text().unwrap_or_default(),
            self.client.protocols().amqp10.permits_v1_addresses,
        )
    }

    /// Declares the queue of a dynamic source or target. As in RabbitMQ, its name has the container
    /// id and the link's name if they are short (part 3.5.4).
    fn dynamic_queue(&mut self, attach: &Attach<'_>, usage: Usage<'_>) -> Result<Name> {
        if !self.steps().is_declaring {
            let names = self
                .container
                .as_deref()
                .zip(str::from_utf8(attach.name).ok());
            let label = names.map(|(container, link)| format!("{container}-{link}"));
            let prefix = match label {
                Some(label) if label.len() <= LABEL_BYTES_MAX && !label.contains(['\r', '\n']) => {
                    format!("amq.dyn-{label}-")
                }
                _ => "amq.dyn.gen-".to_owned(),
            };
            let needed: &[Permission] = match usage {
                Usage::Target => &[Permission::Configure],
                Usage::Source(..) => &[Permission::Configure, Permission::Read],
            };
            self.client.name_dynamic_queue(&prefix, needed)?;
        }
        self.ensure_queue(None, usage)
    }

    /// Declares the queue of an address unless it exists, or without a name a temporary queue.
    /// The rest of the link is checked first, so that a refused link leaves no queue.
    ///
    /// A named queue is durable whatever the terminus says, because any link may send it durable
    /// messages.
    fn ensure_queue(&mut self, name: Option<&str>, usage: Usage<'_>) -> Result<Name> {
        if let Some(queue) = &self.steps().queue {
            return Ok(queue.clone());
        }
        let (queue, at) = match name {
            Some(name) if !self.steps().is_declaring && self.client.has_queue(name)? => {
                (name.into(), None)
            }
            _ => {
                let spec = QueueSpec {
                    name: name.map(Name::from),
                    durable: name.is_some(),
                    exclusive: name.is_none(),
                    ..QueueSpec::default()
                };
                if !self.steps().is_declaring {
                    self.check_usage(&spec, usage)?;
                }
                self.steps().is_declaring = true;
                let declared = self.client.declare_queue(spec)?;
                (declared.name, declared.at)
            }
        };
        self.steps().is_temporary = name.is_none();
        self.steps().queue = Some(queue.clone());
        self.end_step(at).map(|()| queue)
    }

    fn check_usage(&mut self, spec: &QueueSpec, usage: Usage<'_>) -> Result {
        let Usage::Source(consumer, bound_to) = usage else {
            return Ok(self.client.check_exchange("")?);
        };
        let queue = (spec.name.clone()).unwrap_or_else(|| self.client.next_queue_name());
        let binding = bound_to.map(|address| binding(address, &queue));
        (self.client).check_subscription(&queue, Some(spec), binding.as_ref())?;
        let kind = self.client.new_queue_type(&queue, spec);
        let arguments = consumer.arguments(kind == QueueType::Stream)?;
        let tag = consumer_tag(consumer.attach.handle);
        let open = channel_of(&mut self.channels, consumer.attach.channel)?;
        Ok(open.check_consumer(
            &mut self.client,
            &request(queue, &tag, &arguments),
            kind,
            true,
        )?)
    }

    /// Returns an incoming link and its encoded target.
    fn attach_target(&mut self, attach: &Attach<'_>, target: Value<'_>) -> Result<(Link, Vec<u8>)> {
        let [given, durable, _, _, dynamic] = terminus(target, TARGET)?;
        let is_dynamic = dynamic.flag()?;
        if is_dynamic {
            check_temporary(durable)?;
        }
        let created = is_dynamic
            .then(|| self.dynamic_queue(attach, Usage::Target))
            .transpose()?;
        let created = created.map(|queue| address::of_queue(queue.as_bytes()));
        let mut size_max = self.client.body_bytes_max();
        let target = match created.as_deref().map_or(given, Value::from) {
            Null | Value::Str(b"") => Target::Anonymous,
            address if address.text() == Some(MANAGEMENT) => {
                size_max = crate::management::REQUEST_BYTES_MAX;
                Target::Management(attach.name.into())
            }
            address => {
                let address = self.parse_address(address)?;
                let queue = address
                    .queue()
                    .filter(|it| !address::is_reply_queue(it.as_bytes()));
                if queue.is_some() && address.declares {
                    self.ensure_queue(queue, Usage::Target)?;
                }
                self.client.check_exchange(&address.exchange)?;
                let mode = self.client.config().compatibility();
                if let Some(queue) = queue {
                    self.client.queue_info(queue)?;
                } else if let Some(reply_address) = address.queue()
                    && mode.detaches_senders_of_deleted_queues
                {
                    self.client.find_queue(&reply_address.into())?;
                }
                Target::Fixed(address.into_owned())
            }
        };
        let capabilities = created
            .as_ref()
            .map(|_| encode::array(SYMBOL, &[TEMPORARY_QUEUE]));
        let own = encode_terminus(
            TARGET,
            given,
            created.as_deref(),
            &[capabilities.as_deref().map_or(Null, Encoded)],
        );
        let has_whole_address = target
            .address()
            .is_some_and(|address| address.key.is_some());
        let is_management = matches!(target, Target::Management(_));
        let link = Incoming {
            is_new_in_block: !has_whole_address && self.intake.alarm_allowance.is_some(),
            held: None,
            is_detached: false,
            first_tag: Vec::new(),
            queue: None,
            _counted: self.client.count_sending_link().filter(|_| !is_management),
            target,
            size_max,
            delivery_count: attach.delivery_count,
            credit: 0,
            partial: None,
            has_published: false,
            last_route: None,
        };
        Ok((Link::Incoming(link), own))
    }

    /// Returns an outgoing link and its encoded source.
    fn attach_source(&mut self, attach: &Attach<'_>, source: Value<'_>) -> Result<(Link, Vec<u8>)> {
        let [
            given,
            durable,
            _,
            _,
            dynamic,
            _,
            mode,
            filters,
            _,
            _,
            capabilities,
        ] = terminus(source, SOURCE)?;
        let (is_dynamic, mut parsed) = (dynamic.flag()?, Filters::parse(filters)?);
        let (mut created, mut is_stream) = (None, false);
        if is_dynamic {
            check_temporary(durable)?;
        }
        let is_management = given.text() == Some(MANAGEMENT);
        let is_volatile = is_dynamic && has_capability(capabilities, VOLATILE_QUEUE);
        if (is_management || is_volatile) && !parsed.is_empty() {
            return Err(not_a_stream());
        }
        let source = if is_management {
            Source::Management(attach.name.into())
        } else if is_volatile {
            let open = channel_of(&mut self.channels, attach.channel)?;
            let name =
                open.subscribe_reply_queue(&mut self.client, &consumer_tag(attach.handle))?;
            created = Some((address::of_queue(name.as_bytes()), VOLATILE_QUEUE));
            Source::Replies
        } else {
            let browses = mode.text() == Some("copy");
            let consumer = Consumer {
                attach,
                filters: &parsed,
                browses,
            };
            let queue = if is_dynamic {
                self.dynamic_queue(attach, Usage::Source(consumer, None))?
            } else {
                self.source_queue(consumer, given, durable)?
            };
            created = is_dynamic.then(|| (address::of_queue(queue.as_bytes()), TEMPORARY_QUEUE));
            is_stream = self.subscribe(attach, queue, &mut parsed, browses)?;
            Source::Queue
        };
        let (created, capability) = created.unzip();
        let capabilities = capability.map(|it| encode::array(SYMBOL, &[it]));
        let outcomes = encode::array(SYMBOL, &OUTCOMES);
        let further = [
            Symbol(if is_stream { b"copy" } else { b"move" }),
            if is_stream && !filters.is_null() {
                Encoded(&parsed.effective)
            } else {
                Null
            },
            Encoded(RELEASED),
            Encoded(&outcomes),
            capabilities.as_deref().map_or(Null, Encoded),
        ];
        let link = Outgoing::new(source, attach.is_presettled, attach.size_max);
        Ok((
            Link::Outgoing(link),
            encode_terminus(SOURCE, given, created.as_deref(), &further),
        ))
    }

    /// The queue of a source. An exchange in the older format gets a temporary one.
    fn source_queue(
        &mut self,
        consumer: Consumer<'_>,
        given: Value<'_>,
        durable: Value<'_>,
    ) -> Result<Name> {
        let address = self.parse_address(given)?;
        match (address.queue(), address.declares) {
            (Some(queue), false) => Ok(queue.into()),
            (Some(queue), true) => self.ensure_queue(Some(queue), Usage::Source(consumer, None)),
            (None, false) => Err(address::invalid(given.text().unwrap_or_default())),
            (None, true) => {
                check_temporary(durable)?;
                let queue = self.ensure_queue(None, Usage::Source(consumer, Some(&address)))?;
                if !self.steps().is_bound {
                    let at = self.client.bind(binding(&address, &queue))?;
                    self.steps().is_bound = true;
                    self.end_step(at)?;
                }
                Ok(queue)
            }
        }
    }

    /// Starts a link's consumer, and returns whether its queue is a stream.
    fn subscribe(
        &mut self,
        attach: &Attach<'_>,
        queue: Name,
        filters: &mut Filters,
        browses: bool,
    ) -> Result<bool> {
        // A rerun must reach the consumer's pending request, even if the queue is gone by now.
        let is_stream = match self.steps().is_stream {
            Some(known) => known,
            None => self.client.queue_info(&queue)?.kind == QueueType::Stream,
        };
        self.steps().is_stream = Some(is_stream);
        let consumer = Consumer {
            attach,
            filters,
            browses,
        };
        let (tag, arguments) = (consumer_tag(attach.handle), consumer.arguments(is_stream)?);
        let request = request(queue, &tag, &arguments);
        let open = channel_of(&mut self.channels, attach.channel)?;
        open.set_automatic_acks(attach.is_presettled);
        open.subscribe_with_credit(&mut self.client, &request, filters.conditions.take())?;
        Ok(is_stream)
    }
}
