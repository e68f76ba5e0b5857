//! Temporary switches for comparing optimisations within one process. With `LEVERET_TUNE` set, a
//! datagram `index=value ...` to the socket `$LEVERET_TUNE.PID` sets them.

use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static VALUES: [AtomicU64; 24] = [const { AtomicU64::new(u64::MAX) }; 24];
/// Operations that clients have submitted.
pub static SUBMITTED: AtomicU64 = AtomicU64::new(0);

/// The value of a switch.
pub fn get(index: usize, default: u64) -> u64 {
    match VALUES[index].load(Relaxed) {
        u64::MAX => default,
        value => value,
    }
}

/// Starts the thread that sets the switches.
pub fn listen() {
    let Ok(path) = std::env::var("LEVERET_TUNE") else {
        return;
    };
    let Ok(socket) = UnixDatagram::bind(format!("{path}.{}", std::process::id())) else {
        return;
    };
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            VALUES.iter().for_each(|v| v.store(u64::MAX, Relaxed));
            let text = String::from_utf8_lossy(&buffer[..length]);
            for (index, value) in text.split(' ').filter_map(|pair| pair.split_once('=')) {
                if let (Ok(index), Ok(value)) = (index.parse::<usize>(), value.parse()) {
                    VALUES[index % VALUES.len()].store(value, Relaxed);
                }
            }
            let _ = socket.send_to_addr(SUBMITTED.load(Relaxed).to_string().as_bytes(), &from);
        }
    });
}
