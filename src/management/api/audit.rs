//! What is changed over the API, for the log ([`leveret_runtime::audit`]): by users over HTTP, and by whoever runs the node with the
//! command line, which asks the same resources.
//!
//! Shape: the words are in the paths' table ([`super::routes`]). Of what is written, the log has only what says who
//! may do what and which rules hold: definitions, arguments and addresses may hold secrets.
//! Not here: messages that are published or got, statistics that are reset, logins ([`super::auth`]).

use serde_json::{Value, json};

use super::request::ApiRequest;
use super::{Context, Handled};
use leveret_runtime::audit::{self, Name};

/// Longest text of what was written.
const GIVEN_MAX: usize = 400;

/// Does what a request asks for, and tells its deed, if it is one: a verb and its object.
pub(super) async fn told(
    context: &Context,
    told: Option<(&str, &str)>,
    doing: impl Future<Output = Handled>,
) -> Handled {
    let answer = doing.await;
    let Some(told) = told else {
        return answer;
    };
    let mut deed = deed(told, &context.path());
    deed.extend(given(&context.request).map(|given| format!(": {given}")));
    let refused = answer.as_ref().err().map(|error| match &error.reason {
        Value::String(reason) => reason.clone(),
        reason => reason.to_string(),
    });
    let refused = refused.as_deref();
    match context.who.operator {
        true => audit::tell(&context.who.name, &"control socket", &deed, refused),
        false => audit::tell(&context.who.name, &context.peer, &deed, refused),
    }
    answer
}

/// A verb and its object in words, with the path's segments in their places.
fn deed((verb, object): (&str, &str), path: &[&str]) -> String {
    let mut text = format!("{verb} ");
    for part in object.split_inclusive(['{', '}']) {
        match part.strip_suffix('}').map(str::parse::<usize>) {
            Some(Ok(at)) => text += &Name(path.get(at).copied().unwrap_or_default()).to_string(),
            _ => text += part.trim_end_matches('{'),
        }
    }
    text
}

/// What was written, where it holds no secret: of a user the tags, and whether the password was among it.
fn given(request: &ApiRequest) -> Option<String> {
    let kind = request.path.first()?;
    let body: Value = serde_json::from_slice(&request.body).ok()?;
    let shown = match kind.as_str() {
        "users"
            if request
                .path
                .get(1)
                .is_some_and(|name| name == "bulk-delete") =>
        {
            body
        }
        "users" => {
            let has = |key: &str| body.get(key).is_some_and(|value| !value.is_null());
            let password = match has("password") || has("password_hash") {
                true => "a password",
                false => "no password",
            };
            return Some(format!(
                "{password}, tags {}",
                body.get("tags").unwrap_or(&Value::Null)
            ));
        }
        // The secret is not told.
        "leveret" if request.path.get(1).is_some_and(|what| what == "keys") => {
            let said = ["user", "vhost", "note"].map(|key| (key, body.get(key)));
            let said = said.into_iter().filter(|(_, value)| value.is_some());
            said.map(|(key, value)| (key.to_owned(), value.cloned().unwrap_or_default()))
                .collect()
        }
        "leveret" if body["messages"].is_array() => {
            // Messages may be given as they were shown, with all that is in them.
            let mut body = body;
            body["messages"] = json!(body["messages"].as_array().map_or(0, Vec::len));
            body
        }
        "permissions" | "topic-permissions" | "policies" | "operator-policies" | "vhost-limits"
        | "user-limits" | "cluster-name" | "leveret" => body,
        _ => return None,
    };
    let text = shown.to_string();
    Some(text.chars().take(GIVEN_MAX).collect())
}

#[cfg(test)]
mod test {
    use super::super::routes;
    use super::*;
    use axum::http::{HeaderMap, Method};
    use std::collections::HashMap;

    #[test]
    fn a_deed_names_what_it_is_done_to_and_nobody_can_add_words() {
        let rows = [
            (
                "DELETE",
                "queues/v/q/contents",
                Some("purge queue 'q' in vhost 'v'"),
            ),
            (
                "PUT",
                "queues/v/{1}\n",
                Some(r"declare queue '{1}\n' in vhost 'v'"),
            ),
            (
                "DELETE",
                "connections/username/u",
                Some("close connections of user 'u'"),
            ),
            ("GET", "queues/v/q", None),
            ("POST", "queues/v/q/get", None),
            ("PUT", "nowhere", None),
        ];
        for (method, path, want) in rows {
            let path: Vec<&str> = path.split('/').collect();
            let route = routes::find(&path);
            let told = route.and_then(|route| route.deed(route.way(method)?));
            let told = told.map(|told| deed(told, &path));
            assert_eq!(told.as_deref(), want);
        }
    }

    #[test]
    fn a_password_is_never_told_and_neither_is_an_address() {
        let given = |path: &str, body: &str| {
            given(&ApiRequest {
                method: Method::PUT,
                path: path.split('/').map(str::to_owned).collect(),
                query: HashMap::new(),
                headers: HeaderMap::new(),
                body: body.into(),
            })
        };
        let user = given("users/u", r#"{"password":"secret","tags":"administrator"}"#);
        assert_eq!(user.unwrap(), "a password, tags \"administrator\"");
        let key = given(
            "leveret/keys/AKID1",
            r#"{"user":"u","secret":"hidden","x":{"secret":"hidden"}}"#,
        );
        assert_eq!(key.unwrap(), r#"{"user":"u"}"#);
        let rights = r#"{"configure":".*"}"#;
        assert_eq!(given("permissions/v/u", rights).unwrap(), rights);
        assert_eq!(
            given(
                "parameters/shovel/v/s",
                r#"{"value":{"src-uri":"amqp://u:p@h"}}"#
            ),
            None
        );
    }
}
