//! Notifies systemd of readiness, reloads, shutdown and liveness, using the sd_notify protocol.
//!
//! Each message is one datagram to `NOTIFY_SOCKET`. Without that variable, nothing is sent. Failed sends are not retried, because systemd
//! has its own timeouts.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The time by which each progress notification extends the startup timeout.
const START_GRACE: Duration = Duration::from_secs(60);
/// A send waits while the receiver's queue is full, but not for longer than this.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to systemd's notification socket, if there is one.
#[derive(Debug)]
pub struct Systemd {
    socket: Option<(UnixDatagram, SocketAddr)>,
    watchdog: Option<Duration>,
}

impl Systemd {
    /// Reads the socket address and the watchdog settings from the environment.
    #[must_use]
    pub fn new(env: &dyn Fn(&str) -> Option<String>, pid: u32) -> Self {
        let socket = env("NOTIFY_SOCKET").and_then(|name| {
            let address = match name.strip_prefix('@') {
                Some(name) => abstract_address(name),
                None => SocketAddr::from_pathname(&name),
            };
            let socket = UnixDatagram::unbound().ok()?;
            socket.set_write_timeout(Some(SEND_TIMEOUT)).ok()?;
            Some((socket, address.ok()?))
        });
        let for_this_process = env("WATCHDOG_PID").is_none_or(|id| id == pid.to_string());
        let timeout_us = env("WATCHDOG_USEC").and_then(|text| text.parse().ok());
        let timeout_us =
            timeout_us.filter(|timeout_us| *timeout_us > 0 && for_this_process && socket.is_some());
        Self {
            socket,
            watchdog: timeout_us.map(Duration::from_micros),
        }
    }

    /// Returns the interval between watchdog pings, which is half of systemd's timeout.
    #[must_use]
    pub fn watchdog(&self) -> Option<Duration> {
        self.watchdog.map(|wait| wait / 2)
    }

    fn notify(&self, text: &str) {
        let Some((socket, address)) = &self.socket else {
            return;
        };
        if let Err(error) = socket.send_to_addr(text.as_bytes(), address) {
            tracing::debug!(%error, "could not notify systemd");
        }
    }

    /// Reports that startup is in progress, and extends its timeout. Also pings the watchdog, which is already active during a restart
    /// inside the process.
    pub fn starting(&self) {
        let grace = START_GRACE.as_micros();
        self.notify(&format!(
            "STATUS=Startup in progress\nEXTEND_TIMEOUT_USEC={grace}\nWATCHDOG=1"
        ));
    }

    /// Reports that the node accepts clients.
    pub fn ready(&self) {
        self.notify("READY=1\nSTATUS=Serving");
    }

    /// Ends the start of the service, although the node accepts clients only when its peers have started.
    pub fn awaiting_founders(&self) {
        self.notify("READY=1\nSTATUS=Waiting for the other nodes of its list\nWATCHDOG=1");
    }

    /// Reports that the configuration is being reloaded. Call [`Self::ready`] afterwards.
    pub fn reloading(&self) {
        let now = monotonic_microseconds();
        self.notify(&format!(
            "RELOADING=1\nMONOTONIC_USEC={now}\nSTATUS=Reloading"
        ));
    }

    /// Reports that shutdown has begun.
    pub fn stopping(&self) {
        self.notify("STOPPING=1\nSTATUS=Stopping");
    }

    /// Pings the watchdog.
    pub fn alive(&self) {
        self.notify("WATCHDOG=1");
    }
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    SocketAddr::from_abstract_name(name)
}

/// Abstract socket addresses exist only on Linux.
#[cfg(not(target_os = "linux"))]
fn abstract_address(_name: &str) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Reads `CLOCK_MONOTONIC`, which systemd compares with. Unlike the uptime, it does not advance during suspend.
fn monotonic_microseconds() -> u128 {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).map_or(0, |now| now.as_micros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    fn receive(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 256];
        let count = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..count]).into_owned()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn notifies_path_and_abstract_sockets() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let abstract_name = format!("leveret-test-{}", std::process::id());
        let by_path = UnixDatagram::bind(&path).unwrap();
        let address = abstract_address(&abstract_name).unwrap();
        let by_name = UnixDatagram::bind_addr(&address).unwrap();
        for (socket, name) in [
            (by_path, path.display().to_string()),
            (by_name, format!("@{abstract_name}")),
        ] {
            let env = |key: &str| (key == "NOTIFY_SOCKET").then(|| name.clone());
            let systemd = Systemd::new(&env, 1);
            systemd.ready();
            assert_eq!(receive(&socket), "READY=1\nSTATUS=Serving");
            systemd.reloading();
            assert!(receive(&socket).starts_with("RELOADING=1\nMONOTONIC_USEC="));
            systemd.alive();
            assert_eq!(receive(&socket), "WATCHDOG=1");
        }
    }

    #[test]
    fn watchdog_interval_is_half_the_timeout_and_only_for_this_process() {
        for (usec, pid, want) in [
            (Some("30000000"), None, Some(15)),
            (Some("30000000"), Some("7"), Some(15)),
            (Some("30000000"), Some("8"), None),
            (Some("0"), None, None),
            (Some("x"), None, None),
            (None, None, None),
        ] {
            let env = |key: &str| match key {
                "NOTIFY_SOCKET" => Some("/nowhere".to_owned()),
                "WATCHDOG_USEC" => usec.map(str::to_owned),
                "WATCHDOG_PID" => pid.map(str::to_owned),
                _ => None,
            };
            let due = Systemd::new(&env, 7).watchdog();
            assert_eq!(due, want.map(Duration::from_secs), "{usec:?} {pid:?}");
        }
    }

    #[test]
    fn without_systemd_nothing_happens() {
        let systemd = Systemd::new(&|_| None, 1);
        systemd.ready();
        assert_eq!(systemd.watchdog(), None);
    }
}
