//! Inter-node connections over the simulated network. A dead node sends and receives nothing more, even during the step in which it dies.

use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures_util::{Stream, stream};
use leveret::cluster::peer::wire::{DialFuture, PeerWire};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream};

/// The inter-node port of every node.
pub const PORT: u16 = 25672;

/// The number of writes to all inter-node connections. Each is one packet in the simulated network.
pub static PACKETS: AtomicU64 = AtomicU64::new(0);
/// The bytes in those packets.
pub static BYTES: AtomicU64 = AtomicU64::new(0);

struct KillableStream {
    stream: TcpStream,
    dead: Arc<AtomicBool>,
}

impl KillableStream {
    fn check_alive(&self) -> io::Result<()> {
        match self.dead.load(Ordering::Acquire) {
            true => Err(io::ErrorKind::ConnectionReset.into()),
            false => Ok(()),
        }
    }
}

impl AsyncRead for KillableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_alive()?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for KillableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_alive()?;
        let written = std::task::ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        PACKETS.fetch_add(1, Ordering::Relaxed);
        BYTES.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_alive()?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_alive()?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

thread_local! {
    /// The `dead` flag of each node incarnation, by the ID of its runtime.
    static LIVES: std::cell::RefCell<std::collections::BTreeMap<String, Arc<AtomicBool>>> =
        const { std::cell::RefCell::new(std::collections::BTreeMap::new()) };
    /// The `dead` flag of the incarnation that has last listened on each host.
    static LISTENERS: std::cell::RefCell<std::collections::BTreeMap<String, Arc<AtomicBool>>> =
        const { std::cell::RefCell::new(std::collections::BTreeMap::new()) };
    /// Two hosts whose names lead to each other.
    static SWAPPED: std::cell::RefCell<Option<[String; 2]>> = const { std::cell::RefCell::new(None) };
}

/// Lets the names of two hosts lead to each other, as outdated DNS records do. Open connections stay as they are.
pub fn swap_hosts(hosts: Option<[String; 2]>) {
    SWAPPED.set(hosts);
}

fn resolve(name: &str) -> String {
    SWAPPED.with_borrow(|swapped| match swapped {
        Some([one, other]) if one == name => other.clone(),
        Some([one, other]) if other == name => one.clone(),
        _ => name.to_owned(),
    })
}

fn runtime_id() -> String {
    tokio::runtime::Handle::current().id().to_string()
}

/// Registers the `dead` flag of the node that is starting in the current runtime.
pub fn register_node(dead: &Arc<AtomicBool>) {
    LIVES.with_borrow_mut(|flags| flags.insert(runtime_id(), Arc::clone(dead)));
}

/// Connects to a peer from the currently running node.
pub fn dial(address: String) -> DialFuture {
    let dead = LIVES.with_borrow(|flags| flags.get(&runtime_id()).cloned());
    Box::pin(async move {
        let (host, port) = address.split_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let (host, port): (_, u16) = (resolve(host), port.parse().map_err(io::Error::other)?);
        let dead = dead.unwrap_or_default();
        if dead.load(Ordering::Acquire) {
            return std::future::pending().await;
        }
        let stream = TcpStream::connect((host.clone(), port)).await;
        if stream.is_err() {
            // Delay the failure, so that fast retries do not exhaust the simulated host's ports.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        // The simulated network refuses connections across a cut link too. A real one drops them.
        let is_running = LISTENERS.with_borrow(|flags| {
            flags
                .get(&host)
                .is_some_and(|dead| !dead.load(Ordering::Acquire))
        });
        let stream = stream.map_err(|error| {
            if is_running {
                io::ErrorKind::TimedOut.into()
            } else {
                error
            }
        })?;
        Ok(PeerWire(Box::new(KillableStream { stream, dead })))
    })
}

/// Accepts connections from peers.
pub async fn listen(
    host: String,
    dead: Arc<AtomicBool>,
) -> io::Result<impl Stream<Item = io::Result<PeerWire>>> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    LISTENERS.with_borrow_mut(|flags| flags.insert(host, Arc::clone(&dead)));
    Ok(stream::unfold(listener, move |listener| {
        let dead = Arc::clone(&dead);
        async move {
            let accepted = listener.accept().await;
            let wire =
                accepted.map(|(stream, _)| PeerWire(Box::new(KillableStream { stream, dead })));
            Some((wire, listener))
        }
    }))
}
