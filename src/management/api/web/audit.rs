//! Writes changes made through the management API to the audit log ([`leveret_runtime::audit`]). This covers users over HTTP and the
//! operator's command line, which uses the same resources.
//!
//! The route table ([`super::routes`]) supplies the text for each action. A request body is logged only if it sets permissions, policies,
//! limits or similar, because definitions, arguments and URIs may contain secrets.
//!
//! Publishing and getting messages, resetting statistics and logins ([`super::auth`]) are not audited here.

use serde_json::{Value, json};

use super::request::ApiRequest;
use crate::api::{Context, HandlerResult};
use leveret_runtime::audit::{self, Name};

/// The maximum number of characters logged from a request body.
const BODY_CHARS_MAX: usize = 400;

/// Runs a request's handler. If the route has an audit action (a verb and its object), logs it with the outcome.
pub(crate) async fn audit_action(
    context: &Context,
    audit_action: Option<(&str, &str)>,
    handler: impl Future<Output = HandlerResult>,
) -> HandlerResult {
    let response = handler.await;
    let Some(audit_action) = audit_action else {
        return response;
    };
    let mut description = describe_action(audit_action, &context.path());
    description
        .extend(loggable_body(&context.request).map(|loggable_body| format!(": {loggable_body}")));
    let failure = response.as_ref().err().map(|error| match &error.reason {
        Value::String(reason) => reason.clone(),
        reason => reason.to_string(),
    });
    let failure = failure.as_deref();
    match context.caller.operator {
        true => audit::record(
            &context.caller.name,
            &"control socket",
            &description,
            failure,
        ),
        false => audit::record(&context.caller.name, &context.peer, &description, failure),
    }
    response
}

/// Formats a verb and its object, replacing each placeholder with a path segment.
fn describe_action((verb, object): (&str, &str), path: &[&str]) -> String {
    let mut text = format!("{verb} ");
    for part in object.split_inclusive(['{', '}']) {
        match part.strip_suffix('}').map(str::parse::<usize>) {
            Some(Ok(at)) => text += &Name(path.get(at).copied().unwrap_or_default()).to_string(),
            _ => text += part.trim_end_matches('{'),
        }
    }
    text
}

/// Returns the part of a request body that is safe to log. For a user, that is the tags and whether a password was set.
fn loggable_body(request: &ApiRequest) -> Option<String> {
    let kind = request.path.first()?;
    let body: Value = serde_json::from_slice(&request.body).ok()?;
    let loggable = match kind.as_str() {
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
        // Leave out the access key's secret.
        "leveret" if request.path.get(1).is_some_and(|what| what == "keys") => {
            let fields = ["user", "vhost", "note"].map(|key| (key, body.get(key)));
            let fields = fields.into_iter().filter(|(_, value)| value.is_some());
            fields
                .map(|(key, value)| (key.to_owned(), value.cloned().unwrap_or_default()))
                .collect()
        }
        // Leave out the source's addresses, which contain its login. The migration logs the source itself.
        "leveret" if request.path.get(1).is_some_and(|what| what == "migration") => {
            let options = ["dry_run", "ordered", "streams", "quiet_period"].into_iter();
            options
                .filter_map(|key| Some((key.to_owned(), body.get(key)?.clone())))
                .collect()
        }
        // Leave out the password or token of a login test, and the codes and tokens of a browser's login.
        "leveret"
            if request
                .path
                .get(1)
                .is_some_and(|what| what == "test-login" || what == "oauth") =>
        {
            json!({"user": body.get("user")?})
        }
        "leveret" if body["messages"].is_array() => {
            // The messages may include their full content, so log only their number.
            let mut body = body;
            body["messages"] = json!(body["messages"].as_array().map_or(0, Vec::len));
            body
        }
        "permissions" | "topic-permissions" | "policies" | "operator-policies" | "vhost-limits"
        | "user-limits" | "cluster-name" | "leveret" => body,
        _ => return None,
    };
    let text = loggable.to_string();
    Some(text.chars().take(BODY_CHARS_MAX).collect())
}

#[cfg(test)]
mod test {
    use super::super::routes;
    use super::*;
    use axum::http::{HeaderMap, Method};
    use std::collections::HashMap;

    #[test]
    fn audit_text_names_the_resource_and_escapes_its_name() {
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
        for (method, path, expected) in rows {
            let path: Vec<&str> = path.split('/').collect();
            let route = routes::find(&path);
            let action = route.and_then(|route| route.audit_action(route.endpoint(method)?));
            let action = action.map(|action| describe_action(action, &path));
            assert_eq!(action.as_deref(), expected);
        }
    }

    #[test]
    fn passwords_secrets_and_uris_are_never_logged() {
        let loggable_body = |path: &str, body: &str| {
            loggable_body(&ApiRequest {
                method: Method::PUT,
                path: path.split('/').map(str::to_owned).collect(),
                query: HashMap::new(),
                headers: HeaderMap::new(),
                body: body.into(),
            })
        };
        let user = loggable_body("users/u", r#"{"password":"secret","tags":"administrator"}"#);
        assert_eq!(user.unwrap(), "a password, tags \"administrator\"");
        let key = loggable_body(
            "leveret/keys/AKID1",
            r#"{"user":"u","secret":"hidden","x":{"secret":"hidden"}}"#,
        );
        assert_eq!(key.unwrap(), r#"{"user":"u"}"#);
        assert_eq!(
            loggable_body("leveret/test-login", r#"{"user":"u","password":"hidden"}"#).unwrap(),
            r#"{"user":"u"}"#
        );
        assert_eq!(
            loggable_body("leveret/oauth/token", r#"{"refresh_token":"hidden"}"#),
            None
        );
        let permissions = r#"{"configure":".*"}"#;
        assert_eq!(
            loggable_body("permissions/v/u", permissions).unwrap(),
            permissions
        );
        assert_eq!(
            loggable_body(
                "parameters/shovel/v/s",
                r#"{"value":{"src-uri":"amqp://u:p@h"}}"#
            ),
            None
        );
    }
}
