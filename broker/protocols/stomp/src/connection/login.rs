//! CONNECT: the version, the heartbeats, the login and the virtual host.

use leveret_node::session::{Credentials, Fault, Heartbeats, Lifecycle, Negotiated, OpenError};
use leveret_topology::{Compatibility, Name};

use super::{CHANNEL, Connection, Step};
use crate::error::{Error, Result, fatal, invalid_header, shown};
use crate::frame::{Frame, Version, parse};
use crate::writer::Writer;

/// The shortest heartbeat interval, as in RabbitMQ.
const HEARTBEAT_MS_MIN: u64 = 1000;
/// Intervals without input after which a client counts as gone.
const MISSED_HEARTBEATS: u64 = 2;

pub(super) fn protocol_name(writer: &Writer) -> &'static str {
    let name = ["Web STOMP 1-0", "Web STOMP 1-1", "Web STOMP 1-2"][writer.version as usize];
    if writer.is_web {
        name
    } else {
        name.trim_start_matches("Web ")
    }
}

fn version(frame: &Frame) -> Result<Version> {
    let accepted = frame
        .get("accept-version")
        .unwrap_or(b"1.0")
        .split(|it| *it == b',');
    let is_accepted = |name: &str| {
        accepted
            .clone()
            .any(|it| it.trim_ascii() == name.as_bytes())
    };
    match Version::ALL
        .into_iter()
        .rfind(|(_, name)| is_accepted(name))
    {
        Some((version, _)) => Ok(version),
        None => Err(fatal(
            "Version mismatch",
            "Supported versions are 1.0,1.1,1.2\n",
        )),
    }
}

fn heartbeats(frame: &Frame) -> Result<Heartbeats> {
    let parts = frame
        .get("heart-beat")
        .unwrap_or(b"0,0")
        .splitn(2, |it| *it == b',');
    let mut intervals = parts.map_while(parse::<u32>).map(|ms| match ms {
        0 => 0,
        ms => u64::from(ms).max(HEARTBEAT_MS_MIN),
    });
    let (Some(receive_ms), Some(send_ms)) = (intervals.next(), intervals.next()) else {
        return Err(invalid_header(
            "heart-beat",
            "two numbers with a comma between them",
        ));
    };
    Ok(Heartbeats {
        send_ms,
        timeout_ms: receive_ms * MISSED_HEARTBEATS,
    })
}

fn bad_connect(fault: &Fault, detail: &str) -> Error {
    if fault.waits {
        Error::Waits
    } else {
        fatal("Bad CONNECT", detail)
    }
}

impl Connection {
    /// Translates CONNECT. An implicit one has no command, and gets no answer.
    pub(super) fn connect(&mut self, frame: &Frame) -> Result {
        if self.lifecycle != Lifecycle::Handshake {
            return Err(fatal(
                "Illegal command",
                "The client has already logged in.\n",
            ));
        }
        self.writer.version = version(frame)?;
        self.writer.mode = Compatibility::of_version(self.client.rabbitmq_version());
        self.heartbeats = heartbeats(frame)?;
        self.client.login.set_protocol(protocol_name(&self.writer));
        let header = |name| match self.writer.version {
            Version::V1_0 => frame.get(name).map(<[u8]>::trim_ascii_start),
            _ => frame.get(name),
        };
        let text = |name| header(name).map(|it| String::from_utf8_lossy(it).into_owned());
        let anonymous = self
            .writer
            .settings
            .anonymous_login(leveret_config::Protocol::Stomp);
        let prefers_http_login =
            self.writer.mode.stomp_prefers_http_login && self.http_login.is_some();
        // A token needs no user name.
        let login = match (text("login"), header("passcode")) {
            _ if prefers_http_login => self.http_login.take(),
            (None, None) => self.http_login.take(),
            // The default passcode is that of the default user.
            (Some(user), None) if anonymous.is_some_and(|it| it.0 == user) => None,
            (user, secret) => Some((user.unwrap_or_default(), secret.unwrap_or_default().into())),
        };
        let vhost =
            text("host").unwrap_or_else(|| self.writer.settings.stomp.default_vhost.clone());
        let is_answered = !frame.command.is_empty();
        self.steps.extend([
            Step::LogIn(login, vhost.as_str().into()),
            Step::Open(vhost.into()),
            Step::Start { is_answered },
        ]);
        Ok(())
    }

    pub(super) fn log_in(&mut self, login: Option<&(String, Vec<u8>)>, vhost: &str) -> Result {
        let has_certificate = self
            .client
            .login
            .peer()
            .is_some_and(|it| it.certificate_name.is_some());
        let (mechanism, credentials) = match login.cloned() {
            Some((user, secret)) => ("PLAIN", Credentials::Secret(user, secret)),
            None if has_certificate && self.writer.settings.stomp.ssl_cert_login => {
                ("EXTERNAL", Credentials::Certificate)
            }
            None => ("ANONYMOUS", Credentials::Anonymous),
        };
        // As in RabbitMQ, a login with a certificate names no virtual host.
        if !matches!(credentials, Credentials::Certificate) {
            self.client.login.announce(vhost, None);
        }
        self.client.log_in(mechanism, credentials).map_err(|fault| {
            let user =
                login.map(|it| format!("Access refused for user '{}'", shown(it.0.as_bytes())));
            bad_connect(&fault, user.as_ref().unwrap_or(&fault.text))
        })
    }

    pub(super) fn open(&mut self, vhost: Name) -> Result {
        let heartbeat_s = self.heartbeats.timeout_ms / MISSED_HEARTBEATS / 1000;
        let negotiated = Negotiated {
            client_properties: Some(r#"{"product":"STOMP client"}"#),
            channel_max: 1,
            frame_max: self.writer.settings.stomp.max_frame_size,
            heartbeat_s: heartbeat_s.try_into().unwrap_or(u16::MAX),
            cancel_notify: true,
            ..Negotiated::default()
        };
        let denied = format!("Virtual host '{}' access denied", shown(vhost.as_bytes()));
        self.client
            .open_vhost(vhost, &negotiated)
            .map_err(|error| match error {
                OpenError::Denied(fault) => bad_connect(&fault, &denied),
                OpenError::Unavailable(fault) => bad_connect(&fault, &fault.text),
            })
    }

    /// Opens the channel, and sends CONNECTED.
    pub(super) fn start(&mut self, is_answered: bool) -> Result {
        let mut channel = self.client.open_channel(CHANNEL)?;
        channel.select_confirms()?;
        self.prefetch = self.client.config().queues.default_prefetch.count;
        self.channels = [None, Some(Box::new(channel))];
        self.lifecycle = Lifecycle::Open;
        if is_answered {
            let Heartbeats {
                send_ms,
                timeout_ms,
            } = self.heartbeats;
            let intervals = format!("{send_ms},{}", timeout_ms / MISSED_HEARTBEATS);
            let server = format!("RabbitMQ/{}", self.client.rabbitmq_version());
            let session = self.writer.session_id.clone();
            let mut headers = vec![
                (
                    "version",
                    Version::ALL[self.writer.version as usize].1.as_bytes(),
                ),
                ("session", session.as_bytes()),
                ("heart-beat", intervals.as_bytes()),
            ];
            if !self.writer.settings.stomp.hide_server_info {
                headers.push(("server", server.as_bytes()));
            }
            self.writer.frame("CONNECTED", &headers, b"");
        }
        Ok(())
    }
}
