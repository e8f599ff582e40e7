//! Converts between errors and gRPC statuses. A status carries the error's cause in its details.

use std::error::Error;
use std::io;

use tonic::{Code, Status};

use super::tcp::UnknownHost;
use leveret_base::coding::{Reader, Stored};
use leveret_net::tls::{TlsMismatch, describe_error, is_about_certificate, mismatch_of_nodes};
use leveret_raft::{TransportCause, TransportError};

/// Returns the status with which a node rejects or ends a call.
pub(super) fn status_of(code: Code, error: TransportError) -> Status {
    let mut details = Vec::new();
    error.cause.put(&mut details);
    Status::with_details(code, error.text, details.into())
}

/// Returns the error that a status reports.
#[must_use]
pub fn error_of(status: &Status) -> TransportError {
    let cause = match status.details() {
        [] => super::legacy::errors::cause_of(status),
        details => TransportCause::get(&mut Reader::new(details)).unwrap_or(TransportCause::Other),
    };
    match status.message() {
        "" => TransportError::new(cause, status),
        message => TransportError::new(cause, message),
    }
}

/// Converts the error of a connection, including its sources, because the outermost one has no detail.
pub(super) fn connection_error(error: &(dyn Error + 'static)) -> TransportError {
    let sources = || std::iter::successors(Some(error), |&error| error.source());
    let cause = sources()
        .find_map(cause_of_source)
        .unwrap_or(TransportCause::Other);
    if cause == TransportCause::ConnectionRefused {
        return TransportError::new(cause, "connection refused");
    }
    let describe = |source| {
        mismatch_of_nodes(source).map_or_else(|| describe_error(source), |one| one.to_string())
    };
    let mut texts: Vec<String> = sources().map(describe).collect();
    texts.dedup();
    TransportError::new(cause, texts.join(": "))
}

fn cause_of_source(error: &(dyn Error + 'static)) -> Option<TransportCause> {
    let kind = error.downcast_ref().map(io::Error::kind);
    Some(match mismatch_of_nodes(error) {
        Some(TlsMismatch::WrongSecret) => TransportCause::WrongSecret,
        Some(TlsMismatch::OtherKind) => TransportCause::OtherKindOfTls,
        Some(TlsMismatch::WithoutTls) => TransportCause::WithoutTls,
        None if kind == Some(io::ErrorKind::ConnectionRefused) => TransportCause::ConnectionRefused,
        None if error.is::<UnknownHost>() => TransportCause::UnknownHost,
        None if is_about_certificate(error) => TransportCause::Certificate,
        None => return None,
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_cause_of_a_peer_does_not_depend_on_its_text() {
        let sent = TransportError::other("the node starts");
        let response = status_of(Code::Unavailable, sent).into_http::<()>();
        let received = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(error_of(&received).cause, TransportCause::Other);
    }

    #[test]
    fn only_an_absent_entry_of_release_0_5_0_proves_that_a_message_is_gone() {
        let cause =
            |text| error_of(&Status::data_loss(format!("cannot read the entry: {text}"))).cause;
        assert_eq!(
            [
                "log record 7 has been deleted",
                "the message is gone",
                "the node is shutting down"
            ]
            .map(cause),
            [
                TransportCause::EntryMissing,
                TransportCause::MessageGone,
                TransportCause::MessageUnreadable
            ]
        );
    }
}
