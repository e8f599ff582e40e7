//! The HTTP backend, which asks a service about each login and each resource, as RabbitMQ's does.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderValue, header};

use leveret_base::text::percent_encode;
use leveret_core::ClaimedIdentity;
use leveret_net::http_client::{HttpClient, HttpClientError};
use leveret_net::tls::TlsError;
use leveret_runtime::Supervisor;

use crate::backend::{
    AcceptedUser, AccessDecision, AccessQuery, Backend, BackendRefusal, BackendResult, LoginStep,
    PermissionSource, RemotePermissions,
};
use crate::health::BackendHealth;
use crate::settings::{AuthSettings, HttpAuthSettings};

const CONCURRENT_REQUESTS: usize = 256;
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// A server may close an idle connection just as it is reused.
const RETRIES: usize = 3;
const REASON_CHARS_MAX: usize = 200;

/// The indexes of [`HttpAuthSettings::urls`].
const USER: usize = 0;
const VHOST: usize = 1;
const RESOURCE: usize = 2;
const TOPIC: usize = 3;

/// Encodes parameters for a query string or a form.
pub(crate) fn encode_form<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let pairs = parameters
        .into_iter()
        .map(|(name, value)| format!("{}={}", percent_encode(name), percent_encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

/// Returns configured parameters in the form that [`encode_form`] takes.
pub(crate) fn form_pairs(
    parameters: &BTreeMap<String, String>,
) -> impl Iterator<Item = (&str, &str)> {
    parameters.iter().map(|(name, value)| (&**name, &**value))
}

/// Appends encoded parameters to a URL that may already have some.
pub(crate) fn with_query(url: &str, query: &str) -> String {
    match (query, url.contains('?')) {
        ("", _) => url.to_owned(),
        (_, true) => format!("{url}&{query}"),
        (_, false) => format!("{url}?{query}"),
    }
}

/// Posts a form, and returns the status and the body.
pub(crate) async fn post_form(
    client: &HttpClient,
    url: &str,
    form: String,
) -> Result<(u16, bytes::Bytes), HttpClientError> {
    let headers = vec![(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-www-form-urlencoded"),
    )];
    let response = client.post_for_response(url, headers, form.into()).await?;
    Ok((response.status().as_u16(), response.into_body()))
}

pub(crate) struct HttpBackend {
    settings: HttpAuthSettings,
    client: HttpClient,
    pub health: Arc<BackendHealth>,
}

impl HttpBackend {
    pub fn new(all: &AuthSettings, supervisor: &Supervisor) -> Result<Arc<Self>, TlsError> {
        let (settings, timeout) = (all.http.clone(), all.http.timeout.unwrap_or(all.timeout));
        Ok(Arc::new(Self {
            client: HttpClient::with_tls(supervisor, timeout, settings.tls.client_config()?),
            health: BackendHealth::new("http", "", CONCURRENT_REQUESTS, timeout, supervisor),
            settings,
        }))
    }

    /// While the service is failing, checks whether it responds to a request about no vhost for no user.
    pub async fn maintain(self: &Arc<Self>) {
        if self.health.status().failing.is_some() {
            // The result is recorded as the backend's health.
            drop(
                self.ask(
                    VHOST,
                    encode_form([
                        ("username", ""),
                        ("vhost", ""),
                        ("tags", ""),
                        ("ip", "127.0.0.1"),
                    ]),
                )
                .await,
            );
        }
    }

    /// Sends a request, and returns the words after `allow`.
    async fn ask(self: &Arc<Self>, path: usize, form: String) -> BackendResult<Vec<String>> {
        let backend = Arc::clone(self);
        let request = async move {
            let mut response = backend.send(path, &form).await;
            for _ in 0..RETRIES {
                if matches!(response, Err(HttpClientError::Connection(_))) {
                    response = backend.send(path, &form).await;
                }
            }
            let (status, body) = response.map_err(BackendRefusal::failed)?;
            parse_response(status, &String::from_utf8_lossy(&body))
        };
        self.health.run(request).await
    }

    async fn send(&self, path: usize, form: &str) -> Result<(u16, bytes::Bytes), HttpClientError> {
        let url = &self.settings.urls[path];
        match self.settings.post {
            true => post_form(&self.client, url, form.to_owned()).await,
            false => {
                self.client
                    .get(&with_query(url, form), RESPONSE_BYTES_MAX)
                    .await
            }
        }
    }
}

fn parse_response(status: u16, body: &str) -> BackendResult<Vec<String>> {
    if !matches!(status, 200 | 201) {
        return Err(BackendRefusal::Failed(format!(
            "the service responded with HTTP status {status}"
        )));
    }
    // Other kinds of white space are part of a tag.
    let mut words = body.trim_ascii().split(' ').filter(|word| !word.is_empty());
    match words
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase()
        .as_str()
    {
        "allow" => Ok(words.map(str::to_owned).collect()),
        "deny" => Err(BackendRefusal::Denied(format!(
            "the service responded '{body}'"
        ))),
        // The body is not quoted, because an error page may repeat the request with its password.
        _ => Err(BackendRefusal::failed(
            "the service's response starts with neither 'allow' nor 'deny'",
        )),
    }
}

impl Backend for HttpBackend {
    fn log_in(
        self: Arc<Self>,
        claim: &ClaimedIdentity,
        _: LoginStep,
    ) -> BoxFuture<'_, BackendResult<AcceptedUser>> {
        Box::pin(async move {
            let optional = [
                ("password", &claim.password),
                ("vhost", &claim.vhost),
                ("client_id", &claim.client_id),
            ];
            let optional = optional
                .into_iter()
                .filter_map(|(name, value)| Some((name, value.as_deref()?)));
            let form = encode_form(
                [("username", claim.user.as_str())]
                    .into_iter()
                    .chain(optional),
            );
            let tags = self.ask(USER, form).await.map_err(|refusal| {
                match (refusal, claim.password.as_deref()) {
                    (BackendRefusal::Denied(reason), password) => {
                        let hidden = password
                            .filter(|password| !password.is_empty())
                            .map(|password| reason.replace(password, "(hidden)"));
                        BackendRefusal::Denied(
                            hidden
                                .unwrap_or(reason)
                                .replace(char::is_control, " ")
                                .chars()
                                .take(REASON_CHARS_MAX)
                                .collect(),
                        )
                    }
                    (failure, _) => failure,
                }
            })?;
            let permissions = HttpPermissions {
                backend: self,
                user: claim.user.clone(),
                tags: tags.join(" "),
                peer: claim.peer.to_string(),
                client_id: claim.client_id.clone(),
            };
            Ok(AcceptedUser {
                name: claim.user.clone(),
                tags,
                token: None,
                permissions: PermissionSource::Remote(Arc::new(permissions)),
            })
        })
    }
}

struct HttpPermissions {
    backend: Arc<HttpBackend>,
    user: String,
    tags: String,
    peer: String,
    client_id: Option<String>,
}

impl RemotePermissions for HttpPermissions {
    fn decide<'a>(
        &'a self,
        query: &'a AccessQuery,
    ) -> BoxFuture<'a, BackendResult<AccessDecision>> {
        let mut form = vec![
            ("username", &*self.user),
            ("vhost", &query.vhost),
            ("tags", &self.tags),
        ];
        let mut path = VHOST;
        if let Some(resource) = &query.resource {
            form.extend([
                ("resource", resource.kind),
                ("name", &resource.name),
                ("permission", resource.permission.name()),
            ]);
            path = RESOURCE;
            if let Some(key) = &resource.routing_key {
                form.extend([
                    ("routing_key", &**key),
                    ("variable_map.username", &self.user),
                    ("variable_map.vhost", &query.vhost),
                ]);
                form.extend(
                    self.client_id
                        .as_deref()
                        .map(|id| ("variable_map.client_id", id)),
                );
                path = TOPIC;
            }
        } else {
            form.push(("ip", &self.peer));
        }
        form.extend(
            self.client_id
                .as_deref()
                .filter(|_| path != TOPIC)
                .map(|id| ("client_id", id)),
        );
        let form = encode_form(form);
        Box::pin(async move {
            self.backend
                .ask(path, form)
                .await
                .and_then(|words| decision_of(&words))
        })
    }
}

/// Judges the words after `allow` in the response to a permission check.
fn decision_of(words: &[String]) -> BackendResult<AccessDecision> {
    if words.is_empty() {
        Ok(true.into())
    } else {
        Err(BackendRefusal::failed(
            "the service's response has further words after 'allow'",
        ))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_the_word_allow_with_a_success_status_allows() {
        assert_eq!(parse_response(200, " ALLOW\n"), Ok(vec![]));
        assert_eq!(
            parse_response(201, "allow management  x"),
            Ok(vec!["management".to_owned(), "x".to_owned()])
        );
        assert!(matches!(
            parse_response(200, "Deny locked"),
            Err(BackendRefusal::Denied(_))
        ));
        for (status, body) in [
            (200, ""),
            (200, "allowed"),
            (200, "<html>allow"),
            (500, "allow"),
            (302, "allow"),
        ] {
            assert!(
                matches!(parse_response(status, body), Err(BackendRefusal::Failed(_))),
                "{status} {body}"
            );
        }
    }

    #[test]
    fn only_a_plain_space_separates_tags() {
        for space in ['\u{a0}', '\u{3000}', '\t'] {
            let tag = format!("Helpdesk{space}administrator");
            assert_eq!(parse_response(200, &format!("allow {tag}")), Ok(vec![tag]));
        }
    }

    #[test]
    fn permission_needs_allow_without_further_words() {
        let is_granted = |body| decision_of(&parse_response(200, body).unwrap()).is_ok();
        assert_eq!(["allow\n", "allow = false"].map(is_granted), [true, false]);
    }

    #[test]
    fn names_stay_text_in_a_query() {
        let form = encode_form([("username", "a&tags=administrator #ü")]);
        assert_eq!(
            with_query("http://h/u?k=1", &form),
            "http://h/u?k=1&username=a%26tags%3Dadministrator%20%23%C3%BC"
        );
    }
}
