//! The Unix sockets of AMQP, the HTTP API and the metrics endpoint.

use super::KeySpec;
use crate::kind::Kind;

/// Connecting needs the permission to write, and no other one has a meaning for a socket.
const MODES: &[&str] = &["0600", "0660", "0666", "600", "660", "666"];

/// The keys below `$prefix`, which set `$service.unix`.
macro_rules! socket {
    ($prefix:literal, $service:ident) => {
        [
            KeySpec::used(
                concat!($prefix, ".unix.path"),
                "",
                Kind::Path(|c, path| c.$service.unix.path = Some(path)),
                "A [Unix socket](#unix-sockets) to listen on, besides the ports.",
            ),
            KeySpec::used(
                concat!($prefix, ".unix.mode"),
                "0600",
                Kind::OneOf(MODES, |c, mode| {
                    c.$service.unix.mode = u32::from_str_radix(mode, 8).unwrap_or_default();
                }),
                "The mode of the socket's file.",
            ),
        ]
    };
}

pub(super) const AMQP_KEYS: &[KeySpec] = &{
    let [path, mode] = socket!("listeners", net);
    let proxy_protocol = KeySpec::used(
        "listeners.unix.proxy_protocol",
        "false",
        Kind::Flag(|c, on| c.net.unix.proxy_protocol = on),
        "Every connection to the socket must begin with a PROXY header, which is believed.",
    );
    [path, mode, proxy_protocol]
};

pub(super) const HTTP_KEYS: &[KeySpec] = [
    socket!("management", management),
    socket!("prometheus", prometheus),
]
.as_flattened();
