//! Translates a static shovel's Erlang terms to the keys of a dynamic one, so that one parser validates both.

use leveret_amqp::value::{as_text, long_string};
use leveret_amqp::{AMQPValue, FieldTable, ShortString};
use leveret_base::erlang::ErlangTerm;
use leveret_client::{BindingRequest, ChannelRequest, ExchangeDeclaration, QueueDeclaration};

use crate::{InvalidDefinition, ShovelDefinition};

/// The settings of a static shovel's destination that have no effect.
pub const IGNORED_SETTINGS: [&str; 3] = ["mandatory", "immediate", "delivery_annotations"];
const SOURCE: &str = "src-";
const DESTINATION: &str = "dest-";

fn members<'a>(name: &str, list: &'a ErlangTerm) -> Result<&'a [ErlangTerm], String> {
    match list {
        ErlangTerm::List(members) => Ok(members),
        _ => Err(format!("{name} should be a list")),
    }
}

/// Returns the entries of a property list. A bare atom stands for true, and the type in `{Name, Type, Value}` is left out.
fn entries(name: &str, list: &ErlangTerm) -> Result<Vec<(String, ErlangTerm)>, String> {
    let entry = |member: &ErlangTerm| match (member, member.tagged()) {
        (ErlangTerm::Atom(flag), _) => Ok((flag.clone(), ErlangTerm::Atom("true".to_owned()))),
        (_, Some((key, [value] | [ErlangTerm::Atom(_), value]))) => {
            Ok((key.to_owned(), value.clone()))
        }
        _ => Err(format!("{name} should be a list of {{Key, Value}}")),
    };
    members(name, list)?.iter().map(entry).collect()
}

fn insert(table: &mut FieldTable, key: String, value: AMQPValue) -> Result<(), String> {
    table.insert(
        ShortString::try_new(key).map_err(|_| "a key is longer than 255 bytes")?,
        value,
    );
    Ok(())
}

fn table(name: &str, list: &ErlangTerm) -> Result<FieldTable, String> {
    let mut table = FieldTable::default();
    for (key, term) in entries(name, list)? {
        let value = value(&key, &term)?;
        insert(&mut table, key, value)?;
    }
    Ok(table)
}

fn value(name: &str, term: &ErlangTerm) -> Result<AMQPValue, String> {
    let invalid = || format!("{name} has an unsupported value");
    Ok(match term {
        ErlangTerm::Atom(word) => word
            .parse()
            .map_or_else(|_| long_string(&word.replace('_', "-")), AMQPValue::Boolean),
        ErlangTerm::Text(text) => long_string(text.as_str()),
        ErlangTerm::Number(text) => text
            .parse()
            .map(AMQPValue::LongLongInt)
            .or(text.parse().map(AMQPValue::Double))
            .map_err(|_| invalid())?,
        ErlangTerm::List(all) if matches!(all[..], [ErlangTerm::Text(_), ..]) => {
            AMQPValue::FieldArray(
                all.iter()
                    .map(|one| value(name, one))
                    .collect::<Result<Vec<_>, _>>()?
                    .into(),
            )
        }
        ErlangTerm::List(_) => AMQPValue::FieldTable(table(name, term)?),
        ErlangTerm::Tuple(..) => return Err(invalid()),
    })
}

fn declaration(method: &str, fields: &ErlangTerm) -> Result<ChannelRequest, String> {
    let fields = if matches!(fields, ErlangTerm::Atom(_)) {
        FieldTable::default()
    } else {
        table(method, fields)?
    };
    let is_valid = |(name, value): &(&ShortString, &AMQPValue)| match name.as_str() {
        "queue" | "exchange" | "type" | "routing_key" | "source" | "destination" => {
            as_text(value).is_some_and(|text| text.len() <= 255)
        }
        "passive" | "durable" | "exclusive" | "auto_delete" | "internal" | "nowait" => {
            value.as_bool().is_some()
        }
        name => name == "arguments" && value.as_field_table().is_some(),
    };
    if let Some((name, _)) = fields.inner().iter().find(|field| !is_valid(field)) {
        return Err(format!(
            "the field {name} of {method} is unknown, or has the wrong type"
        ));
    }
    let get = |name: &str| fields.inner().get(name);
    let text = |name: &str| get(name).and_then(as_text).unwrap_or_default().to_owned();
    let flag = |name: &str| get(name) == Some(&AMQPValue::Boolean(true));
    let arguments = get("arguments").and_then(AMQPValue::as_field_table);
    let arguments = arguments.cloned().unwrap_or_default();
    let (passive, durable, auto_delete) = (flag("passive"), flag("durable"), flag("auto_delete"));
    let binding = |source, destination, arguments| BindingRequest {
        source: text(source),
        destination: text(destination),
        routing_key: text("routing_key"),
        arguments,
    };
    Ok(match method {
        "queue.declare" => ChannelRequest::DeclareQueue(QueueDeclaration {
            queue: text("queue"),
            exclusive: flag("exclusive"),
            passive,
            durable,
            auto_delete,
            arguments,
        }),
        "exchange.declare" => {
            let kind = Some(text("type"))
                .filter(|kind| !kind.is_empty())
                .unwrap_or_else(|| "direct".to_owned());
            ChannelRequest::DeclareExchange(ExchangeDeclaration {
                exchange: text("exchange"),
                internal: flag("internal"),
                kind,
                passive,
                durable,
                auto_delete,
                arguments,
            })
        }
        "queue.bind" => ChannelRequest::BindQueue(binding("exchange", "queue", arguments)),
        "exchange.bind" => {
            ChannelRequest::BindExchange(binding("source", "destination", arguments))
        }
        _ => return Err(format!("the declaration {method} is not supported")),
    })
}

#[derive(Default)]
struct Translation {
    keys: FieldTable,
    /// The headers in `publish_properties`, which a dynamic shovel cannot set.
    headers: Option<AMQPValue>,
    declarations: [Vec<ChannelRequest>; 2],
}

impl Translation {
    /// Adds the settings of one `end`, or those of the top level if it is empty. The format before RabbitMQ 3.7 has most at the top level.
    fn add(&mut self, end: &str, name: &str, settings: &ErlangTerm) -> Result<(), String> {
        for (key, term) in entries(name, settings)? {
            match (end, key.as_str()) {
                ("", "source" | "sources") => self.add(SOURCE, &key, &term)?,
                ("", "destination" | "destinations") | (_, "publish_fields") => {
                    self.add(DESTINATION, &key, &term)?
                }
                (SOURCE | DESTINATION, "declarations") => {
                    for (method, fields) in entries(&key, &term)? {
                        self.declarations[usize::from(end == DESTINATION)]
                            .push(declaration(&method, &fields)?);
                    }
                }
                (DESTINATION, key) if IGNORED_SETTINGS.contains(&key) => {}
                _ => self.add_key(end, &key, value(&key, &term)?)?,
            }
        }
        Ok(())
    }

    fn add_key(&mut self, end: &str, key: &str, value: AMQPValue) -> Result<(), String> {
        let key = match (end, key) {
            ("", "queue") => "src-queue",
            (_, "uris" | "brokers" | "broker") => "uri",
            (SOURCE, "source_address") | (DESTINATION, "target_address") => "address",
            (DESTINATION, "routing_key") => "exchange-key",
            _ => key,
        };
        let value = match value {
            AMQPValue::Double(seconds) if key == "reconnect_delay" => {
                AMQPValue::LongLongInt(seconds.ceil() as i64)
            }
            AMQPValue::FieldTable(properties) if key == "publish_properties" => {
                let mut properties = properties.inner().clone();
                self.headers = properties.remove("headers");
                AMQPValue::FieldTable(properties.into())
            }
            value => value,
        };
        insert(
            &mut self.keys,
            format!("{end}{}", key.replace('_', "-")),
            value,
        )
    }
}

impl ShovelDefinition {
    /// Parses the settings of the static shovel called `name`.
    ///
    /// # Errors
    /// The problems. Most are described by the keys of a dynamic shovel.
    pub fn parse_static(name: &str, settings: &ErlangTerm) -> Result<Self, InvalidDefinition> {
        let mut translation = Translation::default();
        translation
            .add("", name, settings)
            .map_err(|problem| InvalidDefinition(vec![problem]))?;
        let mut definition = Self::parse(name, &AMQPValue::FieldTable(translation.keys))?;
        if let Some(headers) = translation.headers {
            definition.properties.insert("headers".into(), headers);
        }
        Ok(Self {
            declarations: translation.declarations,
            source_predeclared: Some(true),
            ..definition
        })
    }
}
