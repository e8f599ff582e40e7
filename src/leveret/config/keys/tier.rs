//! The keys of tiered storage.

use super::{ConfigKey, assign, set, store};
use crate::config::value::{self, seconds, size};
use leveret_bucket::{BucketEncryption, ProxyUrl, is_plain_url};

const SECONDS_MAX: u64 = 3650 * 86_400;

pub(super) const KEYS: &[ConfigKey] = &[
    set(
        "leveret.tier.bucket",
        "name",
        "",
        "the S3 bucket for old messages; without one, tiered storage is off",
        |d, _, v| {
            if v.is_empty()
                || !v
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
            {
                return Err("the name of a bucket, without s3:// or a path".into());
            }
            assign(&mut d.bucket.settings.name, v.to_owned())
        },
    ),
    set(
        "leveret.tier.prefix",
        "path",
        "",
        "the directory in the bucket",
        |d, _, v| assign(&mut d.bucket.settings.prefix, v.to_owned()),
    ),
    set(
        "leveret.tier.endpoint",
        "URL",
        "",
        "the S3 server, unless it is Amazon's",
        |d, _, v| assign(&mut d.bucket.settings.endpoint, Some(v.to_owned())),
    ),
    set(
        "leveret.tier.region",
        "name",
        "",
        "the bucket's region; by default `AWS_REGION`, or else us-east-1",
        |d, _, v| assign(&mut d.bucket.settings.region, v.to_owned()),
    ),
    set(
        "leveret.tier.path_style",
        "true or false",
        "",
        "whether requests name the bucket in the path, and not in the host; by default they do if an endpoint is set",
        |d, _, v| assign(&mut d.bucket.settings.path_style, Some(value::switch(v)?)),
    ),
    set(
        "leveret.tier.credentials",
        "static, web_identity, pod_identity, ecs or instance",
        "",
        "the source of the credentials, by default static; the node contacts no other source",
        |d, _, v| {
            let sources = ["static", "web_identity", "pod_identity", "ecs", "instance"];
            assign(&mut d.bucket.source, Some(value::one_of(v, &sources)?))
        },
    ),
    set(
        "leveret.tier.credentials_endpoint",
        "URL",
        "",
        "the address of STS, the ECS agent or the instance metadata service, unless it is Amazon's standard one",
        |d, _, v| {
            if !is_plain_url(v) {
                return Err("a URL such as https://sts.example.com".into());
            }
            d.bucket.settings.credentials_endpoint = Some(v.trim_end_matches('/').to_owned());
            Ok(None)
        },
    ),
    set(
        "leveret.tier.proxy",
        "URL",
        "",
        "the HTTP proxy for requests to the bucket and to STS; the URL may have a user and a password",
        |d, _, v| {
            let proxy = ProxyUrl::parse(v).ok_or("a URL such as http://proxy.example.com:3128")?;
            assign(&mut d.bucket.settings.proxy, Some(proxy))
        },
    ),
    set(
        "leveret.tier.access_key_id",
        "text",
        "",
        "the access key; by default `AWS_ACCESS_KEY_ID`",
        |d, _, v| assign(&mut d.bucket.key_id, Some(v.to_owned())),
    )
    .live(),
    set(
        "leveret.tier.secret_access_key",
        "text",
        "",
        "its secret; by default `AWS_SECRET_ACCESS_KEY`",
        |d, _, v| assign(&mut d.bucket.secret, Some(v.to_owned())),
    )
    .live(),
    set(
        "leveret.tier.cacertfile",
        "path",
        "",
        "the CA certificates for the endpoint; by default those that the host trusts",
        |d, _, v| assign(&mut d.bucket.settings.authorities, Some(v.into())),
    ),
    set(
        "leveret.tier.encryption",
        "aes256 or kms",
        "",
        "server-side encryption; by default the bucket's own setting applies",
        |d, _, v| {
            let is_kms = value::one_of(v, &["aes256", "kms"])? == "kms";
            d.bucket.settings.encryption = Some(if is_kms {
                BucketEncryption::Kms(None)
            } else {
                BucketEncryption::Aes256
            });
            Ok(None)
        },
    ),
    set(
        "leveret.tier.kms_key_id",
        "text",
        "",
        "the KMS key for that encryption",
        |d, _, v| assign(&mut d.bucket.kms_key, Some(v.to_owned())),
    ),
    set(
        "leveret.tier.after",
        "seconds",
        "3600",
        "age from which messages are uploaded",
        |d, _, v| store(&mut d.config.tier.after, seconds(v, 0, SECONDS_MAX)),
    ),
    set(
        "leveret.tier.disk_use",
        "percent",
        "60",
        "share of a member's disk above which a broker set uploads messages of any age",
        |d, _, v| {
            assign(
                &mut d.config.tier.disk_use,
                value::number(v.trim_end_matches('%'), 0, 100)? as u8,
            )
        },
    ),
    set(
        "leveret.tier.cache_size",
        "bytes",
        "256MiB",
        "the most memory for messages that the node has fetched, at least 16 MiB; the memory budget may lower it",
        |d, _, v| {
            let min = leveret_control::TierOptions::CACHE_BYTES_MIN;
            store(&mut d.config.tier.cache_bytes, size(v, min, u64::MAX))
        },
    ),
    set(
        "leveret.tier.upload_rate",
        "bytes",
        "100MiB",
        "amount per second that the node uploads or recalls, at least 256 KiB",
        |d, _, v| store(&mut d.config.tier.upload_rate, size(v, 1 << 18, u64::MAX)),
    ),
    set(
        "leveret.tier.delete_after",
        "seconds",
        "86400",
        "time for which an unused object stays in the bucket, at least 24",
        |d, _, v| store(&mut d.config.tier.delete_after, seconds(v, 24, SECONDS_MAX)),
    ),
    set(
        "leveret.tier.unused_limit",
        "objects",
        "100000",
        "unused objects that a broker set cannot delete, above which it stops uploading",
        |d, _, v| {
            assign(
                &mut d.config.tier.unused_limit,
                value::number(v, 0, 10_000_000)? as usize,
            )
        },
    ),
];
