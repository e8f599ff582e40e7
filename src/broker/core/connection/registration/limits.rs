//! The limits on connections and channels, with RabbitMQ's error texts. Each count includes the one that is being opened.

use leveret_base::{BrokerError, ErrorCode};
use leveret_topology::Principal;

pub(super) fn refused(text: String) -> BrokerError {
    BrokerError::new(ErrorCode::NotAllowed, text)
}

pub(super) fn check_node_connections(limit: Option<u32>, count: u32) -> Result<(), BrokerError> {
    match limit {
        Some(limit) if count > limit => Err(refused(format!(
            "connection refused: node connection limit ({limit}) is reached"
        ))),
        _ => Ok(()),
    }
}

/// A negative limit means none. Counting visits all of the node's connections, so it is done only if there is a limit.
pub(super) fn check_user_channels(
    user: &Principal,
    limit: Option<i64>,
    count: impl FnOnce() -> i64,
) -> Result<(), BrokerError> {
    match limit {
        Some(limit @ 0..) if count() > limit => Err(refused(format!(
            "number of channels opened for user '{user}' has reached the maximum allowed user limit of ({limit})"
        ))),
        _ => Ok(()),
    }
}

pub(super) fn check_node_channels(
    node: &str,
    limit: Option<u32>,
    count: i64,
) -> Result<(), BrokerError> {
    match limit {
        Some(limit) if count > limit.into() => Err(refused(format!(
            "number of channels opened on node '{node}' has reached the maximum allowed limit of ({limit})"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn limit_admits_exactly_that_many() {
        let user = Principal::default();
        assert_eq!(
            [2, 3].map(|count| check_node_connections(Some(2), count).is_ok()),
            [true, false]
        );
        assert_eq!(
            [2, 3].map(|count| check_node_channels("n", Some(2), count).is_ok()),
            [true, false]
        );
        assert_eq!(
            [2, 3].map(|count| check_user_channels(&user, Some(2), || count).is_ok()),
            [true, false]
        );
    }

    #[test]
    fn negative_user_limit_means_none_but_zero_admits_no_channel() {
        let is_admitted = |limit| check_user_channels(&Principal::default(), limit, || 1).is_ok();
        assert_eq!(
            [None, Some(-1), Some(0)].map(is_admitted),
            [true, true, false]
        );
    }
}
