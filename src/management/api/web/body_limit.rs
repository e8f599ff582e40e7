//! Limits the number of values in a JSON request body before it is parsed.

use leveret_base::json_limit::has_too_many_values;
use leveret_base::text;

use super::error::ApiError;

/// Checks the body of a request that does not come from an administrator.
pub fn check_values(body: &[u8]) -> Result<(), ApiError> {
    let is_too_large = text::decode(body).map_or_else(
        |_| has_too_many_values(body),
        |text| has_too_many_values(text.as_bytes()),
    );
    if is_too_large {
        return Err(ApiError::bad_request(
            "the request body has more than 500,000 JSON values",
        ));
    }
    Ok(())
}
