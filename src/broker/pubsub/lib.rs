//! Publish-subscribe for SNS and CMQ: [`topics`] keeps topics and subscriptions, and [`push`] delivers to their endpoints.

pub mod push;
pub mod topics;
