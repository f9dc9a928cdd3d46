//! Builds the client for S3.
//!
//! Credentials come from the first of these: the settings, keys or a web identity in variables, the profile in
//! `AWS_PROFILE`, the role of the container or the machine if the settings allow it, and the shared credentials file.

use object_store::aws::AmazonS3ConfigKey::{
    AccessKeyId, Checksum, DisableBulkDelete, Endpoint, Region, RoleArn, S3Endpoint, SecretAccessKey, Token,
    WebIdentityTokenFile,
};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};

use super::{OpenError, Opener, retry};
use crate::credentials::aws::Profile;
use crate::credentials::{self, Provider, is_header_word};
use crate::variable;

const ADVICE: &str = "klamm.remote.storage.access.key and klamm.remote.storage.secret.key, or \
    klamm.remote.storage.credentials.file, or the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

impl Opener<'_> {
    pub(super) fn s3(&self) -> Result<AmazonS3, OpenError> {
        let config = self.config;
        let mut options = self.options(
            "AWS_",
            &[
                (S3Endpoint, &config.endpoint),
                (Region, &config.region),
                (Token, &config.session_token),
                (AccessKeyId, &config.access_key),
                (SecretAccessKey, &config.secret_key),
                (Checksum, &config.checksum),
            ],
            &[
                &[AccessKeyId, SecretAccessKey],
                &[AccessKeyId, SecretAccessKey, Token],
                &[WebIdentityTokenFile, RoleArn],
            ],
        );

        for key in [AccessKeyId, Region, Token] {
            if options.get(key).is_some_and(|value| !value.is_empty() && !is_header_word(value)) {
                return Err(OpenError::Invalid(format!(
                    "{} contains a space or a special character",
                    key.as_ref()
                )));
            }
        }
        if options.get(Checksum) == Some("none") {
            options.values.retain(|(key, _)| *key != Checksum);
        }

        // Not every compatible server has the request that deletes many objects.
        let builder = AmazonS3Builder::new().with_config(DisableBulkDelete, "true");
        let mut builder =
            options.values.iter().fold(builder, |builder, (key, value)| builder.with_config(*key, value));
        if config.credentials_file.is_some() || config.profile.is_some() || !options.has_credentials {
            builder = builder.with_credentials(self.profile_credentials()?);
        } else if options
            .get(AccessKeyId)
            .or(options.get(WebIdentityTokenFile).and(options.get(RoleArn)))
            .is_none()
        {
            match self.named_profile_credentials() {
                Some(credentials) => builder = builder.with_credentials(credentials),
                None => self.check_role_variables()?,
            }
        }
        if let Some(key) = &config.kms_key {
            builder = builder.with_sse_kms_encryption(key);
        }

        if let Some(is_path_style) = config.is_path_style {
            builder = builder.with_virtual_hosted_style_request(!is_path_style);
            if !is_path_style && let Some(endpoint) = options.get(S3Endpoint).or(options.get(Endpoint)) {
                let url = config
                    .virtual_host(endpoint)
                    .ok_or(OpenError::Conflict("path.style=false", "an endpoint without a host name"))?;
                builder = builder.with_config(S3Endpoint, url);
            }
        }

        Ok(builder
            .with_bucket_name(&config.root)
            .with_retry(retry())
            .with_client_options(crate::transport::Transport::options())
            .with_http_connector(self.transport.clone())
            .build()?)
    }

    /// Amazon's tools prefer the profile in `AWS_PROFILE` to the machine's role. Java's go on if it is unusable.
    fn named_profile_credentials(&self) -> Option<Provider<AwsCredential>> {
        let name = variable(self.environment, "AWS_PROFILE")?;
        let warn = |error: &OpenError| {
            tracing::warn!("AWS_PROFILE={name} is ignored in favour of the machine's role: {error}")
        };
        self.profile_credentials().inspect_err(warn).ok()
    }

    /// Fails if a container or a pod has half of an identity. `object_store` would silently use the machine's role instead.
    fn check_role_variables(&self) -> Result<(), OpenError> {
        let has = |name| variable(self.environment, name).is_some();
        // Amazon's SDKs go on too, so this is no error.
        if has("AWS_ROLE_ARN") && !has("AWS_WEB_IDENTITY_TOKEN_FILE") {
            tracing::warn!(
                "AWS_ROLE_ARN is ignored in favour of the machine's role, because AWS_WEB_IDENTITY_TOKEN_FILE is not set"
            );
        }
        let pairs = [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
        ];
        match pairs.into_iter().find(|(given, needed)| has(given) && !has(needed)) {
            Some((given, needed)) if !has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") => {
                Err(OpenError::Invalid(format!(
                    "{given} works only with {needed}; set that, or unset {given} to use the role of the machine"
                )))
            }
            _ => Ok(()),
        }
    }

    fn profile_credentials(&self) -> Result<Provider<AwsCredential>, OpenError> {
        let name = self.config.profile.as_deref().or(variable(self.environment, "AWS_PROFILE"));
        let profile = Profile {
            name: name.unwrap_or("default").to_owned(),
            is_required: self.config.profile.is_some(),
        };
        let path = match &self.config.credentials_file {
            Some(path) => path.clone(),
            None => self.shared_file(&profile)?,
        };
        credentials::watch(&path, move |text| profile.parse(text).map(credentials::fixed))
    }

    /// Returns the path of the credentials file that Amazon's tools would use.
    fn shared_file(&self, profile: &Profile) -> Result<String, OpenError> {
        // Half a pair of keys is a mistake, which another identity must not hide.
        if self.config.access_key.is_some() || self.config.secret_key.is_some() {
            return Err(OpenError::NoCredentials(ADVICE));
        }

        // Roles and single sign-on are usually defined in the other file.
        if let Some(path) = self.aws_file("AWS_CONFIG_FILE", "config")
            && let Ok(text) = credentials::read(&path)
        {
            profile.check_kind(&text).map_err(|error| OpenError::Credentials(path, error))?;
        }

        let is_container =
            self.environment.iter().any(|(name, _)| name.starts_with("AWS_CONTAINER_CREDENTIALS_"));
        let missing = if is_container && !profile.is_required {
            OpenError::ContainerRole
        } else {
            OpenError::NoCredentials(ADVICE)
        };
        self.aws_file("AWS_SHARED_CREDENTIALS_FILE", "credentials").ok_or(missing)
    }

    /// Returns the path in a variable, or else that of a file in `~/.aws` if it exists.
    fn aws_file(&self, variable_name: &str, file_name: &str) -> Option<String> {
        let home = variable(self.environment, "HOME");
        match (variable(self.environment, variable_name), home) {
            (Some(path), Some(home)) if path.starts_with("~/") => Some(path.replacen('~', home, 1)),
            (Some(path), _) => Some(path.to_owned()),
            (None, _) => {
                Some(format!("{}/.aws/{file_name}", home?)).filter(|path| std::path::Path::new(path).exists())
            }
        }
    }
}
