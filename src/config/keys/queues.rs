//! The listener of queues over HTTP.

use super::http::{at, ip};
use super::network::HTTP as H;
use super::{Key, set, text};
use crate::config::value;
use crate::push::{is_sender, is_server};

pub(super) static KEYS: &[Key] = &[
    set(
        "leveret.http.tcp.port",
        "port",
        "9324, if it is free",
        "port of [queues over HTTP](http-queues.md); one that is set must be free",
        |d, _, v| {
            d.web[H].plain.0 = Some(value::number_u16(v)?);
            Ok(None)
        },
    ),
    set(
        "leveret.http.tcp.ip",
        "ip",
        ":: for every address",
        "its address",
        |d, _, v| {
            d.web[H].plain.1 = Some(ip(v)?);
            Ok(None)
        },
    ),
    set(
        "leveret.http.tcp.listener",
        "none, or ip:port",
        "",
        "both in one; none: no plain listener",
        |d, _, v| match v {
            "none" => {
                d.web[H].no_plain = true;
                Ok(None)
            }
            _ => at(&mut d.web[H].plain, v),
        },
    ),
    set(
        "leveret.http.ssl.port",
        "port",
        "9325",
        "port under TLS; served if any key of its TLS is set",
        |d, _, v| {
            d.web[H].tls.0 = Some(value::number_u16(v)?);
            Ok(None)
        },
    ),
    set(
        "leveret.http.ssl.ip",
        "ip",
        "::",
        "its address",
        |d, _, v| {
            d.web[H].tls.1 = Some(ip(v)?);
            Ok(None)
        },
    ),
    set(
        "leveret.http.region",
        "name",
        "us-east-1",
        "the region in ARNs; requests signed for any are taken",
        |d, _, v| {
            let good = |c: char| c.is_ascii_alphanumeric() || c == '-';
            match v.chars().all(good) {
                true => text(&mut d.config.queues_http.region, v),
                false => Err("letters, digits and `-`".to_owned()),
            }
        },
    ),
    set(
        "leveret.http.public_url",
        "URL",
        "",
        "what URLs of queues begin with, as `https://queues.example.com`, in place of the address that a request came to",
        |d, _, v| {
            let url = v.trim_end_matches('/');
            let host = url.strip_prefix("http://").or(url.strip_prefix("https://"));
            match host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '?', '#', ' ']))
            {
                true => {
                    d.config.queues_http.public_url = Some(url.to_owned());
                    Ok(None)
                }
                false => Err("a URL without a path, as https://queues.example.com".to_owned()),
            }
        },
    ),
    set(
        "leveret.http.strict_purge",
        "switch",
        "false",
        "as at Amazon, `PurgeQueue` is refused for 60 s after the last one that this node did for the queue",
        |d, _, v| {
            d.config.queues_http.strict_purge = value::switch(v)?;
            Ok(None)
        },
    ),
    set(
        "leveret.http.push.listed",
        "addresses, networks and hosts, with commas between",
        "",
        "where [topics](http-queues.md#topics) may push messages beside public addresses, as `10.1.0.0/16, hooks.internal`",
        |d, _, v| {
            let places = v.split(',').map(|place| place.trim().parse());
            let places = places.collect::<Result<_, ()>>();
            let wrong = |()| "addresses, networks as 10.1.0.0/16, and names of hosts".to_owned();
            d.config.push.listed = places.map_err(wrong)?;
            Ok(None)
        },
    ),
    set(
        "leveret.http.push.only_listed",
        "switch",
        "false",
        "nothing is pushed to public addresses that are not listed either",
        |d, _, v| {
            d.config.push.only_listed = value::switch(v)?;
            Ok(None)
        },
    ),
    set(
        "leveret.http.push.cacertfile",
        "file",
        "",
        "authorities for certificates of `https` endpoints, beside those that the machine trusts (PEM)",
        |d, _, v| {
            d.config.push_authorities = Some(v.into());
            Ok(None)
        },
    ),
    set(
        "leveret.smtp.url",
        "URL",
        "",
        "the mail server for [topics](http-queues.md#topics) that send e-mail, as `smtps://user:password@mail.example.com` or \
         `smtp://mail.example.com:587?tls=required`; without it nobody can subscribe an address",
        |d, _, v| match is_server(v) {
            true => text(&mut d.config.mail.server, v),
            false => Err(
                "the URL of a mail server, as smtps://user:password@mail.example.com".to_owned(),
            ),
        },
    ),
    set(
        "leveret.smtp.from",
        "address, or name <address>",
        "leveret@localhost",
        "who sends them",
        |d, _, v| match is_sender(v) {
            true => text(&mut d.config.mail.from, v),
            false => Err("an address, as Orders <orders@example.com>".to_owned()),
        },
    ),
];
