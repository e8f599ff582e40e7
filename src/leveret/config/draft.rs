//! The configuration while its sources are being read, and the final step that combines related keys.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::bucket::BucketDraft;
use super::keys::auth::AuthDraft;
use super::keys::declarations::DeclarationsDraft;
use super::keys::defaults::VhostDefaultsDraft;
use super::keys::network::{AMQP, HTTP, MANAGEMENT, PROMETHEUS};
use super::keys::users::name_from;
use super::keys::{Numbered, logs};
use super::otlp::OtlpDraft;
use super::protocols::ProtocolsDraft;
use super::secret::Passphrase;
use super::value::{self, Expected};
use super::{
    ANY, Config, HTTP_PORT, HTTP_TLS_PORT, MANAGEMENT_PORT, MANAGEMENT_TLS_PORT, PROMETHEUS_PORT,
    PROMETHEUS_TLS_PORT, cluster,
};
use leveret_management::PasswordRule;
use leveret_net::tls::{AlternativeName, TlsOptions, TlsVersion};

/// A partly read configuration. [`Self::finish`] turns it into a [`Config`].
#[derive(Debug)]
pub struct ConfigDraft {
    /// The values read so far.
    pub config: Config,
    pub(super) listeners: BTreeMap<String, String>,
    pub(super) no_listeners: bool,
    pub(super) ignores_rabbitmq_data: bool,
    pub(super) tls_listeners: BTreeMap<String, String>,
    pub(super) mechanisms: Numbered<Option<String>>,
    /// TLS settings, indexed by [`AMQP`], [`MANAGEMENT`], [`PROMETHEUS`] and [`HTTP`], followed by those of the web plugins.
    pub(super) tls: [TlsDraft; 7],
    pub(super) protocols: ProtocolsDraft,
    /// HTTP listener settings, indexed like `tls`. The AMQP element is unused.
    pub(super) web: [HttpListenerDraft; 4],
    pub(super) anonymous: (Option<String>, Option<String>),
    pub(super) name_from: (String, AlternativeName, usize),
    pub(super) tags_configured: bool,
    pub(super) rules: VhostDefaultsDraft,
    pub(super) declarations: DeclarationsDraft,
    pub(super) log: logs::LogFileDraft,
    pub(super) otlp: OtlpDraft,
    pub(super) bucket: BucketDraft,
    pub(super) auth: AuthDraft,
    /// The credential validator: backend name, minimum length and pattern.
    pub(super) validator: (String, u64, String),
    /// The passphrase that decrypts encrypted values.
    pub(super) passphrase: Passphrase,
    pub(super) cluster: cluster::ClusterDraft,
    /// The bind address of listeners that specify only a port.
    pub node_ip: IpAddr,
    /// The AMQP port if no listener is configured.
    pub node_port: u16,
    /// Whether `enabled_plugins` omits the management and the Prometheus plugin.
    pub left_out: [bool; 2],
    /// Whether the trust store has a directory, or `enabled_plugins` lists it.
    pub(super) has_trust_store: bool,
    /// The certificates of each `cacerts` key by its name, for `amqp_client` and for `amqp10_client`.
    pub(super) link_authorities: [BTreeMap<String, Vec<Vec<u8>>>; 2],
}

/// One listener's TLS settings, as read from the sources.
#[derive(Debug, Default)]
pub(super) struct TlsDraft {
    pub options: TlsOptions,
    pub versions: BTreeMap<String, Option<TlsVersion>>,
    pub ciphers: BTreeMap<String, Option<String>>,
}

/// Port and address of an HTTP listener, without and with TLS.
#[derive(Debug, Default)]
pub(super) struct HttpListenerDraft {
    pub plain: (Option<u16>, Option<IpAddr>),
    pub tls: (Option<u16>, Option<IpAddr>),
    /// Disables the listener without TLS.
    pub no_plain: bool,
    /// Applies the plain listener's port and address to the TLS listener instead.
    pub plain_is_tls: bool,
}

/// An invalid key, and a description of the expected value.
pub type InvalidKey = (&'static str, Expected);

impl TlsDraft {
    fn finish(mut self, key: &'static str) -> Result<TlsOptions, InvalidKey> {
        let configured = (!self.versions.is_empty(), !self.ciphers.is_empty());
        self.options.versions = self.versions.into_values().flatten().collect();
        self.options.ciphers = self.ciphers.into_values().flatten().collect();
        if configured.0 && self.options.versions.is_empty() {
            return Err((
                key,
                "at least one of the versions tlsv1.2 and tlsv1.3".to_owned(),
            ));
        }
        if configured.1 && self.options.ciphers.is_empty() {
            return Err((key, "at least one supported cipher suite".to_owned()));
        }
        Ok(self.options)
    }
}

impl HttpListenerDraft {
    /// Returns the listener addresses without and with TLS.
    fn finish(
        mut self,
        tls: &TlsOptions,
        (any, ports): (IpAddr, [u16; 2]),
    ) -> [Option<SocketAddr>; 2] {
        if self.plain_is_tls {
            let (port, ip) = std::mem::take(&mut self.plain);
            self.tls = (self.tls.0.or(port).or(Some(ports[0])), self.tls.1.or(ip));
        }
        let use_tls = *tls != TlsOptions::default() || self.tls != (None, None);
        let plain = self.plain != (None, None) || !use_tls;
        let at = |(port, ip): (Option<u16>, Option<IpAddr>), default_port| {
            SocketAddr::new(ip.unwrap_or(any), port.unwrap_or(default_port))
        };
        [
            (plain && !self.no_plain).then(|| at(self.plain, ports[0])),
            use_tls.then(|| at(self.tls, ports[1])),
        ]
    }
}

impl ConfigDraft {
    /// Creates a draft with the default values.
    #[must_use]
    pub fn new(node_name: String) -> Self {
        let guest = || Some("guest".to_owned());
        Self {
            config: Config {
                node_name,
                ..Config::default()
            },
            listeners: BTreeMap::new(),
            no_listeners: false,
            ignores_rabbitmq_data: false,
            tls_listeners: BTreeMap::new(),
            mechanisms: BTreeMap::new(),
            tls: Default::default(),
            protocols: ProtocolsDraft::default(),
            web: Default::default(),
            anonymous: (guest(), guest()),
            name_from: (String::new(), AlternativeName::default(), 0),
            tags_configured: false,
            rules: VhostDefaultsDraft::default(),
            declarations: DeclarationsDraft::default(),
            log: logs::LogFileDraft::default(),
            otlp: OtlpDraft::default(),
            bucket: BucketDraft::default(),
            auth: AuthDraft::default(),
            validator: (String::new(), 1, String::new()),
            passphrase: Passphrase::new(""),
            cluster: cluster::ClusterDraft::default(),
            node_ip: ANY,
            node_port: super::AMQP_PORT,
            left_out: [false; 2],
            has_trust_store: false,
            link_authorities: Default::default(),
        }
    }

    /// Combines related keys and returns the configuration.
    ///
    /// # Errors
    /// A check across several keys failed: no mechanism is left to offer, peers have no secret, or TLS settings are incomplete.
    pub fn finish(mut self) -> Result<Config, InvalidKey> {
        if self.config.sms.lacks_url() {
            return Err((
                "leveret.sms.url",
                "the gateway's URL, because other leveret.sms keys are set".to_owned(),
            ));
        }
        let (ip, port) = (self.node_ip, self.node_port);
        let cluster = self.cluster.finish(&self.config.node_name, ip, port);
        self.config.cluster = cluster.map_err(|expected| ("leveret.cluster.secret", expected))?;
        let accepted = &self.config.cluster.accepted_secret;
        if !accepted.is_empty() && *accepted == self.config.cluster_with_default_listener().secret {
            let expected = "a secret that differs from the node's own; \
                            if RABBITMQ_ERLANG_COOKIE is set, it overrides leveret.cluster.secret";
            return Err(("leveret.cluster.accepted_secret", expected.to_owned()));
        }
        let role = self.config.cluster.check_role();
        role.map_err(|expected| ("leveret.cluster.role", expected))?;
        let addresses = |named: &BTreeMap<String, String>| {
            let named = named.values();
            let mut all: Vec<_> = named.filter_map(|v| value::address(v, ip).ok()).collect();
            all.dedup();
            all
        };
        // As in RabbitMQ, `listeners.tcp = none` overrides every `listeners.tcp.*` key.
        self.config.listeners = if self.no_listeners {
            Vec::new()
        } else if self.listeners.is_empty() {
            vec![SocketAddr::new(ip, port)]
        } else {
            addresses(&self.listeners)
        };
        self.config.tls_listeners = addresses(&self.tls_listeners);
        // If AMQP takes only local clients, so does every listener without an address of its own.
        let amqp_ips = self
            .config
            .listeners
            .iter()
            .chain(&self.config.tls_listeners)
            .map(SocketAddr::ip);
        let loopback = amqp_ips
            .clone()
            .min()
            .filter(|_| amqp_ips.clone().all(|ip| ip.is_loopback()));
        let any = loopback.unwrap_or(ANY);
        let [
            amqp,
            management,
            prometheus,
            http,
            web_mqtt,
            web_stomp,
            web_amqp,
        ] = self.tls;
        self.config.tls = amqp.finish("ssl_options")?;
        self.config.tls.verify |= self.has_trust_store;
        self.config.tls.require |= self.has_trust_store;
        self.config.management_tls = management.finish("management.ssl")?;
        self.config.prometheus_tls = prometheus.finish("prometheus.ssl")?;
        self.config.http_tls = http.finish("leveret.http.ssl")?;
        let node_tls = || self.config.tls.clone();
        let tls = [
            node_tls(),
            node_tls(),
            web_mqtt.finish("web_mqtt.ssl")?,
            web_stomp.finish("web_stomp.ssl")?,
            web_amqp.finish("web_amqp.ssl")?,
            node_tls(),
        ];
        self.protocols.finish(
            &mut self.config.protocols,
            tls,
            [loopback.unwrap_or(ip), any],
            self.config.session.max_message_size,
        )?;
        let [_, web_management, web_prometheus, web_http] = self.web;
        let ports = [MANAGEMENT_PORT, MANAGEMENT_TLS_PORT];
        self.config.management = web_management.finish(&self.config.management_tls, (any, ports));
        let ports = [PROMETHEUS_PORT, PROMETHEUS_TLS_PORT];
        self.config.prometheus = web_prometheus.finish(&self.config.prometheus_tls, (any, ports));
        self.config.http_named = web_http.plain != (None, None);
        let ports = [HTTP_PORT, HTTP_TLS_PORT];
        self.config.http = web_http.finish(&self.config.http_tls, (any, ports));
        let [no_management, no_prometheus] = self.left_out;
        if no_management {
            self.config.management = [None, None];
        }
        if no_prometheus {
            self.config.prometheus = [None, None];
        }
        let (from, kind, index) = self.name_from;
        self.config.name_from = name_from(&from, kind, index);
        self.config.api.vhost_defaults = self.rules.finish();
        self.config.api.passwords.rule = match (&*self.validator.0, self.validator.1) {
            ("min_password_length", min) => {
                PasswordRule::Longer(usize::try_from(min).unwrap_or(usize::MAX))
            }
            ("password_regexp", _) if self.validator.2.is_empty() => {
                let key = "credential_validator.regexp";
                return Err((
                    key,
                    "a regular expression, because validation_backend requires one".to_owned(),
                ));
            }
            ("password_regexp", _) => PasswordRule::Like(self.validator.2),
            _ => PasswordRule::Any,
        };
        self.auth.finish(&mut self.config.auth)?;
        self.config.otlp = self.otlp.finish()?;
        self.config.bucket = self.bucket.finish(self.config.tier)?;
        self.declarations.finish(&mut self.config)?;
        self.config.log_file = self.log.finish();
        // Without a log file, always log to the console.
        self.config.log_console |= self.config.log_file.is_none();
        self.config.anonymous = self.anonymous.0.zip(self.anonymous.1);
        if !self.mechanisms.is_empty() {
            self.config.auth_mechanisms = self.mechanisms.into_values().flatten().collect();
        }
        let mechanisms = &mut self.config.auth_mechanisms;
        if self.config.anonymous.is_none() {
            mechanisms.retain(|name| name != "ANONYMOUS");
        }
        if mechanisms.is_empty() {
            let expected = "at least one supported mechanism".to_owned();
            return Err(("auth_mechanisms", expected));
        }
        check_tls_files(&self.config)?;
        Ok(self.config)
    }
}

/// Checks that every TLS listener has the certificate and key files that it needs.
fn check_tls_files(config: &Config) -> Result<(), InvalidKey> {
    for (key, options) in config.served() {
        let missing = match options {
            options if options.certificate.is_none() => "certfile",
            options if options.key.is_none() => "keyfile",
            options if options.lacks_authorities() => "cacertfile",
            options if options.revocation.check.is_some() && !options.verify => {
                "verify = verify_peer"
            }

            _ => continue,
        };
        return Err((
            key,
            format!("`{key}.{missing}` to be set, because a TLS listener needs it"),
        ));
    }
    Ok(())
}

const _: () = assert!(AMQP == 0 && MANAGEMENT == 1 && PROMETHEUS == 2 && HTTP == 3);
