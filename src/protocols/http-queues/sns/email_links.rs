//! The pages behind the confirm and unsubscribe links in e-mails.
//!
//! Mail scanners open every link in a message. A link for an e-mail subscription therefore only shows a button, which repeats the request
//! as a POST. The subscription's protocol decides this, so the links of HTTP endpoints still work with a GET.

use axum::body::Body;
use axum::http::{HeaderValue, Response, header};

use super::confirm::subscription_name_in;
use super::{ActionResult, CONFIRM, SnsCall};
use crate::{sqs, xml};
use leveret_pubsub::topics::SubscriptionProtocol;

/// An unsigned request to confirm or end an e-mail subscription.
pub struct EmailLink {
    confirms: bool,
    topic: String,
}

impl EmailLink {
    /// Returns `None` for any other request.
    pub fn of(call: &SnsCall) -> Option<Self> {
        let confirms = call.action == CONFIRM;
        let (vhost, topic, name) = match confirms {
            _ if !call.via_link => return None,
            true => {
                let (vhost, topic) = call.parse_topic_arn(call.text("TopicArn")?).ok()?;
                (vhost, topic, subscription_name_in(call.text("Token")?)?)
            }
            false => call.parse_subscription_arn().ok()?,
        };
        let subscription = call
            .topic_service(&vhost)
            .any_subscription(&topic, &name)
            .ok()?;
        (subscription.protocol == SubscriptionProtocol::Mail).then_some(Self { confirms, topic })
    }

    /// Returns the page that asks the reader. Its form has no `action`, so the browser posts to the link itself.
    pub fn question_page(&self, request_id: &str) -> Response<Body> {
        let (question, button) = match self.confirms {
            true => (
                "Do you want to receive e-mail from this topic?",
                "Confirm subscription",
            ),
            false => (
                "Do you want to stop receiving e-mail from this topic?",
                "Unsubscribe",
            ),
        };
        let form = format!("<form method=\"post\"><button>{button}</button></form>");
        self.page(200, question, &form, request_id)
    }

    /// Returns the page that follows the button.
    pub fn result_page(&self, result: &ActionResult, request_id: &str) -> Response<Body> {
        let (status, text) = match result {
            Ok(_) if self.confirms => (200, "Your subscription is confirmed."),
            Ok(_) => (200, "You have unsubscribed."),
            Err(error) => (error.status, error.text.as_str()),
        };
        self.page(status, text, "", request_id)
    }

    fn page(&self, status: u16, text: &str, form: &str, request_id: &str) -> Response<Body> {
        let mut html = "<!DOCTYPE html><html lang=\"en\"><meta name=\"viewport\" content=\"width=device-width\">".to_owned();
        xml::text(&mut html, "title", &self.topic);
        xml::text(&mut html, "h1", &self.topic);
        xml::text(&mut html, "p", text);
        html.extend([form, "</html>"]);
        let mut response = sqs::response(status, "text/html; charset=utf-8", request_id, html);
        for (name, value) in [
            (
                header::CONTENT_SECURITY_POLICY,
                "default-src 'none'; form-action 'self'; frame-ancestors 'none'",
            ),
            (header::CACHE_CONTROL, "no-store"),
            (header::REFERRER_POLICY, "no-referrer"),
        ] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }
}
