//! The liveness probe behind `leveret check`, for container health checks. It needs no credentials and no other program.
//!
//! [`probe`] connects to each configured AMQP listener, sends the protocol header, and expects the first bytes of `connection.start`. It
//! does not log in, so the node logs nothing above debug level. All listeners together must respond within [`TIMEOUT`].
//!
//! The probe ignores quorum, because a partitioned node must not be restarted. `leveret check` also passes while the node starts.
//! `leveret check --ready` checks quorum too, over the control socket.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The time limit for all listeners together.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// A PROXY version 2 header with the `LOCAL` command, which keeps the connection's own addresses.
const PROXY_LOCAL: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
const HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// Frame type, channel and size, then class and method (AMQP 0-9-1, 4.2.3).
const RESPONSE_BYTES: usize = 11;
const METHOD_FRAME: u8 = 1;
/// Class 10, method 10.
const CONNECTION_START: [u8; 4] = [0, 10, 0, 10];

/// The reason why a probe failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// There is no listener to probe.
    #[error("no AMQP listener is configured")]
    NoListener,
    /// The connection failed or timed out.
    #[error("{at}: {error}")]
    Unreachable {
        /// The probed address.
        at: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The listener responded with something other than `connection.start`.
    #[error("{at}: the response is not connection.start")]
    NotAmqp {
        /// The probed address.
        at: SocketAddr,
    },
}

/// The listeners to probe, from the node's configuration.
#[derive(Clone, Copy, Debug)]
pub struct ProbeTargets<'a> {
    /// AMQP listeners.
    pub plain: &'a [SocketAddr],
    /// AMQP listeners with TLS. They are only checked for accepting TCP connections.
    pub tls: &'a [SocketAddr],
    /// Whether the listeners expect a PROXY header.
    pub proxy: bool,
}

/// Probes every listener within [`TIMEOUT`].
///
/// # Errors
/// The first listener that does not respond like a broker.
pub fn probe(targets: &ProbeTargets<'_>) -> Result<(), ProbeError> {
    if targets.plain.is_empty() && targets.tls.is_empty() {
        return Err(ProbeError::NoListener);
    }
    let deadline = Instant::now() + TIMEOUT;
    for listener in targets.plain {
        probe_listener(local_address(*listener), targets.proxy, deadline)?;
    }
    for listener in targets.tls {
        let at = local_address(*listener);
        let opened =
            remaining(deadline).and_then(|remaining| TcpStream::connect_timeout(&at, remaining));
        opened.map_err(|error| ProbeError::Unreachable { at, error })?;
    }
    Ok(())
}

/// Returns the address that reaches a listener from its own host: loopback if it is bound to all interfaces.
pub fn local_address(listener: SocketAddr) -> SocketAddr {
    let ip = match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        // `[::]` accepts IPv4 too, which also works on hosts without IPv6.
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listener.port())
}

fn probe_listener(at: SocketAddr, proxy: bool, deadline: Instant) -> Result<(), ProbeError> {
    match response(at, proxy, deadline) {
        Ok(response) if is_start(&response) => Ok(()),
        Ok(_) => Err(ProbeError::NotAmqp { at }),
        Err(error) => Err(ProbeError::Unreachable { at, error }),
    }
}

fn response(at: SocketAddr, proxy: bool, deadline: Instant) -> io::Result<[u8; RESPONSE_BYTES]> {
    let mut stream = TcpStream::connect_timeout(&at, remaining(deadline)?)?;
    stream.set_write_timeout(Some(remaining(deadline)?))?;
    if proxy {
        stream.write_all(PROXY_LOCAL)?;
    }
    stream.write_all(HEADER)?;
    let mut response = [0; RESPONSE_BYTES];
    let mut filled = 0;
    // A socket timeout applies to each read. Recompute it, so that a slow trickle of bytes cannot extend the deadline.
    while filled < RESPONSE_BYTES {
        stream.set_read_timeout(Some(remaining(deadline)?))?;
        match stream.read(&mut response[filled..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(timed_out()),
            Err(error) => return Err(error),
        }
    }
    Ok(response)
}

fn remaining(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() {
        return Err(timed_out());
    }
    Ok(remaining)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a response")
}

fn is_start(response: &[u8; RESPONSE_BYTES]) -> bool {
    let [kind, channel_high, channel_low, _, _, _, _, method @ ..] = *response;
    kind == METHOD_FRAME && (channel_high, channel_low) == (0, 0) && method == CONNECTION_START
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::thread;

    /// Starts a listener that reads the protocol header and sends `response`, for `times` clients.
    fn mock_listener(
        response: &'static [u8],
        times: usize,
    ) -> (SocketAddr, thread::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let thread = thread::spawn(move || {
            for _ in 0..times {
                let (mut stream, _) = listener.accept().unwrap();
                let mut header = [0; 8];
                stream.read_exact(&mut header).unwrap();
                assert_eq!(&header, HEADER);
                stream.write_all(response).unwrap();
            }
        });
        (at, thread)
    }

    fn plain_targets(plain: &[SocketAddr]) -> ProbeTargets<'_> {
        ProbeTargets {
            plain,
            tls: &[],
            proxy: false,
        }
    }

    const START: &[u8] = &[1, 0, 0, 0, 0, 1, 0, 0, 10, 0, 10, 0, 9];

    #[test]
    fn listener_that_sends_connection_start_is_healthy() {
        let (at, thread) = mock_listener(START, 2);
        probe(&plain_targets(&[at, at])).unwrap();
        thread.join().unwrap();
    }

    #[test]
    fn wildcard_address_is_probed_on_loopback() {
        let (at, thread) = mock_listener(START, 1);
        probe(&plain_targets(&[SocketAddr::new(
            Ipv4Addr::UNSPECIFIED.into(),
            at.port(),
        )]))
        .unwrap();
        thread.join().unwrap();
        assert_eq!(
            local_address("[::]:1".parse().unwrap()),
            "127.0.0.1:1".parse().unwrap()
        );
        let named = "10.1.2.3:4".parse().unwrap();
        assert_eq!(local_address(named), named);
    }

    #[test]
    fn proxy_header_is_sent_first_if_configured() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let thread = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut received = [0; PROXY_LOCAL.len() + HEADER.len()];
            stream.read_exact(&mut received).unwrap();
            stream.write_all(START).unwrap();
            received
        });
        let plain = [at];
        let targets = ProbeTargets {
            proxy: true,
            ..plain_targets(&plain)
        };
        probe(&targets).unwrap();
        let received = thread.join().unwrap();
        assert_eq!(&received[..PROXY_LOCAL.len()], PROXY_LOCAL);
    }

    #[test]
    fn other_protocol_or_truncated_response_fails() {
        let (at, thread) = mock_listener(b"AMQP\x00\x00\x09\x01....", 1);
        assert!(matches!(
            probe(&plain_targets(&[at])),
            Err(ProbeError::NotAmqp { .. })
        ));
        thread.join().unwrap();
        let (at, thread) = mock_listener(&START[..9], 1);
        assert!(matches!(
            probe(&plain_targets(&[at])),
            Err(ProbeError::Unreachable { .. })
        ));
        thread.join().unwrap();
    }

    #[test]
    fn closed_port_or_missing_listener_fails() {
        let closed = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = closed.local_addr().unwrap();
        drop(closed);
        assert!(matches!(
            probe(&plain_targets(&[at])),
            Err(ProbeError::Unreachable { .. })
        ));
        assert!(matches!(
            probe(&plain_targets(&[])),
            Err(ProbeError::NoListener)
        ));
    }

    #[test]
    fn unresponsive_listener_times_out() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = silent.local_addr().unwrap();
        let error =
            probe_listener(at, false, Instant::now() + Duration::from_millis(50)).unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
        let error = probe_listener(at, false, Instant::now()).unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
    }
}
