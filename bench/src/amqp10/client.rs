//! A blocking AMQP 1.0 connection with one session.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use leveret_amqp10_codec::Value::{self, Binary, Bool, Encoded, Null, Symbol, Ubyte, Uint};
use leveret_amqp10_codec::descriptor::*;
use leveret_amqp10_codec::encode::{self, composite};
use leveret_amqp10_codec::{
    AMQP_HEADER, Frame, Malformed, SASL_HEADER, begin_frame, end_frame, put_frame,
};

use crate::error::{Context, Error, Result};
use crate::uri::Uri;

const FRAME_BYTES: usize = 128 << 10;
const WINDOW: u32 = i32::MAX as u32;
const TIMEOUT: Duration = Duration::from_secs(60);
const MANAGEMENT: &str = "/management";

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Error {
        Error::Failed(format!("the broker broke the protocol: {malformed}"))
    }
}

/// A link's role, which is also its handle.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Sender,
    Receiver,
}

/// Each message takes one frame, so one count serves for frames and deliveries.
pub struct Client {
    socket: TcpStream,
    input: Vec<u8>,
    filled: usize,
    output: Vec<u8>,
    sent: u32,
    /// The values of `sent` at which the link's credit and the session's window end.
    limits: [u32; 2],
    received: u32,
    next_incoming_id: u32,
    initial_delivery_count: u32,
}

impl Client {
    pub fn open(uri: &Uri) -> Result<Client> {
        let socket = TcpStream::connect(uri.plain_address()?).context("connecting")?;
        let timeouts = socket
            .set_read_timeout(Some(TIMEOUT))
            .and(socket.set_write_timeout(Some(TIMEOUT)));
        timeouts
            .and(socket.set_nodelay(true))
            .context("setting socket options")?;
        let mut client = Client {
            socket,
            input: vec![0; 2 * FRAME_BYTES],
            filled: 0,
            output: SASL_HEADER.to_vec(),
            sent: 0,
            limits: [0; 2],
            received: 0,
            next_incoming_id: 0,
            initial_delivery_count: 0,
        };
        let (login, host) = (
            format!("\0{}\0{}", uri.user, uri.password),
            format!("vhost:{}", uri.vhost),
        );
        client.call(
            SASL_INIT,
            &[Symbol(b"PLAIN"), Binary(login.as_bytes())],
            SASL_OUTCOME,
        )?;
        client.output.extend(AMQP_HEADER);
        client.call(
            OPEN,
            &[
                "leveret-bench".into(),
                host.as_str().into(),
                Uint(FRAME_BYTES as u32),
            ],
            OPEN,
        )?;
        client.call(BEGIN, &[Null, Uint(0), Uint(WINDOW), Uint(WINDOW)], BEGIN)?;
        Ok(client)
    }

    fn call(&mut self, code: u64, fields: &[Value<'_>], reply: u64) -> Result<()> {
        put_frame(&mut self.output, 0, code, fields);
        let mut is_answered = false;
        while !is_answered {
            self.exchange(|frame| {
                is_answered |= frame.code == Some(reply);
                Ok(())
            })?;
        }
        Ok(())
    }

    pub fn attach(&mut self, role: Role, address: &str) -> Result<()> {
        let is_management = address == MANAGEMENT;
        let [source, target] = [SOURCE, TARGET].map(|code| composite(code, &[address.into()]));
        let properties = encode::map([(Symbol(b"paired"), Bool(is_management))]);
        let first = [
            "link".into(),
            Uint(role as u32),
            Bool(role == Role::Receiver),
            Ubyte(is_management.into()),
            Ubyte(0),
            Encoded(&source),
            Encoded(&target),
        ];
        let rest = [Null, Null, Uint(0), Null, Null, Null, Encoded(&properties)];
        self.call(
            ATTACH,
            &[first, rest].concat(),
            if role == Role::Sender { FLOW } else { ATTACH },
        )
    }

    /// Whether the broker's credit and window allow a message.
    pub fn may_send(&self) -> bool {
        self.limits
            .iter()
            .all(|limit| limit.wrapping_sub(self.sent).cast_signed() > 0)
    }

    pub fn send(&mut self, message: &[u8], is_settled: bool) {
        let tag = self.sent.to_be_bytes();
        let fields = [
            Uint(Role::Sender as u32),
            Uint(self.sent),
            Binary(&tag),
            Uint(0),
            Bool(is_settled),
        ];
        let start = begin_frame(&mut self.output, 0, TRANSFER, &fields);
        self.output.extend_from_slice(message);
        end_frame(&mut self.output, start, 0);
        self.sent = self.sent.wrapping_add(1);
    }

    pub fn grant(&mut self, credit: u32) {
        let count = self.initial_delivery_count.wrapping_add(self.received);
        let fields = [
            self.next_incoming_id,
            WINDOW,
            self.sent,
            WINDOW,
            Role::Receiver as u32,
            count,
            credit,
        ];
        put_frame(&mut self.output, 0, FLOW, &fields.map(Uint));
    }

    pub fn accept(&mut self, first: u32, last: u32) {
        let accepted = composite(ACCEPTED, &[]);
        put_frame(
            &mut self.output,
            0,
            DISPOSITION,
            &[
                Bool(true),
                Uint(first),
                Uint(last),
                Bool(true),
                Encoded(&accepted),
            ],
        );
    }

    /// Writes the output, reads once, and passes each complete frame to `handle`.
    pub fn exchange(&mut self, mut handle: impl FnMut(&Frame<'_>) -> Result<()>) -> Result<()> {
        self.socket.write_all(&self.output).context("writing")?;
        self.output.clear();
        self.filled += match self.socket.read(&mut self.input[self.filled..]) {
            Ok(0) => return Err(Error::Eof),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => 0,
            read => read.context("reading")?,
        };
        let (mut input, mut used) = (std::mem::take(&mut self.input), 0);
        while used + AMQP_HEADER.len() <= self.filled {
            if input[used..].starts_with(b"AMQP") {
                used += AMQP_HEADER.len();
                continue;
            }
            let Some(frame) = Frame::parse(&input[used..self.filled], FRAME_BYTES)? else {
                break;
            };
            self.follow(&frame)?;
            handle(&frame)?;
            used += frame.size;
        }
        input.copy_within(used..self.filled, 0);
        (self.input, self.filled) = (input, self.filled - used);
        Ok(())
    }

    /// Follows the broker's flow control, and fails at its errors.
    fn follow(&mut self, frame: &Frame<'_>) -> Result<()> {
        if frame.code == Some(TRANSFER) {
            self.received = self.received.wrapping_add(1);
            self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
            return Ok(());
        }
        match (frame.code.unwrap_or(0), frame.performative.fields::<10>()?) {
            (SASL_OUTCOME, [Ubyte(1..), ..]) => {
                return Err(Error::Failed("the login was refused".into()));
            }
            (BEGIN, [_, Uint(next), ..]) => self.next_incoming_id = next,
            (ATTACH, [_, _, Bool(false), .., Uint(count)]) => self.initial_delivery_count = count,
            (FLOW, [next, Uint(window), _, _, _, count, credit, ..]) => {
                self.limits[1] = window.min(WINDOW).wrapping_add(next.number_or(0)?);
                if let Uint(credit) = credit {
                    self.limits[0] = credit.min(WINDOW).wrapping_add(count.number_or(0)?);
                }
            }
            (DETACH, [_, _, error, ..]) | (END | CLOSE, [error @ Encoded(_), ..]) => {
                let fields = error.described().unwrap_or_default().1.fields()?;
                let [condition, text] = fields.map(|it| it.text().unwrap_or_default());
                return Err(Error::Failed(format!(
                    "the broker reports {condition}: {text}"
                )));
            }
            _ => {}
        }
        Ok(())
    }

    pub fn close(mut self) -> Result<()> {
        self.call(CLOSE, &[], CLOSE)
    }
}

/// Sends one request to RabbitMQ's management node.
pub fn manage(uri: &Uri, method: &str, path: &str, body: Value<'_>) -> Result<()> {
    let mut client = Client::open(uri)?;
    client.attach(Role::Receiver, MANAGEMENT)?;
    client.attach(Role::Sender, MANAGEMENT)?;
    client.grant(1);
    let mut request = composite(
        PROPERTIES,
        &["1".into(), Null, path.into(), method.into(), "$me".into()],
    );
    encode::put_descriptor(&mut request, AMQP_VALUE);
    encode::put(&mut request, body);
    client.send(&request, true);
    while client.received == 0 {
        client.exchange(|frame| {
            let mut rest = frame.payload;
            while let Ok((code, content)) = Value::read_described(&mut rest) {
                // Only a refusal has a text as its body.
                if let (AMQP_VALUE, Some(text)) = (code, content.text()) {
                    return Err(Error::Failed(format!("{method} {path}: {text}")));
                }
            }
            Ok(())
        })?;
    }
    client.close()
}
