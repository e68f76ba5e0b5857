//! The server of the shovels that post to a URL. It runs on the clients' machine.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use leveret_host::net::{TcpListener, TcpStream};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::network;
use crate::world::{CLIENTS, World};

const PORT: u16 = 8080;

pub(crate) fn url() -> String {
    format!("http://n{CLIENTS}:{PORT}/hook")
}

/// Starts the server. `answer` gives the status for a body, or `None` to close the connection.
pub(crate) fn start(world: &World, answer: impl AsyncFn(Vec<u8>) -> Option<u16> + 'static) {
    let answer = Rc::new(answer);
    let spawner = world.clone();
    world.spawn(async move {
        let address = SocketAddr::new(network::ip(CLIENTS), PORT);
        let listener = TcpListener::bind(address, 64, |_| Ok(())).expect("a free port");
        while let Ok((stream, _)) = listener.accept().await {
            let answer = Rc::clone(&answer);
            spawner.spawn(async move {
                let mut stream = BufReader::new(stream);
                let (_, body) = read_request(&mut stream).await?;
                let Some(status) = answer(body).await else {
                    return Ok(());
                };
                let response = format!("HTTP/1.1 {status} -\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await
            });
        }
    });
}

/// Reads the head and the body of a request.
pub(crate) async fn read_request(
    stream: &mut BufReader<TcpStream>,
) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    if !head.ends_with("\r\n\r\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut lines = head.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |text| text.parse().expect("a length"))];
    stream.read_exact(&mut body).await?;
    Ok((head, body))
}
