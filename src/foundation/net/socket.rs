//! Listening sockets and their options.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tokio::net::TcpListener;

/// Idle time before the operating system sends the first TCP keepalive probe.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

/// Socket options (`tcp_listen_options`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketOptions {
    /// The maximum number of connections waiting to be accepted.
    pub backlog: u16,
    /// Whether to disable Nagle's algorithm.
    pub nodelay: bool,
    /// Whether to enable TCP keepalive, which detects dead peers.
    pub keepalive: bool,
    /// The kernel's send buffer size in bytes. `None` uses the system default.
    pub send_buffer: Option<u32>,
    /// The kernel's receive buffer size in bytes.
    pub receive_buffer: Option<u32>,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            backlog: 1024,
            nodelay: true,
            keepalive: false,
            send_buffer: None,
            receive_buffer: None,
        }
    }
}

/// A bound socket that refuses connections until it listens.
#[derive(Debug)]
pub struct ReservedPort {
    socket: Socket,
    backlog: u16,
}

impl ReservedPort {
    /// Returns the bound address, which differs from the requested one if that had port 0.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket
            .local_addr()?
            .as_socket()
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Starts to accept connections. Further calls return other handles of the same listener.
    ///
    /// # Errors
    /// Another socket has begun to listen on the address meanwhile.
    pub fn listen(&self) -> io::Result<TcpListener> {
        self.socket.listen(i32::from(self.backlog))?;
        TcpListener::from_std(self.socket.try_clone()?.into())
    }
}

/// Like [`reserve`], and listens at once.
///
/// # Errors
/// As [`reserve`].
pub fn bind(address: SocketAddr, options: &SocketOptions) -> io::Result<TcpListener> {
    reserve(address, options)?.listen()
}

/// Binds an address. The unspecified IPv6 address also accepts IPv4, and falls back to IPv4 only if the host has no IPv6.
///
/// # Errors
/// The address is in use, does not belong to this host, or is not permitted.
pub fn reserve(address: SocketAddr, options: &SocketOptions) -> io::Result<ReservedPort> {
    match bound(address, options) {
        Err(error) if address.is_ipv6() && address.ip().is_unspecified() && no_ipv6(&error) => {
            bound((Ipv4Addr::UNSPECIFIED, address.port()).into(), options)
        }
        other => other,
    }
}

fn no_ipv6(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code == Some(libc::EAFNOSUPPORT) || code == Some(libc::EADDRNOTAVAIL)
}

fn bound(address: SocketAddr, options: &SocketOptions) -> io::Result<ReservedPort> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Accepted sockets inherit these.
    if let Some(bytes) = options.send_buffer {
        socket.set_send_buffer_size(bytes as usize)?;
    }
    if let Some(bytes) = options.receive_buffer {
        socket.set_recv_buffer_size(bytes as usize)?;
    }
    if options.keepalive {
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(ReservedPort {
        socket,
        backlog: options.backlog,
    })
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
