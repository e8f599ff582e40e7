//! RabbitMQ's settings that Leveret does not implement, and with which an operator may ask for a protection: a restriction, a limit, more
//! copies or an audit trail. Such a value stops the start. Any other value is accepted without effect.

use super::file::Assignment;

/// Returns whether a setting asks for the protection. The second argument has all settings.
type Asks = fn(&Assignment, &[Assignment]) -> bool;

pub(super) struct Protection {
    /// Space-separated keys, each with its subkeys. A leading `*` matches any prefix.
    pub keys: &'static str,
    /// The values that are refused, for the manual.
    pub values: &'static str,
    asks: Asks,
    /// The reason for the refusal, with the alternative.
    pub why: &'static str,
}

const fn rule(
    keys: &'static str,
    (values, asks): (&'static str, Asks),
    why: &'static str,
) -> Protection {
    Protection {
        keys,
        values,
        asks,
        why,
    }
}

const ANY: (&str, Asks) = ("any", |one, _| {
    !["", "none", "infinity", "[]"].contains(&&*one.value)
});
const ON: (&str, Asks) = ("`true`", |one, _| {
    super::value::switch(&one.value) == Ok(true)
});
const OFF: (&str, Asks) = ("`false`", |one, _| {
    super::value::switch(&one.value) == Ok(false)
});

fn value_of<'a>(all: &'a [Assignment], key: &str) -> Option<&'a str> {
    all.iter().find(|one| one.key == key).map(|one| &*one.value)
}

pub(super) static ALL: &[Protection] = &[
    rule(
        "queue_types exchange_types classic_queues_enabled quorum_queues_enabled stream_queues_enabled local_random_exchange_enabled \
         deprecated_features.permit.transient_nonexcl_queues deprecated_features.permit.global_qos",
        OFF,
        "Leveret cannot forbid a type or a feature; use permissions instead",
    ),
    rule(
        "ranch_connection_max *.tcp.max_connections *.ssl.max_connections",
        ANY,
        "Leveret has no such limit; connection_max limits AMQP",
    ),
    rule(
        "runtime_parameters.limits",
        ANY,
        "Leveret does not limit the number of runtime parameters",
    ),
    rule(
        "channel_tx_message_max",
        ANY,
        "Leveret limits a transaction only by its size, to 256 MiB",
    ),
    rule(
        "*.ws_opts.max_frame_size",
        ANY,
        "Leveret has no such limit; max_message_size limits messages",
    ),
    rule(
        "default_consumer_prefetch",
        ("not 0", |one, _| {
            one.value
                .contains(|digit: char| ('1'..='9').contains(&digit))
        }),
        "Leveret has no default prefetch; set it in the clients, or use the policy max-in-flight",
    ),
    rule(
        "quorum_queue.initial_cluster_size quorum_queue.cluster_size quorum_cluster_size *.target_group_size",
        ("above `leveret.cluster.replicas`", |one, all| {
            let replicas =
                value_of(all, "leveret.cluster.replicas").and_then(|count| count.parse().ok());
            let is_off = one.key.ends_with(".target_group_size")
                && value_of(
                    all,
                    "quorum_queue.continuous_membership_reconciliation.enabled",
                ) != Some("true");
            !is_off
                && one.value.parse().is_ok_and(|size: usize| {
                    size > replicas.unwrap_or(leveret_topology::SetRecord::REPLICAS)
                })
        }),
        "set leveret.cluster.replicas to this number too",
    ),
    rule(
        "distributed_cookie",
        ANY,
        "set leveret.cluster.secret instead",
    ),
    rule(
        "*tcp_listen_options.ip *tcp_listen_options.ifaddr",
        ("one address", |one, _| {
            !["0.0.0.0", "::", "any"].contains(&&*one.value)
        }),
        "name the address in the key of the listener instead",
    ),
    rule(
        "mqtt.default_user amqp1_0.default_user",
        ("not `guest`, without `anonymous_login_user`", |one, all| {
            let is_unused = one.key.starts_with("mqtt.")
                && value_of(all, "mqtt.allow_anonymous") == Some("false");
            !is_unused && one.value != "guest" && value_of(all, "anonymous_login_user").is_none()
        }),
        "set anonymous_login_user instead, as in RabbitMQ 4",
    ),
    rule(
        "*.verify_aud",
        (
            "`true`, with `auth_oauth2.verify_aud = false`",
            |one, all| ON.1(one, all) && value_of(all, "auth_oauth2.verify_aud") == Some("false"),
        ),
        "auth_oauth2.verify_aud applies to all resource servers",
    ),
    rule(
        "*.ciphers *.groups *.supported_groups *.eccs *.signature_algs *.signature_algs_cert *.sni_hosts *.partial_chain *.psk_identity \
         *.cacerts",
        ANY,
        "Leveret cannot restrict these TLS connections in this way",
    ),
    rule(
        "*.versions ssl.protocol_version",
        ("without `tlsv1.2`", |one, all| {
            let list = one
                .key
                .trim_end_matches(|digit: char| digit.is_ascii_digit());
            !all.iter()
                .any(|other| other.key.starts_with(list) && other.value.contains("tlsv1.2"))
        }),
        "these TLS connections always allow TLS 1.2",
    ),
    rule(
        "*.reuse_sessions",
        OFF,
        "Leveret resumes TLS sessions unless it checks revocation lists or a trust store",
    ),
    rule(
        "crypto.fips_mode",
        ON,
        "Leveret's cryptography is not certified under FIPS",
    ),
    rule(
        "log.syslog",
        ON,
        "Leveret logs only to standard output and to one file; let a log shipper forward them",
    ),
    rule(
        "log.audit.file management.http_log_dir http_dispatch.access_log_dir",
        ANY,
        "Leveret has no separate log of access; its main log has every change with its user",
    ),
    rule(
        "log.file.rotation.date",
        (
            "with `log.file`, but no limit in `log.file.rotation.size`",
            |one, all| {
                ANY.1(one, all)
                    && value_of(all, "log.file").is_some_and(|file| file != "false")
                    && value_of(all, "log.file.rotation.size").is_none_or(|size| size == "0")
            },
        ),
        "Leveret rotates its log only by size; set log.file.rotation.size to a limit too",
    ),
    rule(
        "trace_vhosts",
        ANY,
        "turn tracing on with the command trace_on, which lasts",
    ),
    rule(
        "channel_interceptors incoming_message_interceptors",
        ANY,
        "use the keys under message_interceptors for the supported interceptors",
    ),
    rule(
        "management.definitions.require_json_extension management.http.hide_allow_header",
        ON,
        "the HTTP API has no such option",
    ),
    rule(
        "management.credential_encryption_secret",
        ("without `management.login_session_timeout`", |_, all| {
            value_of(all, "management.login_session_timeout").is_none()
        }),
        "set management.login_session_timeout, with which the web UI keeps only an encrypted token",
    ),
    rule(
        "-config",
        ANY,
        "name that file in RABBITMQ_ADVANCED_CONFIG_FILE",
    ),
];

/// The keys that configure what Leveret does not have at all, or what another rule refuses.
const ABSENT: [&str; 3] = ["cluster_formation.", "definitions.tls.", "log.syslog."];

/// Returns the rule for a key that has no effect.
pub(super) fn rule_of(key: &str) -> Option<&'static Protection> {
    let ends = key
        .match_indices('.')
        .map(|(at, _)| &key[..at])
        .chain([key]);
    let matches = |pattern: &str| {
        ends.clone().any(|start| {
            pattern
                .strip_prefix('*')
                .map_or(start == pattern, |end| start.ends_with(end))
        })
    };
    let is_absent = ABSENT.iter().any(|prefix| key.starts_with(prefix));
    ALL.iter()
        .find(|rule| !is_absent && rule.keys.split_whitespace().any(matches))
}

/// Returns why a setting that has no effect must not be ignored.
pub(super) fn refusal(setting: &Assignment, all: &[Assignment]) -> Option<&'static str> {
    rule_of(&setting.key)
        .filter(|rule| (rule.asks)(setting, all))
        .map(|rule| rule.why)
}
