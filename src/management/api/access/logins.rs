//! Routes for the authentication backends: the web UI's OAuth 2 login, the operator's login test, and the cache.

use std::net::SocketAddr;

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};

use crate::api::node::node_query::AuthCacheClear;
use crate::api::node::peers;
use crate::api::web::error::ApiError;
use crate::api::web::response::error_response;
use crate::api::web::{auth, request};
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::login_test::LoginTest;
use leveret_auth::{BrowserLogin, BrowserLoginError};
use leveret_base::text::percent_encode;
use leveret_client::Credentials;
use leveret_http::time_limits::read_body;

const POSTED_FORM_BYTES_MAX: usize = 256 * 1024;

/// `GET /api/auth`
pub async fn describe(context: &Context) -> HandlerResult {
    let login = context.api.authentication.browser_login();
    Ok(ApiResponse::Json(login.map_or_else(
        || json!({"oauth_enabled": false}),
        BrowserLogin::describe,
    )))
}

/// `POST /api/leveret/oauth/authorize` and `POST /api/leveret/oauth/token`
pub async fn browser_step(context: &Context, step: &str) -> HandlerResult {
    let login = context
        .api
        .authentication
        .browser_login()
        .ok_or_else(ApiError::not_found)?;
    let body: Value = serde_json::from_slice(&context.request.body)
        .map_err(|_| ApiError::bad_request("not_json"))?;
    let result = match step {
        "authorize" => login.authorize(&body).await,
        "token" => login.exchange(&body).await,
        _ => return Err(ApiError::not_found()),
    };
    result.map(ApiResponse::Json).map_err(|error| match error {
        BrowserLoginError::Refused(reason) => ApiError::bad_request(reason),
        BrowserLoginError::Provider(_) => {
            ApiError::new(StatusCode::BAD_GATEWAY, "bad_gateway", error.to_string())
        }
    })
}

/// Returns whether this is the `POST /login` with which an identity provider starts a session.
pub fn is_posted_token(api: &Api, request: &Request<Body>) -> bool {
    request.method() == Method::POST
        && api
            .options
            .front
            .unprefixed(request.uri().path())
            .is_ok_and(|path| path == "/login")
        && api
            .authentication
            .browser_login()
            .is_some_and(BrowserLogin::accepts_posted_tokens)
}

/// Checks the form's `access_token`, and passes it to the UI in the fragment of a redirect, which the browser sends to no server.
pub async fn accept_posted_token(
    api: &Api,
    posted: Request<Body>,
    peer: SocketAddr,
) -> Response<Body> {
    let Ok(body) = read_body(
        posted.into_body(),
        POSTED_FORM_BYTES_MAX,
        api.time_limits().read,
    )
    .await
    else {
        return error_response(&ApiError::bad_request(
            "the form is incomplete or too large",
        ));
    };
    let token = request::parameters(&String::from_utf8_lossy(&body))
        .remove("access_token")
        .unwrap_or_default();
    match auth::login(&api.node, Credentials::Token(token.clone().into()), peer).await {
        Ok(_) => api
            .options
            .front
            .redirect_to_page(&format!("#access_token={}", percent_encode(&token))),
        Err(_) => api.options.front.redirect_to_page("?error=access_denied"),
    }
}

/// `POST /api/leveret/test-login`
pub async fn test(context: &Context) -> HandlerResult {
    // The parser's message is not passed on, because it may quote the password.
    let expected = "the body must be an object with any of user, password, management, vhost, queue, exchange and routing_key";
    let test: LoginTest = serde_json::from_slice(&context.request.body)
        .map_err(|_| ApiError::bad_request(expected))?;
    if test
        .vhost
        .as_ref()
        .is_some_and(|vhost| !context.has_vhost(vhost))
    {
        return Err(ApiError::bad_request("the vhost does not exist"));
    }
    Ok(ApiResponse::Json(json!(
        context
            .api
            .authentication
            .test_login(context.node(), &test)
            .await
    )))
}

/// `DELETE /api/leveret/auth-cache` clears the cache of every node. It fails if a node did not answer.
pub async fn clear_cache(context: &Context) -> HandlerResult {
    peers::ask_all(context, AuthCacheClear {}).await;
    let missing: Vec<String> = context.unreachable_nodes.lock().iter().cloned().collect();
    if missing.is_empty() {
        return Ok(ApiResponse::NoContent);
    }
    let reason = format!(
        "the cache was cleared, except on these unreachable nodes: {}",
        missing.join(", ")
    );
    Err(ApiError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "service_unavailable",
        reason,
    ))
}
