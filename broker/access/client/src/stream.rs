//! A client of RabbitMQ's stream protocol: the handshake, requests, and raw frames.
//!
//! The client spawns no task and turns heartbeats off. It writes its output while it waits for a
//! frame, so neither side can deadlock waiting for the other to read.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use leveret_stream_codec::{
    ClientFrame, Code, Request, Response, ResponseBody, SIZE_BYTES, ServerFrame, next_frame,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::amqp::handshake::{dial, within_timeout};
use crate::amqp::uri::{Mechanism, Uri};
use crate::amqp::{Closed, Wire};

/// Limit on a received frame, and on the frames that are set aside during a request. Brokers send
/// a chunk whole, even if it exceeds the negotiated frame size.
const INPUT_BYTES_MAX: usize = 1 << 30;
/// Bytes read at a time.
const READ_BYTES: usize = 256 << 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

fn lost(why: impl std::fmt::Display) -> Closed {
    Closed::Lost(why.to_string())
}

/// An open connection. The number in a [`Closed::Refused`] is a response code of this protocol.
pub struct StreamClient {
    reader: ReadHalf<Box<dyn Wire>>,
    writer: WriteHalf<Box<dyn Wire>>,
    input: BytesMut,
    output: Vec<u8>,
    /// Frames that arrived while a request waited for its response.
    set_aside: VecDeque<Bytes>,
    last_correlation: u32,
    /// The largest frame that the broker accepts, in bytes; 0 means any size.
    pub frame_max: u32,
}

impl StreamClient {
    /// Connects with the host, port, login and TLS options of `uri`, so the caller sets its port to
    /// that of the stream listener. `vhost` applies if the URI names no virtual host.
    pub async fn connect(uri: &Uri, vhost: &str, name: &str) -> Result<StreamClient, Closed> {
        let opened = async {
            let (reader, writer) = tokio::io::split(dial(uri).await?);
            let mut client = StreamClient {
                reader,
                writer,
                input: BytesMut::new(),
                output: Vec::new(),
                set_aside: VecDeque::new(),
                last_correlation: 0,
                frame_max: 0,
            };
            client.log_in(uri, name).await?;
            let vhost = uri.vhost.as_deref().unwrap_or(vhost);
            client.call(Request::Open { vhost }).await?;
            Ok(client)
        };
        within_timeout(uri, opened).await
    }

    async fn log_in(&mut self, uri: &Uri, name: &str) -> Result<(), Closed> {
        let properties = vec![("product", "Leveret"), ("connection_name", name)];
        self.call(Request::PeerProperties { properties }).await?;
        self.call(Request::SaslHandshake).await?;
        let (user, password) = uri.login();
        let plain = format!("\0{user}\0{password}");
        let (mechanism, data) = match uri.mechanisms.first() {
            Some(Mechanism::External) => ("EXTERNAL", &[][..]),
            _ => ("PLAIN", plain.as_bytes()),
        };
        self.call(Request::SaslAuthenticate { mechanism, data })
            .await?;
        let frame = self.next_frame().await?;
        let Ok(ServerFrame::Tune { frame_max, .. }) = ServerFrame::parse(&frame) else {
            return Err(lost("the broker sent no Tune frame after the login"));
        };
        self.frame_max = frame_max;
        self.send(&ClientFrame::Tune {
            frame_max,
            heartbeat_s: 0,
        });
        Ok(())
    }

    /// Queues a frame. Each of the asynchronous methods writes queued frames.
    pub fn send(&mut self, frame: &ClientFrame<'_>) {
        frame.encode(&mut self.output);
    }

    /// The unwritten output, to which the caller may append whole frames.
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.output
    }

    /// Writes all output without reading. Cancelling it loses nothing.
    pub async fn flush(&mut self) -> Result<(), Closed> {
        write(&mut self.writer, &mut self.output).await
    }

    /// Returns the next frame for [`ServerFrame::parse`]. Cancelling it loses nothing.
    pub async fn next_frame(&mut self) -> Result<Bytes, Closed> {
        match self.set_aside.pop_front() {
            Some(frame) => Ok(frame),
            None => self.read_frame().await,
        }
    }

    async fn read_frame(&mut self) -> Result<Bytes, Closed> {
        let mut flushed = false;
        loop {
            if let Some(frame) = next_frame(&self.input, INPUT_BYTES_MAX).map_err(lost)? {
                let length = frame.len();
                self.input.advance(SIZE_BYTES);
                return Ok(self.input.split_to(length).freeze());
            }
            if self.input.capacity() - self.input.len() < READ_BYTES / 4 {
                self.input.reserve(READ_BYTES);
            }
            tokio::select! {
                biased;
                written = write(&mut self.writer, &mut self.output), if !flushed => {
                    written?;
                    flushed = true;
                }
                read = self.reader.read_buf(&mut self.input) => {
                    if read.map_err(lost)? == 0 {
                        return Err(lost("the broker closed the connection"));
                    }
                }
            }
        }
    }

    /// Sends a request and returns its response, whatever its code. Frames that arrive meanwhile
    /// are kept for [`Self::next_frame`].
    pub async fn request(&mut self, request: Request<'_>) -> Result<Response, Closed> {
        self.last_correlation = self.last_correlation.wrapping_add(1);
        request.encode(self.last_correlation, &mut self.output);
        let response = timeout(RESPONSE_TIMEOUT, self.read_response()).await;
        response.map_err(|_| lost(format!("the broker did not answer {}", request.key())))?
    }

    /// Like [`Self::request`], but any code other than OK is a [`Closed::Refused`].
    pub async fn call(&mut self, request: Request<'_>) -> Result<ResponseBody, Closed> {
        let response = self.request(request).await?;
        match response.code {
            Code::OK => Ok(response.body),
            code => Err(Closed::Refused(
                code.0,
                format!("{} failed with {code}", response.key),
            )),
        }
    }

    async fn read_response(&mut self) -> Result<Response, Closed> {
        let mut kept_bytes: usize = self.set_aside.iter().map(Bytes::len).sum();
        while kept_bytes <= INPUT_BYTES_MAX {
            let frame = self.read_frame().await?;
            match ServerFrame::parse(&frame).map_err(lost)? {
                ServerFrame::Response(response)
                    if response.correlation == self.last_correlation =>
                {
                    return Ok(response);
                }
                ServerFrame::Close { code, reason, .. } => {
                    return Err(Closed::Refused(code.0, reason.to_owned()));
                }
                ServerFrame::Response(_) | ServerFrame::Heartbeat => {}
                _ => {
                    kept_bytes += frame.len();
                    self.set_aside.push_back(frame);
                }
            }
        }
        Err(lost("the broker sent too much data before its response"))
    }

    /// Closes the connection after the broker has read all output.
    pub async fn close(mut self) -> Result<(), Closed> {
        let (code, reason) = (Code::OK, "OK");
        self.call(Request::Close { code, reason }).await.map(drop)
    }
}

async fn write(writer: &mut WriteHalf<Box<dyn Wire>>, output: &mut Vec<u8>) -> Result<(), Closed> {
    while !output.is_empty() {
        match writer.write(output).await.map_err(lost)? {
            0 => return Err(lost("the broker closed the connection")),
            written => drop(output.drain(..written)),
        }
    }
    writer.flush().await.map_err(lost)
}
