//! The flags that name a repository. Secrets come from files or the environment, never from arguments.

use std::path::{Path, PathBuf};

use api::skein_v1::{BackupCredentials, BackupRepository};
use clap::Args;

use crate::commands::CommandError;
use crate::commands::cluster::recovery::read_secret;

const ACCESS_KEY_VARIABLES: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
const SESSION_TOKEN_VARIABLE: &str = "AWS_SESSION_TOKEN";

#[derive(Debug, Args)]
pub struct Repository {
    /// An absolute path, or a bucket as s3:https://HOST/BUCKET/PREFIX.
    #[arg(long = "repository", value_name = "LOCATION")]
    location: Option<String>,
    /// File with the password that encrypts the repository; '-' reads standard input [default: $RESTIC_PASSWORD].
    #[arg(long, value_name = "FILE", requires = "location")]
    password_file: Option<PathBuf>,
    /// File with the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=... [default: these variables].
    #[arg(long, value_name = "FILE", requires = "location")]
    s3_credentials: Option<PathBuf>,
    /// The bucket's region [default: $AWS_DEFAULT_REGION].
    #[arg(long, value_name = "REGION", requires = "location")]
    s3_region: Option<String>,
    /// File with the certificate of the S3 server's CA, if the nodes do not trust it.
    #[arg(long, value_name = "FILE", requires = "location")]
    s3_ca: Option<PathBuf>,
}

impl Repository {
    pub fn read(self) -> Result<Option<BackupRepository>, CommandError> {
        let Some(location) = self.location else { return Ok(None) };
        let read = |path: Option<PathBuf>| path.as_deref().map(read_secret).transpose();
        let password = read(self.password_file)?.or_else(|| std::env::var("RESTIC_PASSWORD").ok());

        let no_password =
            || CommandError::Failed("give the repository's password with --password-file FILE".into());
        let s3_variable = |name: &str| std::env::var(name).ok().filter(|_| location.starts_with("s3:"));
        let [access_key_id, secret_access_key] = match &self.s3_credentials {
            Some(path) => parse_access_key(&read_secret(path)?, path)?,
            None if s3_variable(SESSION_TOKEN_VARIABLE).is_some() => return Err(expiring_credentials_error()),
            None => ACCESS_KEY_VARIABLES.map(|name| s3_variable(name).unwrap_or_default()),
        };

        let credentials = BackupCredentials {
            password: password.ok_or_else(no_password)?,
            access_key_id,
            secret_access_key,
            region: self.s3_region.or_else(|| s3_variable("AWS_DEFAULT_REGION")).unwrap_or_default(),
            ca_certificate: read(self.s3_ca)?.unwrap_or_default(),
        };

        Ok(Some(BackupRepository { location, credentials }))
    }
}

fn expiring_credentials_error() -> CommandError {
    CommandError::Failed(format!(
        "credentials with an {SESSION_TOKEN_VARIABLE} expire: use a permanent access key"
    ))
}

/// Reads an environment file, or AWS's credentials file with one profile.
fn parse_access_key(text: &str, path: &Path) -> Result<[String; 2], CommandError> {
    let values = |variable: &str| {
        let pairs = text.lines().filter_map(|line| line.trim().trim_start_matches("export ").split_once('='));
        let matching_pairs = pairs.filter(|(name, _)| name.trim().eq_ignore_ascii_case(variable));
        matching_pairs
            .map(|(_, value)| value.trim().trim_matches(['"', '\'']).to_string())
            .collect::<Vec<_>>()
    };

    match ACCESS_KEY_VARIABLES.map(|name| <[String; 1]>::try_from(values(name))) {
        _ if !values(SESSION_TOKEN_VARIABLE).is_empty() => Err(expiring_credentials_error()),
        [Ok([id]), Ok([secret])] => Ok([id, secret]),
        _ => Err(CommandError::Failed(format!(
            "{} must set {} once each",
            path.display(),
            ACCESS_KEY_VARIABLES.join(" and ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_file_may_hold_any_text() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "correct horse\n").unwrap();
        let flags = Repository {
            location: Some("/srv/backup".into()),
            password_file: Some(file.path().into()),
            s3_credentials: None,
            s3_region: None,
            s3_ca: None,
        };

        let repository = flags.read().unwrap().unwrap();
        assert_eq!(repository.credentials.password, "correct horse");
    }

    #[test]
    fn a_credentials_file_holds_one_permanent_key() {
        let read = |text: &str| parse_access_key(text, Path::new("f")).ok();
        let profile = "[default]\naws_access_key_id = a\naws_secret_access_key = b=\n";
        assert_eq!(read(profile).unwrap(), ["a", "b="]);
        assert_eq!(read("export AWS_ACCESS_KEY_ID='a'\nAWS_SECRET_ACCESS_KEY=b").unwrap(), ["a", "b"]);

        for invalid in
            ["AWS_ACCESS_KEY_ID=a".into(), profile.repeat(2), format!("{profile}aws_session_token=c")]
        {
            assert_eq!(read(&invalid), None, "{invalid}");
        }
    }
}
