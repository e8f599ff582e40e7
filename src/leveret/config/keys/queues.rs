//! Configuration keys for the SQS, SNS and CMQ listener, and for push, e-mail and SMS delivery.

use super::http::set_plain;
use super::network::HTTP as H;
use super::{ConfigKey, assign, port, set, switch, text};
use crate::config::value::ip;
use leveret_pubsub::push::{is_sender, is_smtp_url};

pub(super) static KEYS: &[ConfigKey] = &[
    port(
        "leveret.http.tcp.port",
        "9324, if it is free",
        "port of the SQS, SNS and CMQ endpoint; if it is set and in use, the node does not start",
        |d| &mut d.web[H].plain.0,
    ),
    set(
        "leveret.http.tcp.ip",
        "ip",
        ":: for every address",
        "IP address of that listener",
        |d, _, v| assign(&mut d.web[H].plain.1, Some(ip(v)?)),
    ),
    set(
        "leveret.http.tcp.listener",
        "none, or ip:port",
        "",
        "address and port in one key; `none` disables the listener without TLS",
        |d, _, v| set_plain(&mut d.web[H], v),
    ),
    port(
        "leveret.http.ssl.port",
        "9325",
        "port of the TLS listener, which is enabled if any of its TLS keys is set",
        |d| &mut d.web[H].tls.0,
    ),
    set(
        "leveret.http.ssl.ip",
        "ip",
        "::",
        "IP address of that listener",
        |d, _, v| assign(&mut d.web[H].tls.1, Some(ip(v)?)),
    ),
    set(
        "leveret.http.region",
        "name",
        "us-east-1",
        "region used in ARNs; requests signed for any region are accepted",
        |d, _, v| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
            match v.chars().all(is_allowed) {
                true => text(&mut d.config.queues_http.region, v),
                false => Err("letters, digits and `-`".to_owned()),
            }
        },
    ),
    switch(
        "leveret.http.encrypted_at_rest",
        "false",
        "states that the volumes of all nodes, and any bucket, are encrypted; SQS queues and SNS topics may then ask for encryption",
        |d| &mut d.config.queues_http.is_encrypted_at_rest,
    ),
    set(
        "leveret.http.public_url",
        "URL",
        "",
        "base of queue URLs, such as `https://queues.example.com`; by default the address to which the request was sent",
        |d, _, v| {
            let url = v.trim_end_matches('/');
            let host = url.strip_prefix("http://").or(url.strip_prefix("https://"));
            match host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '?', '#', ' ']))
            {
                true => assign(&mut d.config.queues_http.public_url, Some(url.to_owned())),
                false => Err("a URL without a path, such as https://queues.example.com".to_owned()),
            }
        },
    ),
    switch(
        "leveret.http.strict_purge",
        "false",
        "refuse `PurgeQueue` for 60 s after this node last purged the queue, as Amazon SQS does",
        |d| &mut d.config.queues_http.strict_purge,
    ),
    set(
        "leveret.http.push.listed",
        "comma-separated addresses, networks and hosts",
        "",
        "destinations that topics may push messages to in addition to public addresses, such as `10.1.0.0/16, hooks.internal`",
        |d, _, v| {
            let destinations = v.split(',').map(|destination| destination.trim().parse());
            let destinations = destinations.collect::<Result<_, ()>>();
            let expected =
                |()| "addresses, networks such as 10.1.0.0/16, and host names".to_owned();
            d.config.push.listed = destinations.map_err(expected)?;
            Ok(None)
        },
    ),
    switch(
        "leveret.http.push.only_listed",
        "false",
        "push only to the listed destinations, not to other public addresses",
        |d| &mut d.config.push.only_listed,
    ),
    set(
        "leveret.http.push.cacertfile",
        "file",
        "",
        "CA certificates (PEM) for `https` endpoints, in addition to those that the host trusts",
        |d, _, v| assign(&mut d.config.push_authorities, Some(v.into())),
    ),
    set(
        "leveret.smtp.url",
        "URL",
        "",
        "mail server for e-mail subscriptions, such as `smtps://user:password@mail.example.com` or \
         `smtp://mail.example.com:587?tls=required`; without it, e-mail subscriptions are refused",
        |d, _, v| match is_smtp_url(v) {
            true => text(&mut d.config.mail.server, v),
            false => Err(
                "the URL of a mail server, such as smtps://user:password@mail.example.com"
                    .to_owned(),
            ),
        },
    ),
    set(
        "leveret.smtp.from",
        "address, or name <address>",
        "leveret@localhost",
        "sender of the e-mails",
        |d, _, v| match is_sender(v) {
            true => text(&mut d.config.mail.from, v),
            false => Err("an address, such as Orders <orders@example.com>".to_owned()),
        },
    ),
    set(
        "leveret.sms.url",
        "URL",
        "",
        "HTTP gateway to which text messages are posted; without it, SMS subscriptions are refused",
        |d, _, v| {
            d.config.sms.set_url(v)?;
            Ok(None)
        },
    ),
    set(
        "leveret.sms.headers.$name",
        "text",
        "",
        "a header of each request to that gateway, such as `leveret.sms.headers.Authorization`",
        |d, name, v| {
            d.config.sms.set_header(name, v)?;
            Ok(None)
        },
    ),
    set(
        "leveret.sms.body",
        "JSON or form template",
        r#"{"to":"{{number}}","text":"{{message}}"}"#,
        "body of each request to that gateway; `{{number}}`, `{{message}}` and `{{id}}` are replaced with escaped values",
        |d, _, v| {
            d.config.sms.set_template(v)?;
            Ok(None)
        },
    ),
];
