//! The parameters `federation-upstream` and `federation-upstream-set`, with RabbitMQ's keys and error texts.

use std::time::Duration;

use leveret_amqp::value::{as_int, as_text};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_endpoint::{AckMode, BrokerUri};
use leveret_topology::format_erlang_term;

/// The runtime parameter component for upstreams.
pub const UPSTREAMS: &str = "federation-upstream";
/// The runtime parameter component for sets of upstreams.
pub const UPSTREAM_SETS: &str = "federation-upstream-set";

/// An upstream, with the overrides of a set applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// The parameter's name.
    pub name: String,
    /// The addresses of its nodes.
    pub uris: Vec<BrokerUri>,
    /// `None` lets the link choose.
    pub(crate) prefetch: Option<u16>,
    pub(crate) reconnect_delay: Duration,
    pub(crate) ack_mode: AckMode,
    pub(crate) trust_user_id: bool,
    pub(crate) exchange: Option<String>,
    pub(crate) queue: Option<String>,
    /// The consumer tag of queue links.
    pub consumer_tag: String,
    pub(crate) max_hops: i64,
    pub(crate) expires: Option<i64>,
    pub(crate) message_ttl: Option<i64>,
    pub(crate) queue_type: &'static str,
    pub(crate) cleans_up: bool,
    pub(crate) bind_no_wait: bool,
    pub(crate) single_channel: bool,
}

/// One key of a parameter, with its value.
struct Setting<'a>(&'a str, &'a AMQPValue);

impl Setting<'_> {
    fn invalid(&self, expected: &str) -> String {
        format!(
            "{} should be {expected}, actually was {}",
            self.0,
            format_erlang_term(self.1)
        )
    }

    fn number(&self, min: i64) -> Result<i64, String> {
        match as_int(self.1) {
            Some(number) if number >= min => Ok(number),
            Some(_) => Err(self.invalid(&format!("at least {min}"))),
            None => Err(self.invalid("a number")),
        }
    }

    fn flag(&self) -> Result<bool, String> {
        self.1.as_bool().ok_or_else(|| self.invalid("boolean"))
    }

    fn name(&self) -> Result<String, String> {
        let name = as_text(self.1).filter(|name| name.len() <= usize::from(u8::MAX));
        name.map(str::to_owned)
            .ok_or_else(|| self.invalid("a string of at most 255 bytes"))
    }

    fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, String> {
        let found = choices
            .iter()
            .find(|(name, _)| as_text(self.1) == Some(name));
        let names = || {
            choices
                .iter()
                .map(|(name, _)| format!("<<\"{name}\">>"))
                .collect::<Vec<_>>()
                .join(",")
        };
        found
            .map(|(_, value)| *value)
            .ok_or_else(|| self.invalid(&format!("one of [{}]", names())))
    }
}

impl Upstream {
    fn with_defaults(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            uris: Vec::new(),
            prefetch: None,
            reconnect_delay: Duration::from_secs(5),
            ack_mode: AckMode::OnConfirm,
            trust_user_id: false,
            exchange: None,
            queue: None,
            consumer_tag: format!("federation-link-{name}"),
            max_hops: 1,
            expires: None,
            message_ttl: None,
            queue_type: "classic",
            cleans_up: true,
            bind_no_wait: false,
            single_channel: false,
        }
    }

    /// Parses a `federation-upstream` parameter of `vhost`.
    ///
    /// # Errors
    /// The first problem. It never quotes a URI's credentials.
    pub fn parse(vhost: &str, name: &str, value: &AMQPValue) -> Result<Self, String> {
        let value = value
            .as_field_table()
            .ok_or_else(|| format!("{name} should be an object with the key \"uri\""))?;
        let uris = match value.inner().get("uri") {
            None => return Err(format!("Key \"uri\" not found in {name}")),
            Some(AMQPValue::FieldArray(uris)) if !uris.as_slice().is_empty() => uris.as_slice(),
            Some(uri) => std::slice::from_ref(uri),
        };
        let mut upstream = Self::with_defaults(name);
        for uri in uris {
            let uri = as_text(uri).ok_or("uri should be a string or a list of strings")?;
            let mut uri = BrokerUri::parse(uri).map_err(|error| error.to_string())?;
            if !uri.names_vhost {
                vhost.clone_into(&mut uri.vhost);
            }
            upstream.uris.push(uri);
        }
        upstream.with_settings(value, "uri")
    }

    /// Applies all keys of `settings` but `except`.
    pub(crate) fn with_settings(
        mut self,
        settings: &FieldTable,
        except: &str,
    ) -> Result<Self, String> {
        for (key, value) in settings {
            let setting = Setting(key.as_str(), value);
            match setting.0 {
                // RabbitMQ's 0 means no limit.
                "prefetch-count" => {
                    self.prefetch = Some(
                        u16::try_from(setting.number(0)?)
                            .ok()
                            .filter(|count| *count > 0)
                            .unwrap_or(u16::MAX),
                    )
                }
                "reconnect-delay" => {
                    self.reconnect_delay =
                        Duration::from_secs(setting.number(0)?.unsigned_abs().min(u32::MAX.into()))
                }
                "ack-mode" => {
                    self.ack_mode = setting.choice(&[
                        ("no-ack", AckMode::NoAck),
                        ("on-publish", AckMode::OnPublish),
                        ("on-confirm", AckMode::OnConfirm),
                    ])?;
                }
                "trust-user-id" => self.trust_user_id = setting.flag()?,
                "exchange" => self.exchange = Some(setting.name()?),
                "queue" => self.queue = Some(setting.name()?),
                "consumer-tag" => self.consumer_tag = setting.name()?,
                "max-hops" => self.max_hops = setting.number(1)?,
                "expires" => self.expires = Some(setting.number(1)?),
                "message-ttl" => self.message_ttl = Some(setting.number(0)?),
                "queue-type" => {
                    self.queue_type =
                        setting.choice(&[("classic", "classic"), ("quorum", "quorum")])?
                }
                "resource-cleanup-mode" => {
                    self.cleans_up = setting.choice(&[("default", true), ("never", false)])?
                }
                "bind-nowait" => self.bind_no_wait = setting.flag()?,
                "channel-use-mode" => {
                    self.single_channel =
                        setting.choice(&[("multiple", false), ("single", true)])?
                }
                // RabbitMQ 3 exports this key. It is reported as having no effect.
                "ha-policy" => {}
                key if key == except => {}
                key => {
                    // The value of a misspelled `uri` is a secret.
                    let value =
                        Some(format_erlang_term(value)).filter(|value| !value.contains("://"));
                    return Err(format!(
                        "Unrecognised terms [{{<<\"{key}\">>,{}}}] in {}",
                        value.as_deref().unwrap_or("..."),
                        self.name
                    ));
                }
            }
        }
        Ok(self)
    }
}

/// Parses a `federation-upstream-set` parameter into the name and the overrides of each upstream.
///
/// # Errors
/// The first problem.
pub fn set_members<'a>(
    name: &str,
    value: &'a AMQPValue,
) -> Result<Vec<(&'a str, &'a FieldTable)>, String> {
    let not_a_list = || format!("{name} should be a list of objects with the key \"upstream\"");
    let member = |member: &'a AMQPValue| {
        let member = member.as_field_table().ok_or_else(not_a_list)?;
        let upstream = member
            .inner()
            .get("upstream")
            .and_then(as_text)
            .ok_or_else(|| format!("Key \"upstream\" not found in {name}"))?;
        Upstream::with_defaults(name).with_settings(member, "upstream")?;
        Ok((upstream, member))
    };
    value
        .as_array()
        .ok_or_else(not_a_list)?
        .as_slice()
        .iter()
        .map(member)
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::value::{long_string, table};

    fn parse(uri: &str, more: Option<(&str, AMQPValue)>) -> Result<Upstream, String> {
        Upstream::parse(
            "own",
            "up",
            &AMQPValue::FieldTable(table([("uri", long_string(uri))].into_iter().chain(more))),
        )
    }

    #[test]
    fn a_uri_without_a_vhost_means_the_downstreams() {
        assert_eq!(parse("amqp://h", None).unwrap().uris[0].vhost, "own");
        assert_eq!(parse("amqp://h/%2f", None).unwrap().uris[0].vhost, "/");
    }

    #[test]
    fn errors_have_rabbitmqs_texts_and_no_password() {
        let error = |key, value| parse("amqp://h", Some((key, value))).unwrap_err();
        assert_eq!(
            error("x", AMQPValue::LongInt(1)),
            "Unrecognised terms [{<<\"x\">>,1}] in up"
        );
        assert_eq!(
            error("max-hops", long_string("z")),
            "max-hops should be a number, actually was <<\"z\">>"
        );
        assert!(!error("url", long_string("amqp://u:secret@h")).contains("secret"));
        assert!(
            !parse("amqp://u:secret@h:port", None)
                .unwrap_err()
                .contains("secret")
        );
    }
}
