//! Configuration keys and environment variables for the access keys, SQS queues and SNS topics that a node creates at startup.
//!
//! The lines of one object share a label, which is also its name unless a line gives another. A name with a dot needs such a line.

use std::collections::BTreeMap;

use serde_json::Value;

use super::super::Config;
use super::super::draft::{ConfigDraft, InvalidKey};
use super::super::value::{self, Expected};
use super::{ConfigKey, assign, set, text};
use leveret_http_queues::{DeclaredSnsTopic, DeclaredSqsQueue};
use leveret_management::api::{ConfiguredAccessKey, check_key_id, check_key_secret};

/// The label of the access key from the environment. It sorts before every label in a file.
const FROM_ENVIRONMENT: &str = "";
const RECEIVES_DEFAULT: u64 = 10;

/// The objects read so far, by label.
#[derive(Debug, Default)]
pub(in crate::config) struct DeclarationsDraft {
    keys: BTreeMap<String, ConfiguredAccessKey>,
    queues: BTreeMap<String, DeclaredSqsQueue>,
    topics: BTreeMap<String, DeclaredSnsTopic>,
}

impl DeclarationsDraft {
    fn key(&mut self, label: &str) -> &mut ConfiguredAccessKey {
        let new = || ConfiguredAccessKey {
            id: label.to_owned(),
            ..Default::default()
        };
        self.keys.entry(label.to_owned()).or_insert_with(new)
    }

    fn queue(&mut self, label: &str) -> &mut DeclaredSqsQueue {
        let new = || DeclaredSqsQueue {
            name: label.to_owned(),
            ..Default::default()
        };
        self.queues.entry(label.to_owned()).or_insert_with(new)
    }

    fn dead_letter(&mut self, label: &str) -> &mut (String, u64) {
        self.queue(label)
            .dead_letter
            .get_or_insert((String::new(), RECEIVES_DEFAULT))
    }

    fn topic(&mut self, label: &str) -> &mut DeclaredSnsTopic {
        let new = || DeclaredSnsTopic {
            name: label.to_owned(),
            ..Default::default()
        };
        self.topics.entry(label.to_owned()).or_insert_with(new)
    }

    /// Applies the environment variables, and returns those with an invalid value.
    pub(in crate::config) fn apply_environment(
        &mut self,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Vec<InvalidKey> {
        const ID: &str = "LEVERET_DEFAULT_ACCESS_KEY_ID";
        const SECRET: &str = "LEVERET_DEFAULT_SECRET_ACCESS_KEY";
        let env = |name| env(name).filter(|value| !value.is_empty());
        let mut invalid = Vec::new();
        match (env(ID), env(SECRET)) {
            (Some(id), Some(secret)) => {
                if let Err(expected) = check_key_id(&id) {
                    invalid.push((ID, expected.to_string()));
                }
                if let Err(expected) = check_key_secret(&secret) {
                    invalid.push((SECRET, expected.to_string()));
                }
                let key = self.key(FROM_ENVIRONMENT);
                (key.id, key.secret) = (id, secret);
            }
            (Some(_), None) => invalid.push((SECRET, format!("a value, because {ID} is set"))),
            (None, Some(_)) => invalid.push((ID, format!("a value, because {SECRET} is set"))),
            (None, None) => {}
        }
        for name in names(&env("LEVERET_DEFAULT_QUEUES").unwrap_or_default(), ',') {
            self.queue(&name);
        }
        for topic in names(&env("LEVERET_DEFAULT_TOPICS").unwrap_or_default(), ',') {
            let (name, queues) = topic.split_once(':').unwrap_or((&topic, ""));
            self.topic(name.trim()).queues.extend(names(queues, '+'));
        }
        invalid
    }

    /// Stores the objects in `config`. A queue that is only named as a dead-letter queue or a subscriber is declared too.
    pub(in crate::config) fn finish(self, config: &mut Config) -> Result<(), InvalidKey> {
        for (label, mut key) in self.keys {
            if key.secret.is_empty() {
                return Err((
                    "leveret.http.access_keys",
                    format!("`leveret.http.access_keys.{label}.secret` to be set"),
                ));
            }
            check_key_id(&key.id)
                .map_err(|expected| ("leveret.http.access_keys", format!("an ID of {expected}")))?;
            for (field, default) in [
                (&mut key.user, &config.default_user),
                (&mut key.vhost, &config.default_vhost),
            ] {
                if field.is_empty() {
                    field.clone_from(default);
                }
            }
            config.access_keys.push(key);
        }
        let mut named: Vec<String> = self
            .topics
            .values()
            .flat_map(|topic| topic.queues.clone())
            .collect();
        for (label, queue) in &self.queues {
            match &queue.dead_letter {
                Some((target, _)) if target.is_empty() => {
                    let expected = format!(
                        "`leveret.http.queues.{label}.dead_letter_queue` to be set, because `max_receive_count` is"
                    );
                    return Err(("leveret.http.queues", expected));
                }
                Some((target, _)) => named.push(target.clone()),
                None => {}
            }
        }
        let declared = &mut config.declarations;
        declared.queues = self.queues.into_values().collect();
        declared.topics = self.topics.into_values().collect();
        for name in named {
            if !declared.queues.iter().any(|queue| queue.name == name) {
                declared.queues.push(DeclaredSqsQueue {
                    name,
                    ..Default::default()
                });
            }
        }
        Ok(())
    }
}

/// Splits a list into its trimmed, non-empty names.
pub(super) fn names(list: &str, separator: char) -> Vec<String> {
    let names = list.split(separator).map(str::trim);
    names
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Parses attributes in either form of the AWS CLI: `Name=value,Name=value`, or a JSON object.
fn attributes(text: &str) -> Result<BTreeMap<String, String>, Expected> {
    let expected =
        || "attributes such as `DelaySeconds=5,VisibilityTimeout=60`, or a JSON object".to_owned();
    if text.starts_with('{') {
        let object: BTreeMap<String, Value> = serde_json::from_str(text).map_err(|_| expected())?;
        let as_text = |value: Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        return Ok(object
            .into_iter()
            .map(|(name, value)| (name, as_text(value)))
            .collect());
    }
    let pair = |pair: &String| {
        pair.split_once('=')
            .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
    };
    names(text, ',')
        .iter()
        .map(pair)
        .collect::<Option<_>>()
        .ok_or_else(expected)
}

fn draft(d: &mut ConfigDraft) -> &mut DeclarationsDraft {
    &mut d.declarations
}

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "leveret.http.access_keys.$n.secret",
        "text",
        "",
        "secret of an access key that is created or updated at startup",
        |d, n, v| {
            check_key_secret(v).map_err(|expected| expected.to_string())?;
            text(&mut draft(d).key(n).secret, v)
        },
    ),
    set(
        "leveret.http.access_keys.$n.id",
        "text",
        "the label",
        "ID of that key",
        |d, n, v| {
            check_key_id(v).map_err(|expected| expected.to_string())?;
            text(&mut draft(d).key(n).id, v)
        },
    ),
    set(
        "leveret.http.access_keys.$n.user",
        "name",
        "the default user",
        "user whose permissions the key has",
        |d, n, v| text(&mut draft(d).key(n).user, v),
    ),
    set(
        "leveret.http.access_keys.$n.vhost",
        "name",
        "the default vhost",
        "vhost of the key",
        |d, n, v| text(&mut draft(d).key(n).vhost, v),
    ),
    set(
        "leveret.http.queues.$n.name",
        "name",
        "the label",
        "SQS queue that is created at startup; a FIFO queue's name ends in `.fifo`",
        |d, n, v| text(&mut draft(d).queue(n).name, v),
    ),
    set(
        "leveret.http.queues.$n.attributes",
        "`Name=value,…` or JSON",
        "",
        "SQS attributes that are set on it at every start",
        |d, n, v| assign(&mut draft(d).queue(n).attributes, attributes(v)?),
    ),
    set(
        "leveret.http.queues.$n.dead_letter_queue",
        "name",
        "",
        "its dead-letter queue, which is created too",
        |d, n, v| text(&mut draft(d).dead_letter(n).0, v),
    ),
    set(
        "leveret.http.queues.$n.max_receive_count",
        "count",
        "10",
        "receives after which a message moves to that queue",
        |d, n, v| {
            let count = value::number_u16(v)
                .ok()
                .filter(|count| (1..=1000).contains(count));
            draft(d).dead_letter(n).1 = count.ok_or("a number from 1 to 1000")?.into();
            Ok(None)
        },
    ),
    set(
        "leveret.http.topics.$n.name",
        "name",
        "the label",
        "SNS topic that is created at startup; a FIFO topic's name ends in `.fifo`",
        |d, n, v| text(&mut draft(d).topic(n).name, v),
    ),
    set(
        "leveret.http.topics.$n.attributes",
        "`Name=value,…` or JSON",
        "",
        "SNS attributes that are set on it at every start",
        |d, n, v| assign(&mut draft(d).topic(n).attributes, attributes(v)?),
    ),
    set(
        "leveret.http.topics.$n.queues",
        "names, separated by commas",
        "",
        "queues that subscribe to it, which are created too",
        |d, n, v| assign(&mut draft(d).topic(n).queues, names(v, ',')),
    ),
    set(
        "leveret.http.topics.$n.subscription_attributes",
        "`Name=value,…` or JSON",
        "",
        "attributes of those subscriptions, such as `RawMessageDelivery=true`",
        |d, n, v| {
            draft(d).topic(n).subscription_attributes = attributes(v)?;
            Ok(None)
        },
    ),
];

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn attributes_are_read_in_both_forms_of_the_aws_cli() {
        let expected = BTreeMap::from(
            [("A", "5"), ("B", "x")].map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        assert_eq!(attributes("A=5, B = x,"), Ok(expected.clone()));
        assert_eq!(attributes(r#"{"A": 5, "B": "x"}"#), Ok(expected));
        assert_eq!(
            attributes(r#"{"P": {"k": ["v"]}}"#).unwrap()["P"],
            r#"{"k":["v"]}"#
        );
        assert!(attributes("A").is_err() && attributes("{A=5}").is_err());
    }

    #[test]
    fn environment_declares_a_key_queues_and_topics() {
        let read = |variables: &[(&str, &str)]| {
            let env = |name: &str| {
                variables
                    .iter()
                    .find(|one| one.0 == name)
                    .map(|one| one.1.to_owned())
            };
            let (mut draft, mut config) = (DeclarationsDraft::default(), Config::default());
            let invalid = draft.apply_environment(&env);
            draft.finish(&mut config).unwrap();
            (
                config,
                invalid
                    .into_iter()
                    .map(|(name, _)| name)
                    .collect::<Vec<_>>(),
            )
        };
        let (config, invalid) = read(&[
            ("LEVERET_DEFAULT_ACCESS_KEY_ID", "test"),
            ("LEVERET_DEFAULT_SECRET_ACCESS_KEY", "secret"),
            ("LEVERET_DEFAULT_QUEUES", "orders, jobs.fifo"),
            ("LEVERET_DEFAULT_TOPICS", "news:orders+audit,alerts"),
        ]);
        assert!(invalid.is_empty());
        let key = &config.access_keys[0];
        assert_eq!(
            [&key.id, &key.secret, &key.user, &key.vhost],
            ["test", "secret", "guest", "/"]
        );
        let queues: Vec<_> = config
            .declarations
            .queues
            .iter()
            .map(|queue| &queue.name)
            .collect();
        assert_eq!(queues, ["jobs.fifo", "orders", "audit"]);
        assert_eq!(config.declarations.topics[1].queues, ["orders", "audit"]);
        assert_eq!(
            read(&[("LEVERET_DEFAULT_ACCESS_KEY_ID", "test")]).1,
            ["LEVERET_DEFAULT_SECRET_ACCESS_KEY"]
        );
    }
}
