//! The connections to the LDAP servers.
//!
//! A connection serves one request at a time, and every request starts with a bind, so no request inherits another's identity. A request
//! goes to the server that last worked, and to the next ones if that fails or uses up its share of the time limit.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ldap3::controls::{Assertion, RawControl};
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, Scope, SearchEntry, SearchResult};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use leveret_net::tls::TlsClient;
use leveret_runtime::Supervisor;

use crate::backend::{BackendRefusal, BackendResult};
use crate::chain::AuthSetupError;
use crate::settings::LdapSettings;

/// Result codes of RFC 4511.
const SUCCESS: u32 = 0;
const REFERRAL: u32 = 10;
const NO_SUCH_OBJECT: u32 = 32;
const INSUFFICIENT_ACCESS: u32 = 50;
const INVALID_DN_SYNTAX: u32 = 34;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const INVALID_CREDENTIALS: u32 = 49;
/// Some servers report a locked account with one of these two.
const CONSTRAINT_VIOLATION: u32 = 19;
const UNWILLING_TO_PERFORM: u32 = 53;

/// An open connection.
pub(super) struct LdapSession {
    ldap: Ldap,
    server: usize,
    logs_queries: bool,
    /// Whether the socket failed, as opposed to an operation that the server refused.
    is_broken: bool,
    /// Dropping it ends the task that drives the socket.
    _driver: tokio::sync::oneshot::Sender<()>,
}

impl LdapSession {
    fn broken(&mut self, error: &ldap3::LdapError) -> BackendRefusal {
        self.is_broken = true;
        BackendRefusal::failed(error)
    }

    /// Binds with a password, or anonymously if both are empty.
    pub async fn bind(&mut self, name: &str, password: &str) -> BackendResult<()> {
        let result = self
            .ldap
            .simple_bind(name, password)
            .await
            .map_err(|error| self.broken(&error))?;
        if self.logs_queries {
            tracing::info!(name, code = result.rc, "LDAP bind");
        }
        let reason = || format!("the bind as {name:?} ended with {result}");
        match result.rc {
            SUCCESS => Ok(()),
            INVALID_CREDENTIALS
            | INVALID_DN_SYNTAX
            | NO_SUCH_OBJECT
            | INAPPROPRIATE_AUTHENTICATION
            | CONSTRAINT_VIOLATION
            | UNWILLING_TO_PERFORM => Err(BackendRefusal::Denied(reason())),
            _ => Err(BackendRefusal::Failed(reason())),
        }
    }

    /// Like [`Self::search_if_visible`], but a missing or hidden base has no entries.
    pub async fn search(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attribute: Option<&str>,
    ) -> BackendResult<Vec<SearchEntry>> {
        let entries = self
            .search_if_visible(base, scope, filter, attribute)
            .await?;
        Ok(entries.unwrap_or_default())
    }

    /// Returns the matching entries, with the values of `attribute` only, or `None` if the base is missing, hidden, malformed or on
    /// another server.
    pub async fn search_if_visible(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attribute: Option<&str>,
    ) -> BackendResult<Option<Vec<SearchEntry>>> {
        self.search_unless(
            base,
            scope,
            filter,
            attribute,
            &[NO_SUCH_OBJECT, REFERRAL, INVALID_DN_SYNTAX],
        )
        .await
    }

    /// Returns an entry with the values of `attribute`, or `None` if this server does not show it, for whatever reason.
    pub async fn read_if_permitted(
        &mut self,
        dn: &str,
        filter: &str,
        attribute: Option<&str>,
    ) -> BackendResult<Option<SearchEntry>> {
        let hidden = [
            REFERRAL,
            NO_SUCH_OBJECT,
            INSUFFICIENT_ACCESS,
            UNWILLING_TO_PERFORM,
        ];
        let found = self
            .search_unless(dn, Scope::Base, filter, attribute, &hidden)
            .await?;
        Ok(found.and_then(|mut entries| entries.pop()))
    }

    /// Returns `None` if the result code is among `hidden`.
    async fn search_unless(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attribute: Option<&str>,
        hidden: &[u32],
    ) -> BackendResult<Option<Vec<SearchEntry>>> {
        let found = self
            .ldap
            .search(base, scope, filter, [attribute.unwrap_or("1.1")])
            .await;
        let SearchResult(entries, result) = found.map_err(|error| self.broken(&error))?;
        if self.logs_queries {
            tracing::info!(
                base,
                filter,
                code = result.rc,
                entries = entries.len(),
                "LDAP search"
            );
        }
        let reason = || format!("the search in {base:?} ended with {result}");
        match result.rc {
            SUCCESS => Ok(Some(
                entries.into_iter().map(SearchEntry::construct).collect(),
            )),
            code if hidden.contains(&code) => Ok(None),
            INVALID_DN_SYNTAX => Err(BackendRefusal::Denied(reason())),
            _ => Err(BackendRefusal::Failed(reason())),
        }
    }

    /// Returns the number of matching entries in a subtree, unless the search is incomplete or continues on another server.
    pub async fn count(&mut self, base: &str, filter: &str) -> BackendResult<Option<usize>> {
        let found = self
            .ldap
            .search(base, Scope::Subtree, filter, ["1.1"])
            .await;
        let SearchResult(entries, result) = found.map_err(|error| self.broken(&error))?;
        Ok((result.rc == SUCCESS && result.refs.is_empty()).then_some(entries.len()))
    }

    /// Returns whether the server confirms that an entry matches a valid filter (RFC 4528). That needs no right to read the entry.
    pub async fn confirms(&mut self, dn: &str, filter: &str) -> BackendResult<bool> {
        let assertion = RawControl {
            crit: true,
            ..Assertion::new(filter)
        };
        let ldap = self.ldap.with_controls(assertion);
        let found = ldap.search(dn, Scope::Base, filter, ["1.1"]).await;
        let SearchResult(_, result) = found.map_err(|error| self.broken(&error))?;
        Ok(result.rc == SUCCESS)
    }
}

pub(super) struct LdapPool {
    urls: Vec<String>,
    tls: Option<TlsClient>,
    /// The name for the TLS handshake, if it is not that of the server.
    server_name: Option<String>,
    use_starttls: bool,
    logs_queries: bool,
    /// Each server's share of a request's time limit.
    attempt_timeout: Duration,
    current: AtomicUsize,
    /// The most recently used connection is last.
    idle: Mutex<Vec<(LdapSession, Instant)>>,
    supervisor: Supervisor,
}

fn server_url(server: &str, settings: &LdapSettings) -> String {
    let scheme = if settings.use_tls { "ldaps" } else { "ldap" };
    match server.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("{scheme}://[{address}]:{}", settings.port),
        Err(_) if server.contains(':') => format!("{scheme}://{server}"),
        Err(_) => format!("{scheme}://{server}:{}", settings.port),
    }
}

impl LdapPool {
    pub fn new(
        settings: &LdapSettings,
        limit: Duration,
        supervisor: &Supervisor,
    ) -> Result<Self, AuthSetupError> {
        let servers = u32::try_from(settings.servers.len()).unwrap_or(u32::MAX);
        let no_servers = || {
            AuthSetupError::new(
                "auth_ldap.servers",
                "the LDAP backend needs at least one server",
            )
        };
        let tls = (settings.use_tls || settings.use_starttls)
            .then(|| settings.tls.client_config())
            .transpose();
        Ok(Self {
            urls: settings
                .servers
                .iter()
                .map(|server| server_url(server, settings))
                .collect(),
            tls: tls.map_err(|error| AuthSetupError::new("auth_ldap.ssl_options", error))?,
            server_name: settings
                .tls
                .files
                .server_name
                .clone()
                .filter(|name| name.parse::<std::net::IpAddr>().is_err()),
            use_starttls: settings.use_starttls,
            logs_queries: settings.logs_queries,
            // The last attempt ends just before the request does, so that its error names the server.
            attempt_timeout: limit
                .mul_f32(0.95)
                .checked_div(servers)
                .ok_or_else(no_servers)?,
            current: AtomicUsize::new(0),
            idle: Mutex::default(),
            supervisor: supervisor.clone(),
        })
    }

    pub fn close_idle(&self, longer_than: Duration) {
        self.idle
            .lock()
            .retain(|(_, since)| since.elapsed() < longer_than);
    }

    /// Runs `request` with `input` on a connection. It may run again on another one.
    pub async fn run<I: Sync, T>(
        &self,
        input: &I,
        request: for<'a> fn(&'a I, &'a mut LdapSession) -> BoxFuture<'a, BackendResult<T>>,
    ) -> BackendResult<T> {
        let (first, mut errors) = (self.current.load(Relaxed), Vec::new());
        for server in (0..self.urls.len()).map(|offset| (first + offset) % self.urls.len()) {
            let attempt = timeout(self.attempt_timeout, self.run_on(server, input, request)).await;
            let timed_out = |_| Err(BackendRefusal::timed_out(self.attempt_timeout));
            match attempt.unwrap_or_else(timed_out) {
                Err(BackendRefusal::Failed(error)) => {
                    errors.push(format!("{}: {error}", self.urls[server]))
                }
                result => {
                    if self.current.swap(server, Relaxed) != server && !errors.is_empty() {
                        tracing::warn!(
                            server = self.urls[server],
                            errors = errors.join("; "),
                            "switched to another LDAP server"
                        );
                    }
                    return result;
                }
            }
        }
        Err(BackendRefusal::Failed(errors.join("; ")))
    }

    async fn run_on<I: Sync, T>(
        &self,
        server: usize,
        input: &I,
        request: for<'a> fn(&'a I, &'a mut LdapSession) -> BoxFuture<'a, BackendResult<T>>,
    ) -> BackendResult<T> {
        let mut pooled = self.take_idle(server);
        loop {
            let (is_reused, mut session) = match pooled.take() {
                Some(session) => (true, session),
                None => (false, self.connect(server).await?),
            };
            let result = request(input, &mut session).await;
            match (session.is_broken, is_reused) {
                // The server may have closed the idle connection.
                (true, true) => continue,
                (true, false) => {}
                (false, _) => self.idle.lock().push((session, Instant::now())),
            }
            return result;
        }
    }

    /// Takes an idle connection to `server`, and closes those to other servers.
    fn take_idle(&self, server: usize) -> Option<LdapSession> {
        let mut idle = self.idle.lock();
        idle.retain(|(session, _)| session.server == server);
        idle.pop().map(|(session, _)| session)
    }

    async fn connect(&self, server: usize) -> BackendResult<LdapSession> {
        let mut settings = LdapConnSettings::new().set_starttls(self.use_starttls);
        if let Some(tls) = &self.tls {
            settings = settings.set_config(tls.current());
        }
        let opening = async {
            let mut url = self.urls[server].clone();
            if let Some((name, (scheme, address))) =
                self.server_name.as_ref().zip(url.split_once("://"))
            {
                // The library sends the host of the URL in the handshake, so it gets a socket that is already connected.
                let socket = tokio::net::TcpStream::connect(address).await?;
                settings = settings.set_std_stream(ldap3::StdStream::Tcp(socket.into_std()?));
                url = format!("{scheme}://{name}");
            }
            LdapConnAsync::with_settings(settings, &url)
                .await
                .map_err(std::io::Error::from)
        };
        let (connection, ldap) = leveret_net::tls::checked(opening)
            .await
            .map_err(BackendRefusal::failed)?;
        let (driver, dropped) = tokio::sync::oneshot::channel();
        self.supervisor
            .spawn_cancellable("LDAP connection", async move {
                tokio::select! {
                    _ = connection.drive() => {}
                    _ = dropped => {}
                }
            });
        Ok(LdapSession {
            ldap,
            server,
            logs_queries: self.logs_queries,
            is_broken: false,
            _driver: driver,
        })
    }
}
