//! Decides whether a node may convert the data of a release before 0.5.0. The conversion is `FeatureLevels::raise_to_served_level`.

use leveret_control::peer::PeerLinks;
use leveret_control::{Membership, find_older_member};
use leveret_log::OsDisk;

use crate::config::Config;

/// The reason why a node leaves its old data as it is.
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    /// The member at this address is running.
    #[error(
        "this node has data from before release 0.5.0, and the member at {0} still runs an earlier release. \
         Either upgrade all nodes to 0.5.0 first, and run `leveret ctl enable_feature_flag all`. \
         Or stop all nodes, and start them all with this release. No data was changed"
    )]
    OlderMember(String),
    /// The operator wants to be able to roll back.
    #[error(
        "this node has data from before release 0.5.0, and its conversion cannot be rolled back. \
         Remove `leveret.cluster.feature_level = hold`, or upgrade to 0.5.0 first. No data was changed"
    )]
    LevelIsHeld,
}

/// Call this before the node writes to its data directory, so that its previous release can start again.
pub(crate) async fn check_conversion(
    config: &Config,
    links: &PeerLinks,
    membership: &Membership,
) -> Result<(), ConversionError> {
    if let Some(address) = find_older_member(&OsDisk, links, membership, &config.data_dir).await {
        return Err(ConversionError::OlderMember(address));
    }
    if config.cluster.holds_feature_level {
        return Err(ConversionError::LevelIsHeld);
    }
    tracing::info!("converting the data of an earlier release");
    Ok(())
}
