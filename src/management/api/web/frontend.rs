//! Operator settings for the management API's HTTP surface: path prefix, response headers and CORS.
//!
//! These correspond to RabbitMQ's `rabbit_mgmt_cors` and `rabbit_mgmt_headers`. Authentication is in `auth`.

use axum::body::Body;
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header,
};

use super::encoding::Encoding;
use super::page;
use super::response::success_response;
use crate::api::{ApiError, ApiResponse};

/// The redirect URI that identity providers have registered for RabbitMQ's UI.
const OAUTH_CALLBACK_PATH: &str = "/js/oidc-oauth/login-callback.html";

/// Path prefix, response headers, CORS and other settings of the management API and UI.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrontendOptions {
    /// The path prefix before `/api`, such as `/a/b`. Empty for no prefix.
    pub prefix: String,
    /// Headers added to every response, replacing the defaults. An empty value removes the header.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Origins allowed by CORS. `*` allows every origin.
    pub origins: Vec<String>,
    /// How long a browser may cache a preflight response, in seconds. `None` leaves this to the browser.
    pub origins_max_age_s: Option<u32>,
    /// Render lists as if `disable_stats=true` were set.
    pub without_stats: bool,
    /// Render queue lists as if `enable_queue_totals=true` were set.
    pub queue_totals: bool,
    /// Operator policies are read-only.
    pub operator_policies_fixed: bool,
    /// HTTP Basic authentication is disabled.
    pub without_basic: bool,
    /// The web UI's login session timeout, in minutes.
    pub session_minutes: Option<u32>,
}

/// The parts of a request that determine the CORS headers of its response.
#[derive(Debug)]
pub struct CorsRequest {
    origin: Option<HeaderValue>,
    headers: Option<HeaderValue>,
    preflight: bool,
}

impl CorsRequest {
    /// Extracts the CORS fields of a request.
    pub fn from_request(method: &Method, headers: &HeaderMap) -> Self {
        Self {
            origin: headers.get(header::ORIGIN).cloned(),
            headers: headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned(),
            preflight: *method == Method::OPTIONS,
        }
    }
}

impl FrontendOptions {
    /// Returns the path without the configured prefix.
    ///
    /// # Errors
    /// 404 if the path is not under the prefix.
    pub fn unprefixed<'a>(&self, path: &'a str) -> Result<&'a str, ApiError> {
        let unprefixed = path.strip_prefix(&*self.prefix);
        let unprefixed =
            unprefixed.filter(|unprefixed| unprefixed.is_empty() || unprefixed.starts_with('/'));
        unprefixed.ok_or_else(ApiError::not_found)
    }

    /// Serves a file of the web UI, if the request is for one. Also handles `OPTIONS /`, which HAProxy uses as a health check.
    pub fn page(&self, request: &Request<Body>) -> Option<Response<Body>> {
        let path = self.unprefixed(request.uri().path()).ok()?;
        match *request.method() {
            Method::GET | Method::HEAD if path.is_empty() => Some(self.redirect_to_root()),
            Method::GET if path == OAUTH_CALLBACK_PATH => {
                Some(self.redirect_to_page(&format!("?{}", request.uri().query()?)))
            }
            Method::GET | Method::HEAD => page::file(path, request.headers()),
            Method::OPTIONS if matches!(path, "" | "/") => {
                let methods = ApiResponse::Allowed("HEAD, GET, OPTIONS".to_owned());
                Some(success_response(methods, Encoding::Identity))
            }
            _ => None,
        }
    }

    /// Redirects to the prefix followed by `/`, because the UI uses relative paths.
    fn redirect_to_root(&self) -> Response<Body> {
        self.redirect(StatusCode::TEMPORARY_REDIRECT, "")
    }

    /// Redirects to the UI, and passes it a query or a fragment.
    pub(crate) fn redirect_to_page(&self, suffix: &str) -> Response<Body> {
        self.redirect(StatusCode::SEE_OTHER, suffix)
    }

    fn redirect(&self, status: StatusCode, suffix: &str) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        if let Ok(page) = HeaderValue::from_bytes(format!("{}/{suffix}", self.prefix).as_bytes()) {
            response.headers_mut().insert(header::LOCATION, page);
            *response.status_mut() = status;
        }
        response
    }

    /// Adds the configured headers and the CORS headers to a response.
    pub fn add_response_headers(&self, cors: &CorsRequest, response: &mut Response<Body>) {
        let allow = response.headers().get(header::ALLOW).cloned();
        let headers = response.headers_mut();
        for (name, value) in &self.headers {
            match value.is_empty() {
                true => drop(headers.remove(name)),
                false => drop(headers.insert(name, value.clone())),
            }
        }
        let Some(origin) = cors
            .origin
            .as_ref()
            .filter(|origin| self.allows_origin(origin))
        else {
            return;
        };
        let yes = HeaderValue::from_static("true");
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, yes);
        if !cors.preflight {
            return;
        }
        let preflight_headers = [
            (header::ACCESS_CONTROL_ALLOW_METHODS, allow),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, cors.headers.clone()),
            (
                header::ACCESS_CONTROL_MAX_AGE,
                self.origins_max_age_s.map(HeaderValue::from),
            ),
        ];
        headers.extend(
            preflight_headers
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?))),
        );
    }

    fn allows_origin(&self, origin: &HeaderValue) -> bool {
        let origin = origin.as_bytes();
        let mut origins = self.origins.iter();
        origins.any(|one| one == "*" || one.as_bytes() == origin)
    }
}
