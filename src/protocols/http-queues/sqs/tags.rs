//! Queue tags, which are metadata for users and their tools.

use std::collections::BTreeMap;

use serde_json::json;

use super::error::{self, SqsError};
use super::{ActionResult, SqsCall, respond_with};
use leveret_amqp::FieldTable;

const TAGS_MAX: usize = 50;
const KEY_MAX: usize = 128;
const VALUE_MAX: usize = 256;

pub type Tags = BTreeMap<String, Option<String>>;

/// Validates the tags to add.
///
/// # Errors
/// Fails if a key or value has an invalid length.
pub fn validate(pairs: &[(&str, &str)]) -> Result<Tags, SqsError> {
    let validate_one = |(key, value): &(&str, &str)| {
        if !(1..=KEY_MAX).contains(&key.chars().count()) {
            return Err(invalid_key());
        }
        if value.chars().count() > VALUE_MAX {
            let text =
                format!("Tag values must be between 0 and {VALUE_MAX} characters in length.");
            return Err(SqsError::new(error::VALUE, text));
        }
        Ok(((*key).to_owned(), Some((*value).to_owned())))
    };
    pairs.iter().map(validate_one).collect()
}

fn invalid_key() -> SqsError {
    let text = format!("Tag keys must be between 1 and {KEY_MAX} characters in length.");
    SqsError::new(error::VALUE, text)
}

impl SqsCall {
    pub async fn tag(&self) -> ActionResult {
        let (queue, pairs) = (self.queue()?, self.fields().map("Tags")?);
        if pairs.is_empty() {
            return Err(SqsError::missing("Tags"));
        }
        let tags = validate(&pairs)?;
        let added = tags
            .keys()
            .filter(|key| !queue.settings.tags.contains_key(*key));
        if queue.settings.tags.len() + added.count() > TAGS_MAX {
            let text = format!("Too many tags added for queue {}.", queue.name);
            return Err(SqsError::new(error::VALUE, text));
        }
        self.update_queue(&queue, FieldTable::default(), tags).await
    }

    pub async fn untag(&self) -> ActionResult {
        let (queue, keys) = (self.queue()?, self.fields().list("TagKeys")?);
        if keys.is_empty() {
            return Err(invalid_key());
        }
        let tags = keys.into_iter().map(|key| (key, None)).collect();
        self.update_queue(&queue, FieldTable::default(), tags).await
    }

    pub fn list_tags(&self) -> ActionResult {
        let queue = self.queue()?;
        let tags = &queue.settings.tags;
        match tags.is_empty() {
            true => respond_with(json!({})),
            false => respond_with(json!({"Tags": tags})),
        }
    }
}
