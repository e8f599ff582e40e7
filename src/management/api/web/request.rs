//! Request parsing: path segments, query parameters, and typed access to JSON bodies.

use std::collections::HashMap;

use axum::http::{HeaderMap, Method, StatusCode};
use serde_json::{Map, Value};

use super::error::ApiError;
use super::json;
use leveret_amqp::FieldTable;
use leveret_base::text::{self, percent_encode};
pub use leveret_http::url::decode;

/// A parsed management API request.
#[derive(Clone, Debug)]
pub struct ApiRequest {
    /// The method. HEAD is replaced with GET.
    pub method: Method,
    /// The path segments after `/api/`, each percent-decoded.
    pub path: Vec<String>,
    /// Query parameters. If a name is repeated, the last value is kept.
    pub query: HashMap<String, String>,
    /// Headers.
    pub headers: HeaderMap,
    /// The body as sent.
    pub body: Vec<u8>,
}

/// Percent-encodes like `quote_plus`: a space becomes `+`, and everything except letters, digits and `-._` is escaped, including `~`.
pub fn quote(text: &str) -> String {
    percent_encode(text).replace("%20", "+").replace('~', "%7E")
}

/// Splits a raw path into decoded segments, ignoring trailing slashes.
pub fn segments(path: &str) -> Option<Vec<String>> {
    let path = path.trim_end_matches('/');
    let path = path.strip_prefix('/').unwrap_or(path);
    path.split('/')
        .map(|segment| decode(segment, false))
        .collect()
}

/// Decoded parameters of a raw query, in order.
pub fn pairs(query: &str) -> impl Iterator<Item = (String, String)> + '_ {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.filter_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        Some((decode(key, true)?, decode(value, true)?))
    })
}

/// Decoded parameters of a raw query.
pub fn parameters(query: &str) -> HashMap<String, String> {
    pairs(query).collect()
}

/// Returns a numeric parameter, or `default_value` if it is absent.
///
/// # Errors
/// 400 if it is not a number.
pub fn number(
    query: &HashMap<String, String>,
    name: &str,
    default_value: u64,
) -> Result<u64, ApiError> {
    let Some(text) = query.get(name) else {
        return Ok(default_value);
    };
    let number = text.trim().parse();
    number.map_err(|_| ApiError::bad_request(format!("{name} must be a number, not '{text}'")))
}

/// Fails with 400 unless AMQP can carry `text` as a name, a routing key or a property.
pub fn check_short(what: &str, text: &str) -> Result<(), ApiError> {
    if text.len() > usize::from(u8::MAX) {
        let reason = format!("{what} is longer than 255 bytes");
        return Err(ApiError::bad_request(reason));
    }
    Ok(())
}

impl ApiRequest {
    /// Returns the path segments, for route matching.
    pub fn segments(&self) -> Vec<&str> {
        self.path.iter().map(String::as_str).collect()
    }

    /// Returns a query parameter.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// Returns a numeric parameter capped at `max`, or `default_value` if it is absent.
    ///
    /// # Errors
    /// 400 if it is not a number.
    pub fn number(&self, name: &str, default_value: u64, max: u64) -> Result<u64, ApiError> {
        Ok(number(&self.query, name, default_value)?.min(max))
    }

    /// Whether a parameter is `true`.
    pub fn is_set(&self, name: &str) -> bool {
        self.parameter(name) == Some("true")
    }

    /// Parses the body as a JSON object. An empty body, `null` and `undefined` count as an empty object.
    ///
    /// # Errors
    /// 400 if the body is not a JSON object. For an unsupported text encoding, the error includes the position.
    pub fn object(&self) -> Result<JsonBody, ApiError> {
        JsonBody::read(&self.body)
    }

    /// Checks that the `Content-Type` is JSON, a wildcard or absent.
    ///
    /// # Errors
    /// 415 otherwise.
    pub fn require_json_content_type(&self) -> Result<(), ApiError> {
        let content_type = self.header("content-type").unwrap_or("*/*");
        match content_type.starts_with("application/json") || content_type.starts_with("*/*") {
            true => Ok(()),
            false => Err(ApiError::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "unsupported_media_type",
                "the Content-Type must be application/json",
            )),
        }
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// A JSON object from a request.
#[derive(Debug, Default)]
pub struct JsonBody(pub Map<String, Value>);

fn type_error(kind: &str, value: &Value) -> ApiError {
    ApiError::bad_request(format!("[{{not_{kind},{}}}]", erlang_term(value)))
}

fn erlang_term(value: &Value) -> String {
    match value {
        Value::String(text) => format!("<<\"{text}\">>"),
        other => other.to_string(),
    }
}

impl JsonBody {
    /// Parses a JSON object, in the encoding that its byte order mark indicates. Empty input, `null` and `undefined` count as an empty
    /// object.
    ///
    /// # Errors
    /// As for [`ApiRequest::object`].
    pub fn read(bytes: &[u8]) -> Result<Self, ApiError> {
        let text = text::decode(bytes).map_err(|error| {
            // Programs send UTF-8, so this is probably a file saved from an editor.
            ApiError::bad_request(format!("not_json: {error}"))
        })?;
        let trimmed = text.trim_ascii();
        if trimmed.is_empty() || trimmed == "undefined" {
            return Ok(Self(Map::new()));
        }
        match serde_json::from_str(trimmed) {
            Ok(Value::Object(object)) => Ok(Self(object)),
            Ok(Value::Null) => Ok(Self(Map::new())),
            Ok(Value::String(_)) => Err(ApiError::bad_request(
                "invalid payload: the request body JSON-decoded to a string. Is the input doubly-JSON-encoded?",
            )),
            Ok(_) | Err(_) => Err(ApiError::bad_request("not_json")),
        }
    }

    /// Like [`Self::read`], for a file that a person may have edited. The error names the line and the cause.
    ///
    /// # Errors
    /// 400.
    pub fn read_file(bytes: &[u8]) -> Result<Self, ApiError> {
        Self::read(bytes).map_err(|error| {
            match text::decode(bytes).map(|text| serde_json::from_str::<Value>(&text)) {
                Ok(Err(cause)) => ApiError::bad_request(format!("not_json: {cause}")),
                Ok(Ok(value)) if !value.is_string() => {
                    ApiError::bad_request("not_json: expected an object at the top level")
                }
                _ => error,
            }
        })
    }

    /// Copies a nested object. Anything else counts as an empty object.
    pub fn nested(value: Option<&Value>) -> Self {
        let object = value.and_then(Value::as_object);
        Self(object.cloned().unwrap_or_default())
    }

    /// Returns a value if it is present and not null.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    /// Checks that all of these keys are present.
    ///
    /// # Errors
    /// 400, listing the missing keys.
    pub fn require(&self, keys: &[&str]) -> Result<(), ApiError> {
        let missing: Vec<&str> = keys
            .iter()
            .copied()
            .filter(|key| self.0.get(*key).is_none())
            .collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(ApiError::keys_missing(&missing)),
        }
    }

    /// Returns a string field.
    ///
    /// # Errors
    /// 400 if it has another type.
    pub fn text(&self, key: &str) -> Result<Option<String>, ApiError> {
        match self.get(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone())),
            Some(other) => Err(type_error("string", other)),
        }
    }

    /// Returns `routing_key`, which is empty if the field is absent. Fails with 400 if it is not a short string.
    pub fn routing_key(&self) -> Result<String, ApiError> {
        let routing_key = self.text("routing_key")?.unwrap_or_default();
        check_short("routing key", &routing_key)?;
        Ok(routing_key)
    }

    /// Like [`Self::flag`], with `None` for an absent field.
    pub fn optional_flag(&self, key: &str) -> Result<Option<bool>, ApiError> {
        self.get(key).map(|_| self.flag(key)).transpose()
    }

    /// Returns a boolean field, which may be written as a string. Defaults to `false`.
    ///
    /// # Errors
    /// 400 if it is not a boolean.
    pub fn flag(&self, key: &str) -> Result<bool, ApiError> {
        match self.get(key) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text == "true" => Ok(true),
            Some(Value::String(text)) if text == "false" => Ok(false),
            Some(other) => Err(type_error("boolean", other)),
        }
    }

    /// Returns an integer field, which may be written as a string.
    ///
    /// # Errors
    /// 400 if it is not an integer.
    pub fn integer(&self, key: &str) -> Result<Option<i64>, ApiError> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let number = match value {
            Value::Number(number) => number.as_i64(),
            Value::String(text) => text.trim().parse().ok(),
            _ => None,
        };
        match number {
            Some(number) => Ok(Some(number)),
            None => Err(type_error("integer", value)),
        }
    }

    /// Returns an arguments table, which is empty if the field is absent. RabbitMQ's clients send `[]` for an empty table.
    ///
    /// # Errors
    /// 400 if it is not an object.
    pub fn table(&self, key: &str) -> Result<FieldTable, ApiError> {
        match self.get(key) {
            None => Ok(FieldTable::default()),
            Some(Value::Object(object)) => json::to_table(object),
            Some(Value::Array(items)) if items.is_empty() => Ok(FieldTable::default()),
            Some(other) => Err(type_error("object", other)),
        }
    }

    /// Returns a list of strings, written as an array or as one string separated by commas or spaces.
    ///
    /// # Errors
    /// 400 if it has another type.
    pub fn string_list(&self, key: &str) -> Result<Option<Vec<String>>, ApiError> {
        let string_list = |text: &str| {
            let string_list = text.split([',', ' ']).map(str::trim);
            string_list
                .filter(|word| !word.is_empty())
                .map(str::to_owned)
                .collect()
        };
        match self.get(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(string_list(text))),
            Some(Value::Array(items)) => {
                let texts = items.iter().map(|item| {
                    let text = item.as_str().ok_or_else(|| type_error("string", item))?;
                    Ok(text.to_owned())
                });
                texts.collect::<Result<_, ApiError>>().map(Some)
            }
            Some(other) => Err(type_error("string", other)),
        }
    }
}
