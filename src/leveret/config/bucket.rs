//! The bucket for tiered storage, from the `leveret.tier.*` keys and the standard `AWS_*` variables. The keys take precedence.

use super::draft::InvalidKey;
use super::environment::Env;
use leveret_bucket::{BucketCredentials, BucketEncryption, BucketSettings, is_plain_url};
use leveret_control::TierOptions;

/// The settings, as read so far.
#[derive(Default, PartialEq)]
pub(super) struct BucketDraft {
    pub settings: BucketSettings,
    /// The value of `leveret.tier.credentials`.
    pub source: Option<String>,
    pub key_id: Option<String>,
    pub secret: Option<String>,
    pub kms_key: Option<String>,
    session_token: Option<String>,
    /// The credentials of a `source` other than `static`, if the variables describe them.
    temporary: Option<BucketCredentials>,
}

impl std::fmt::Debug for BucketDraft {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.settings.fmt(out)
    }
}

/// Returns the variables that a value of `leveret.tier.credentials` needs. The platform sets them.
fn variables_of(source: Option<&str>) -> &'static [&'static str] {
    match source {
        Some("web_identity") => &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
        Some("pod_identity") => &[
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ],
        Some("ecs") => &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
        _ => &[],
    }
}

impl BucketDraft {
    /// Fills the settings that no key has set.
    pub(super) fn apply_environment(&mut self, env: &Env<'_>) {
        if self.settings.name.is_empty() {
            return;
        }
        let variable = |name: &str| env(name).filter(|value| !value.is_empty());
        if self.settings.region.is_empty() {
            self.settings.region = variable("AWS_REGION")
                .or_else(|| variable("AWS_DEFAULT_REGION"))
                .unwrap_or_else(|| "us-east-1".to_owned());
        }
        if self.key_id.is_none()
            && self.secret.is_none()
            && matches!(self.source.as_deref(), None | Some("static"))
        {
            [self.key_id, self.secret, self.session_token] = [
                "AWS_ACCESS_KEY_ID",
                "AWS_SECRET_ACCESS_KEY",
                "AWS_SESSION_TOKEN",
            ]
            .map(variable);
        }
        let values = variables_of(self.source.as_deref()).iter();
        let values: Option<Vec<String>> = values.map(|name| variable(name)).collect();
        self.temporary = match (self.source.as_deref(), values.as_deref()) {
            (Some("web_identity"), Some([file, role])) => {
                Some(BucketCredentials::WebIdentity(file.clone(), role.clone()))
            }
            (Some("pod_identity"), Some([url, file])) if is_plain_url(url) => {
                Some(BucketCredentials::PodIdentity(url.clone(), file.clone()))
            }
            (Some("ecs"), Some([path])) if path.starts_with('/') => {
                Some(BucketCredentials::Ecs(path.clone()))
            }
            _ => None,
        };
    }

    /// Combines the settings. Those that would have no effect are an error.
    pub(super) fn finish(
        mut self,
        options: TierOptions,
    ) -> Result<Option<BucketSettings>, InvalidKey> {
        let invalid = |key, expected: &str| Err((key, expected.to_owned()));
        if self.settings.name.is_empty() {
            let is_unused = self == Self::default() && options == TierOptions::default();
            return if is_unused {
                Ok(None)
            } else {
                invalid(
                    "leveret.tier.bucket",
                    "a bucket, because other `leveret.tier` keys are set",
                )
            };
        }
        // These become parts of an HTTP header.
        if !self
            .key_id
            .iter()
            .chain(&self.session_token)
            .chain(&self.kms_key)
            .flat_map(|text| text.bytes())
            .all(|byte| byte.is_ascii_graphic())
        {
            return invalid(
                "leveret.tier",
                "key IDs and a session token of printable ASCII characters, without spaces",
            );
        }
        if !self
            .settings
            .region
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        {
            return invalid("leveret.tier.region", "a name such as eu-central-1");
        }
        self.settings.credentials = match (
            self.source.as_deref().unwrap_or("static"),
            self.key_id,
            self.secret,
            self.temporary,
        ) {
            ("static", Some(id), Some(secret), _) => {
                BucketCredentials::Static(id, secret, self.session_token)
            }
            ("static", None, ..) => {
                return invalid(
                    "leveret.tier.access_key_id",
                    "a value, or the variable AWS_ACCESS_KEY_ID",
                );
            }
            ("static", ..) => {
                return invalid(
                    "leveret.tier.secret_access_key",
                    "the secret of the access key",
                );
            }
            ("instance", None, None, _) => BucketCredentials::Instance,
            (_, None, None, Some(credentials)) => credentials,
            (_, None, None, None) => {
                let names = variables_of(self.source.as_deref()).join(" and ");
                return invalid(
                    "leveret.tier.credentials",
                    &format!("valid values in {names}"),
                );
            }
            _ => {
                return invalid(
                    "leveret.tier.credentials",
                    "`static`, because an access key is set",
                );
            }
        };
        if self.settings.credentials_endpoint.is_some()
            && matches!(
                self.source.as_deref(),
                None | Some("static" | "pod_identity")
            )
        {
            return invalid(
                "leveret.tier.credentials",
                "`web_identity`, `ecs` or `instance`, because `leveret.tier.credentials_endpoint` is set",
            );
        }
        match &mut self.settings.encryption {
            Some(BucketEncryption::Kms(key)) => *key = self.kms_key,
            _ if self.kms_key.is_some() => {
                return invalid(
                    "leveret.tier.encryption",
                    "`kms`, because `leveret.tier.kms_key_id` is set",
                );
            }
            _ => {}
        }
        let endpoint = self.settings.endpoint.as_deref().unwrap_or_default();
        if self.settings.authorities.is_some() && endpoint.starts_with("http:") {
            return invalid(
                "leveret.tier.endpoint",
                "an https address, because `leveret.tier.cacertfile` is set",
            );
        }
        if !self.settings.has_valid_url() {
            return invalid(
                "leveret.tier.endpoint",
                "a URL such as https://s3.example.com:9000; with an IP address, `path_style` must be true",
            );
        }
        Ok(Some(self.settings))
    }
}
