//! The differential test's connections.
//!
//! A thread reads each socket all the time, so that a broker never waits for the test to read. There are no heartbeats and no TLS.

use std::io::{self, ErrorKind, Read};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use raw_amqp::method::Properties;
use raw_amqp::value::Arg;
use raw_amqp::{Blocking, Login, Stream};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);

/// An open connection.
pub type Client = raw_amqp::Client<DrainedSocket>;

/// A broker's address, credentials and virtual host.
#[derive(Clone, Debug)]
pub struct Address {
    /// `host:port`
    pub socket: String,
    /// The name of an administrator.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The virtual host.
    pub vhost: String,
}

impl Address {
    /// Parses `amqp://user:password@host:port/vhost,vhost…` into one address for each virtual host.
    ///
    /// # Errors
    /// If the URL has another form.
    pub fn parse_all(url: &str) -> Result<Vec<Self>, String> {
        let bad = || format!("not amqp://user:password@host:port/vhost,…: {url}");
        let rest = url.strip_prefix("amqp://").ok_or_else(bad)?;
        let (login, rest) = rest.split_once('@').ok_or_else(bad)?;
        let (user, password) = login.split_once(':').ok_or_else(bad)?;
        let (socket, vhosts) = rest.split_once('/').ok_or_else(bad)?;
        let address = |vhost: &str| Self {
            socket: socket.into(),
            user: user.into(),
            password: password.into(),
            vhost: vhost.replace("%2f", "/"),
        };
        Ok(vhosts.split(',').map(address).collect())
    }

    /// Connects and opens the virtual host.
    ///
    /// # Errors
    /// If the connection fails. The error includes the broker's reply, if any.
    pub fn connect(&self) -> Result<Client, String> {
        let socket = DrainedSocket::connect(&self.socket).map_err(|error| error.to_string())?;
        let login = Login {
            user: &self.user,
            password: &self.password,
            vhost: &self.vhost,
            capabilities: &[
                ("consumer_cancel_notify", true),
                ("connection.blocked", true),
                ("authentication_failure_close", true),
            ],
            heartbeat_seconds: 0,
        };
        Client::open_within(socket, &login, HANDSHAKE_TIMEOUT)
    }
}

/// A socket whose input a thread collects.
pub struct DrainedSocket {
    socket: TcpStream,
    chunks: Receiver<Vec<u8>>,
    deadline: Instant,
}

impl DrainedSocket {
    fn connect(address: &str) -> io::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        let mut reading = socket.try_clone()?;
        let (sender, chunks) = channel();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 * 1024];
            loop {
                match reading.read(&mut buffer) {
                    Ok(count @ 1..) if sender.send(buffer[..count].to_vec()).is_ok() => {}
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    _ => break,
                }
            }
        });
        Ok(Self {
            socket,
            chunks,
            deadline: Instant::now(),
        })
    }
}

impl Stream for DrainedSocket {
    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.socket.send(bytes)
    }

    async fn receive(&mut self, input: &mut Vec<u8>) -> io::Result<usize> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let chunk = match self.chunks.recv_timeout(left) {
            Ok(chunk) => chunk,
            Err(RecvTimeoutError::Timeout) => return Err(ErrorKind::TimedOut.into()),
            Err(RecvTimeoutError::Disconnected) => return Ok(0),
        };
        input.extend(&chunk);
        Ok(chunk.len())
    }
}

impl Blocking for DrainedSocket {
    fn set_timeout(&mut self, timeout: Duration) {
        self.deadline = Instant::now() + timeout;
    }
}

impl Drop for DrainedSocket {
    fn drop(&mut self) {
        // The socket may be closed already.
        drop(self.socket.shutdown(Shutdown::Both));
    }
}

/// Sorts the headers by name, keeps the first of each name, and removes an empty table.
pub fn sort_headers(properties: &mut Properties) {
    if let Some(headers) = properties.headers_mut() {
        headers.sort_by(|(left, _), (right, _)| left.cmp(right));
        headers.dedup_by(|(left, _), (right, _)| left == right);
    }
    properties
        .0
        .retain(|(_, arg)| !matches!(arg, Arg::Table(table) if table.is_empty()));
}
