//! Configuration keys for definition import, the cluster name and tags, encrypted values, storage and tracing.

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected, size};
use super::{
    ConfigKey, Remark, TLS_LISTED, TLS_REST, assign, ignored, refused, set, some, store, switch,
    text,
};
use leveret_amqp::{AMQPValue, LongString};
use leveret_trace::CollectorEndpoint;

const FILES_ONLY: &str = "definitions are read from files only";

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "load_definitions",
        "file or directory",
        "",
        "definitions to import at every start, before clients can connect; a directory's `.json` files are imported in order. If \
         set, the default user and vhost are not created",
        |d, _, v| assign(&mut d.config.definitions, Some(v.into())),
    ),
    set(
        "definitions.import_backend",
        "local_filesystem",
        "local_filesystem",
        "source of the definitions",
        |_, _, v| {
            let name = v.trim_start_matches("rabbit_definitions_import_");
            value::one_of(name, &["local_filesystem", "local"])
                .map(|_| None)
                .map_err(|_| "local_filesystem: definitions are not fetched over HTTPS".to_owned())
        },
    ),
    set(
        "definitions.local.path",
        "file or directory",
        "",
        "alias of `load_definitions`",
        |d, _, v| assign(&mut d.config.definitions, Some(v.into())),
    ),
    switch(
        "definitions.skip_if_unchanged",
        "false",
        "import the definitions only if they differ from those that the cluster has last imported with this setting",
        |d| &mut d.config.api.skips_unchanged_definitions,
    ),
    ignored("definitions.hashing.algorithm", "SHA-256 is always used"),
    refused("definitions.https.url", FILES_ONLY),
    ignored("definitions.tls.*", FILES_ONLY).named(&[TLS_LISTED, TLS_REST]),
    set(
        "cluster_name",
        "name",
        "the name of its first node",
        "cluster name, until one is set with the CLI or the API",
        |d, _, v| some(&mut d.config.cluster_name, v),
    ),
    set(
        "cluster_tags.$name",
        "text",
        "",
        "a cluster tag, shown by the API and the CLI",
        |d, name, v| tag(&mut d.config.tags[0], name, v),
    ),
    set(
        "node_tags.$name",
        "text",
        "",
        "a tag of this node, shown by the API and the CLI",
        |d, name, v| tag(&mut d.config.tags[1], name, v),
    ),
    set(
        "config_entry_decoder.passphrase",
        "text",
        "",
        "passphrase for values that begin with `encrypted:`; preferably read from the environment with `$(NAME)`",
        |d, _, v| text(&mut d.passphrase.text, v),
    ),
    set(
        "config_entry_decoder.iterations",
        "count",
        "1",
        "number of PBKDF2 iterations that derive the key",
        |d, _, v| assign(&mut d.passphrase.iterations, value::number_u32(v, 1)?),
    ),
    set(
        "config_entry_decoder.hash",
        "sha256, sha512",
        "sha256",
        "hash function of PBKDF2",
        |d, _, v| {
            assign(
                &mut d.passphrase.sha512,
                value::one_of(v, &["sha256", "sha512"])? == "sha512",
            )
        },
    ),
    set(
        "config_entry_decoder.cipher",
        "aes_128_cbc, aes_256_cbc",
        "aes_128_cbc",
        "cipher of encrypted values",
        |d, _, v| {
            assign(
                &mut d.passphrase.long,
                value::one_of(v, &["aes_128_cbc", "aes_256_cbc"])? == "aes_256_cbc",
            )
        },
    ),
    set(
        "leveret.data_dir",
        "directory",
        "./data",
        "data directory; with the Debian package, the default is `/var/lib/leveret`",
        |d, _, v| assign(&mut d.config.data_dir, v.into()),
    ),
    switch(
        "leveret.ignore_rabbitmq_data",
        "false",
        "lets a new node start empty beside the data of RabbitMQ",
        |d| &mut d.ignores_rabbitmq_data,
    ),
    set(
        "leveret.product",
        "name",
        "",
        "product name reported to clients, instead of RabbitMQ",
        |d, _, v| advertise(d, "product", v),
    ),
    set(
        "leveret.version",
        "version",
        "",
        "version reported to clients",
        |d, _, v| advertise(d, "version", v),
    ),
    set(
        "leveret.segment_size",
        "bytes",
        "64MiB",
        "size of a log segment, 1 MiB to 1 GiB",
        |d, _, v| store(&mut d.config.segment_bytes, size(v, 1 << 20, 1 << 30)),
    ),
    set(
        "leveret.snapshot_every",
        "bytes",
        "256MiB",
        "amount of Raft log written between snapshots, at least 1 MiB",
        |d, _, v| {
            let bytes = size(v, 1 << 20, u64::MAX)?;
            assign(&mut d.config.snapshot_every_bytes, bytes)
        },
    ),
    set(
        "leveret.trace.max_size",
        "bytes",
        "1GiB",
        "disk space for message traces, at least 1 MiB; the oldest are deleted first. 0 disables tracing",
        |d, _, v| {
            assign(
                &mut d.config.trace_bytes_max,
                match value::own_bytes(v) {
                    Ok(0) => 0,
                    read => value::within(read, 1 << 20, u64::MAX)?,
                },
            )
        },
    ),
    set(
        "leveret.trace.max_age",
        "duration",
        "7d",
        "retention of message traces, at least one minute",
        |d, _, v| {
            assign(
                &mut d.config.trace_age_max_ms,
                value::duration_ms(v, 60_000)?,
            )
        },
    ),
    set(
        "leveret.otlp.endpoint",
        "URL",
        "",
        "OpenTelemetry collector that receives spans of traced messages, such as `http://collector:4318`; `https` enables TLS",
        |d, _, v| {
            assign(
                &mut d.otlp.endpoint,
                Some(CollectorEndpoint::parse(v).map_err(|error| error.to_string())?),
            )
        },
    ),
    set(
        "leveret.otlp.headers.$name",
        "text",
        "",
        "HTTP header for every request to the collector, such as `authorization`; its value is never shown or logged",
        |d, name, v| {
            d.otlp.add_header(name, v)?;
            Ok(None)
        },
    ),
    set(
        "leveret.otlp.ssl.cacertfile",
        "file",
        "",
        "CA certificates that verify an `https` collector, instead of those that the system trusts",
        |d, _, v| assign(&mut d.otlp.tls.authorities, Some(v.into())),
    ),
    set(
        "leveret.otlp.ssl.certfile",
        "file",
        "",
        "client certificate for an `https` collector",
        |d, _, v| assign(&mut d.otlp.tls.certificate, Some(v.into())),
    ),
    set(
        "leveret.otlp.ssl.keyfile",
        "file",
        "",
        "private key of the client certificate",
        |d, _, v| assign(&mut d.otlp.tls.key, Some(v.into())),
    ),
    set(
        "leveret.otlp.ssl.password",
        "text",
        "",
        "password of an encrypted private key",
        |d, _, v| assign(&mut d.otlp.tls.password, Some(v.into())),
    ),
];

fn tag(tags: &mut Vec<(String, String)>, name: &str, value: &str) -> Result<Remark, Expected> {
    tags.retain(|(other, _)| other != name);
    tags.push((name.to_owned(), value.to_owned()));
    Ok(None)
}

/// Sets a server property that is sent to clients.
fn advertise(d: &mut ConfigDraft, key: &str, value: &str) -> Result<Remark, Expected> {
    let value = AMQPValue::LongString(LongString::from(value));
    let properties = &mut d.config.session.server_properties;
    properties.insert(key.into(), value);
    Ok(None)
}
