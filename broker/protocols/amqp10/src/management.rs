//! RabbitMQ's management node: HTTP-like requests for queues, exchanges, bindings and tokens.

use leveret_amqp_codec::{FieldTable, ReplyCode};
use leveret_amqp10_codec::Value::{self, Encoded, Null};
use leveret_amqp10_codec::descriptor::{AMQP_VALUE, APPLICATION_PROPERTIES, DATA, PROPERTIES};
use leveret_amqp10_codec::encode::{self, STRING};
use leveret_amqp10_codec::message::table::{put_table, text, to_table};
use leveret_bytes::Location;
use leveret_node::session::{
    BindingSpec, Channels, ClientSession, DeclaredQueue, ExchangeSpec, Fault, FaultCause,
    QueueSpec, SessionChannel,
};
use leveret_topology::{Destination, Name, RefusalCause, setting};
use sha2::{Digest, Sha256};

use crate::address::{NAME_BYTES_MAX, escape, unescape};
use crate::error::{self, Error, Scope, UNAUTHORIZED};

/// The limit on a request, which leaves room for a large token.
pub const REQUEST_BYTES_MAX: u64 = 256 << 10;

type Result<T> = std::result::Result<T, Fault>;

/// The state of a request that outlasts its waits.
#[derive(Debug, Default)]
pub struct Request {
    /// Whether the queue to declare existed when the request arrived.
    existed: Option<bool>,
    /// The arguments of the binding to delete.
    arguments: Option<FieldTable>,
    /// The journal record that must be durable before the response is sent.
    pub durable_at: Option<Location>,
    /// The channels that the renewed login does not allow.
    pub unauthorized: Vec<(u16, Fault)>,
}

/// A status and an encoded body.
struct Response(&'static str, Option<Vec<u8>>);

const NO_CONTENT: Response = Response("204", None);

fn bad_request(text: impl ToString) -> Fault {
    Fault::new(ReplyCode::SyntaxError, text.to_string())
}

fn name(text: Option<&str>, what: &str) -> Result<Name> {
    let text = text.filter(|it| it.len() <= NAME_BYTES_MAX && !it.contains(['\r', '\n']));
    let invalid = || bad_request(format!("{what} must be one line of up to 255 bytes"));
    text.map(Name::from).ok_or_else(invalid)
}

fn path_name(segment: &str) -> Result<Name> {
    name(
        unescape(segment).as_deref().filter(|it| !it.is_empty()),
        "a name",
    )
}

/// The name of an exchange. The node refuses the empty one, which is the default exchange.
fn exchange_name(segment: &str) -> Result<Name> {
    name(unescape(segment).as_deref(), "a name")
}

/// Refuses a body with a field that is not `known`, because that is usually a misspelled one.
fn check_fields(client: &ClientSession, body: Value<'_>, known: &[&str]) -> Result<()> {
    let mut fields = body.pairs().map(|(key, _)| key.text().unwrap_or_default());
    let mode = client.config().compatibility();
    match fields.find(|field| !known.contains(field)) {
        Some(field) if mode.refuses_unknown_fields => Err(bad_request(format!(
            "unknown field {field:?}; the fields are {}",
            known.join(", ")
        ))),
        _ => Ok(()),
    }
}

fn flag(body: Value<'_>, key: &str, default: bool) -> Result<bool> {
    match body.get(key) {
        None | Some(Null) => Ok(default),
        Some(value) => value
            .flag()
            .map_err(|_| bad_request(format!("{key} must be a boolean"))),
    }
}

fn arguments(body: Value<'_>) -> Result<FieldTable> {
    to_table(body.get("arguments").unwrap_or_default())
        .map_err(|why| bad_request(format!("arguments: {why}")))
}

fn object(fields: &[(&str, Value<'_>)]) -> Vec<u8> {
    encode::map(
        fields
            .iter()
            .map(|(key, value)| (Value::from(*key), *value)),
    )
}

impl Request {
    /// Runs the request in `message`, and returns the encoded response.
    pub fn run(
        &mut self,
        client: &mut ClientSession,
        channels: &Channels<SessionChannel>,
        message: &[u8],
    ) -> error::Result<Vec<u8>> {
        let (mut properties, mut body, mut rest) = (Null, Null, message);
        // The order is not checked, because RabbitMQ's Python client sends a null body first.
        while !rest.is_empty() {
            match Value::read_described(&mut rest)? {
                (PROPERTIES, content) => properties = content,
                (DATA | AMQP_VALUE, content) => body = content,
                _ => {}
            }
        }
        properties.check().and(body.check())?;
        let [id, _, path, method] = properties.fields()?;
        let [path, method] = [path, method].map(|it| it.text().unwrap_or_default());
        let result = if (method, path) == ("PUT", "/auth/tokens") {
            match client.renew_token(body.bytes().unwrap_or_default(), channels) {
                Err(fault) if !fault.waits => {
                    return Err(Error::connection(UNAUTHORIZED, fault.text));
                }
                renewed => self.unauthorized = renewed?,
            }
            Ok(NO_CONTENT)
        } else {
            self.route(client, method, path, body)
        };
        // A GET of a missing queue is an ordinary question.
        if let Err(fault) = &result
            && method != "GET"
            && !is_forbidden(fault)
        {
            client.note_refusal(fault);
        }
        let Response(status, body) = result.or_else(|fault| refusal(fault, method))?;
        let mut response =
            encode::composite(PROPERTIES, &[Null, Null, Null, status.into(), Null, id]);
        encode::put_descriptor(&mut response, APPLICATION_PROPERTIES);
        response.extend(object(&[("http:response", "1.1".into())]));
        encode::put_descriptor(&mut response, AMQP_VALUE);
        encode::put(&mut response, body.as_deref().map_or(Null, Encoded));
        Ok(response)
    }

    fn route(
        &mut self,
        client: &mut ClientSession,
        method: &str,
        target: &str,
        body: Value<'_>,
    ) -> Result<Response> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let counted = |count| {
            Response(
                "200",
                Some(object(&[("message_count", Value::Ulong(count))])),
            )
        };
        self.durable_at = match (method, &path.splitn(5, '/').collect::<Vec<_>>()[..]) {
            ("GET", ["", "queues", queue]) => {
                let found = client.find_queue(&path_name(queue)?)?;
                return Ok(Response("200", Some(describe_queue(client, &found)?)));
            }
            ("PUT", ["", "queues", queue]) => {
                return self.declare_queue(client, path_name(queue)?, body);
            }
            ("DELETE", ["", "queues", queue]) => {
                let (count, at) = client.delete_queue(&path_name(queue)?, false, false)?;
                self.durable_at = at;
                return Ok(counted(count));
            }
            ("DELETE", ["", "queues", queue, "messages"]) => {
                return client.purge_queue(&path_name(queue)?).map(counted);
            }
            ("PUT", ["", "exchanges", exchange]) => {
                let known = ["type", "durable", "auto_delete", "internal", "arguments"];
                check_fields(client, body, &known)?;
                client.declare_exchange(ExchangeSpec {
                    name: exchange_name(exchange)?,
                    kind: name(body.get("type").map_or(Some("direct"), Value::text), "type")?,
                    durable: flag(body, "durable", true)?,
                    auto_delete: flag(body, "auto_delete", false)?,
                    internal: flag(body, "internal", false)?,
                    arguments: arguments(body)?,
                })?
            }
            ("DELETE", ["", "exchanges", exchange]) => {
                client.delete_exchange(exchange_name(exchange)?, false)?
            }
            ("POST", ["", "bindings"]) => {
                let keys = [
                    "source",
                    "destination_queue",
                    "destination_exchange",
                    "binding_key",
                ];
                check_fields(client, body, &[&keys[..], &["arguments"]].concat())?;
                let spec = binding(keys.map(|key| body.get(key)?.text()))?;
                client.bind(BindingSpec {
                    arguments: arguments(body)?,
                    ..spec
                })?
            }
            ("GET", ["", "bindings"]) => return list_bindings(client, &query.replace('+', " ")),
            ("DELETE", ["", "bindings", segment]) => self.unbind(client, segment)?,
            _ => {
                return Err(bad_request(format!(
                    "unknown request {method:?} for {path:?}"
                )));
            }
        };
        Ok(NO_CONTENT)
    }

    fn declare_queue(
        &mut self,
        client: &mut ClientSession,
        name: Name,
        body: Value<'_>,
    ) -> Result<Response> {
        let known = ["durable", "exclusive", "auto_delete", "arguments"];
        check_fields(client, body, &known)?;
        if self.existed.is_none() {
            self.existed = Some(client.has_queue(&name)?);
        }
        let declared = client.declare_queue(QueueSpec {
            name: Some(name),
            durable: flag(body, "durable", true)?,
            exclusive: flag(body, "exclusive", false)?,
            auto_delete: flag(body, "auto_delete", false)?,
            arguments: arguments(body)?,
        })?;
        self.durable_at = declared.at;
        let status = if self.existed == Some(true) {
            "200"
        } else {
            "201"
        };
        Ok(Response(status, Some(describe_queue(client, &declared)?)))
    }

    fn unbind(&mut self, client: &mut ClientSession, segment: &str) -> Result<Option<Location>> {
        let spec = binding_of_parameters(segment, ';')?;
        if self.arguments.is_none() {
            self.arguments = match parameter(segment, ';', "args").unwrap_or_default() {
                "" => Some(FieldTable::new()),
                wanted => client
                    .bound_arguments(&spec, true)?
                    .into_iter()
                    .find(|it| digest(it) == wanted),
            };
        }
        match self.arguments.clone() {
            Some(arguments) => client.unbind(BindingSpec { arguments, ..spec }),
            None => Ok(client.unsynced_change()),
        }
    }
}

/// Whether the user lacks a permission. A reserved name has the same reply code.
fn is_forbidden(fault: &Fault) -> bool {
    fault.cause() == Some(FaultCause::Refused(RefusalCause::MissingPermission))
}

fn refusal(fault: Fault, method: &str) -> error::Result<Response> {
    let status = match fault.code {
        _ if fault.waits => return Err(Error::wait()),
        // RabbitMQ's clients recognise a missing permission by the end of the session.
        _ if is_forbidden(&fault) => {
            return Err(Error::from(fault).ending(Scope::Session));
        }
        ReplyCode::AccessRefused => "403",
        // A new binding names its missing end in the body, not in the path.
        ReplyCode::NotFound if method != "POST" => "404",
        ReplyCode::PreconditionFailed => match fault.cause() {
            Some(FaultCause::Refused(
                RefusalCause::VhostQueueLimit | RefusalCause::ClusterQueueLimit,
            )) => "403",
            Some(FaultCause::Refused(RefusalCause::InvalidProperty)) => "400",
            _ => "409",
        },
        ReplyCode::InternalError => "503",
        _ => "400",
    };
    Ok(Response(
        status,
        Some(encode::to_vec(|out| {
            encode::put(out, fault.text.as_str().into())
        })),
    ))
}

/// A boolean in two bytes. RabbitMQ's JavaScript client reads the one-byte `true` as false.
fn wide_flag(flag: bool) -> Value<'static> {
    Encoded(if flag { b"\x56\x01" } else { b"\x56\x00" })
}

fn describe_queue(client: &mut ClientSession, found: &DeclaredQueue) -> Result<Vec<u8>> {
    let is_reply_address = crate::address::is_reply_queue(found.name.as_bytes());
    let info = (!is_reply_address)
        .then(|| client.queue_info(&found.name))
        .transpose()?;
    let info = info.as_deref();
    let (leader, replicas) = info.map(|it| client.queue_nodes(it)).unwrap_or_default();
    let mut arguments = info
        .map(|it| it.arguments.as_table().clone())
        .unwrap_or_default();
    if let Some(info) = info.filter(|_| !arguments.contains(setting::QUEUE_TYPE.argument)) {
        arguments.insert(setting::QUEUE_TYPE.argument, info.kind.as_str());
    }
    let arguments = encode::to_vec(|out| put_table(out, &arguments));
    let replicas = encode::array(STRING, &replicas);
    let mut fields = vec![
        ("name", found.name.as_str().into()),
        ("vhost", client.principal().vhost.as_str().into()),
        ("durable", wide_flag(info.is_some_and(|it| it.durable))),
        (
            "auto_delete",
            wide_flag(info.is_none_or(|it| it.auto_delete)),
        ),
        (
            "exclusive",
            wide_flag(info.is_none_or(|it| it.is_exclusive())),
        ),
        (
            "type",
            info.map_or("rabbit_volatile_queue", |it| it.kind.as_str())
                .into(),
        ),
        ("arguments", Encoded(&arguments)),
        ("replicas", Encoded(&replicas)),
        ("message_count", Value::Ulong(found.messages)),
        ("consumer_count", Value::Uint(found.consumers)),
    ];
    // RabbitMQ's Erlang client crashes on a null leader.
    fields.extend(leader.as_deref().map(|node| ("leader", node.into())));
    Ok(object(&fields))
}

fn binding([source, queue, exchange, key]: [Option<&str>; 4]) -> Result<BindingSpec> {
    let key = key.filter(|it| it.len() <= NAME_BYTES_MAX);
    Ok(BindingSpec {
        source: name(source, "the source")?,
        destination: match queue {
            Some(_) => Destination::Queue(name(queue, "the destination")?),
            None => Destination::Exchange(name(exchange, "the destination")?),
        },
        key: key
            .ok_or_else(|| bad_request("a binding needs a key of up to 255 bytes"))?
            .into(),
        arguments: FieldTable::new(),
    })
}

fn parameter<'a>(parameters: &'a str, separator: char, name: &str) -> Option<&'a str> {
    parameters
        .split(separator)
        .find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
}

fn binding_of_parameters(parameters: &str, separator: char) -> Result<BindingSpec> {
    let values = ["src", "dstq", "dste", "key"]
        .map(|name| unescape(parameter(parameters, separator, name)?));
    binding(values.each_ref().map(Option::as_deref))
}

/// Identifies a binding's arguments in its location. It is empty if there are none.
fn digest(arguments: &FieldTable) -> String {
    if arguments.is_empty() {
        return String::new();
    }
    let digest = Sha256::digest(encode::to_vec(|out| put_table(out, arguments)));
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn list_bindings(client: &mut ClientSession, query: &str) -> Result<Response> {
    let spec = binding_of_parameters(query, '&')?;
    let (field, kind) = match spec.destination {
        Destination::Queue(_) => ("destination_queue", "dstq"),
        Destination::Exchange(_) => ("destination_exchange", "dste"),
    };
    let names = [
        spec.source.as_bytes(),
        spec.destination.name().as_bytes(),
        spec.key.as_bytes(),
    ];
    let describe = |arguments: &FieldTable| {
        let [source, destination, key] = names.map(escape);
        let location = format!(
            "/bindings/src={source};{kind}={destination};key={key};args={}",
            digest(arguments)
        );
        let [source, destination, key] = names.map(text);
        object(&[
            ("source", source),
            (field, destination),
            ("binding_key", key),
            (
                "arguments",
                Encoded(&encode::to_vec(|out| put_table(out, arguments))),
            ),
            ("location", location.as_str().into()),
        ])
    };
    let bindings = Vec::from_iter(client.bound_arguments(&spec, false)?.iter().map(describe));
    Ok(Response(
        "200",
        Some(encode::list(bindings.iter().map(|it| Encoded(it)))),
    ))
}
