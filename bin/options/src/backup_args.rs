//! The URL and the variables of a bucket, and the options of scheduled backups.

use clap::{
    Args,
    builder::TypedValueParser,
    error::{Error, ErrorKind},
};
use std::{ffi::OsStr, fmt, num::NonZeroU32, str::FromStr, time::Duration};

const S3_SCHEME: &str = "s3://";

/// The variables that decide how a bucket is reached.
pub const BUCKET_VARIABLES: [&str; 19] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AWS_S3_ADDRESSING_STYLE",
    "AWS_CA_BUNDLE",
    "SSL_CERT_FILE",
    "https_proxy",
    "HTTPS_PROXY",
    "http_proxy",
    "HTTP_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];

/// The options of a member's scheduled backups.
#[derive(Clone, Debug, Default, Args)]
pub struct BackupScheduleArgs {
    /// Bucket to which the cluster saves incremental backups, as `s3://BUCKET/PREFIX`. Give it to
    /// every member: the leader saves. The `AWS_*` variables hold the credentials and the endpoint.
    #[arg(long, env = "BLOCKRAFT_BACKUP_URL", value_name = "URL", value_parser = BucketUrlParser)]
    pub backup_url: Option<BucketUrl>,
    /// Time between scheduled backups: seconds, or a number with `s`, `m`, `h` or `d`. Defaults to
    /// `1h`.
    #[arg(long, env = "BLOCKRAFT_BACKUP_INTERVAL", value_name = "TIME")]
    #[arg(value_parser = parse_interval)]
    pub backup_interval: Option<Duration>,
    /// Number of scheduled backups to keep in the bucket. Defaults to 24.
    #[arg(long, env = "BLOCKRAFT_BACKUP_KEEP", value_name = "COUNT")]
    pub backup_keep: Option<NonZeroU32>,
}

/// An `s3://` URL: a bucket, and an object or a prefix in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketUrl {
    /// The name of the bucket.
    pub bucket: String,
    /// The key or the prefix, without a slash at either end. It may be empty.
    pub key: String,
}

impl BucketUrl {
    /// Returns whether an argument is meant as such a URL, though it may be malformed.
    pub fn has_scheme(text: &str) -> bool {
        text.get(..S3_SCHEME.len()).is_some_and(|start| start.eq_ignore_ascii_case(S3_SCHEME))
    }
}

impl FromStr for BucketUrl {
    /// The error never quotes the text, which may hold credentials.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if !Self::has_scheme(text) {
            return Err("expected a URL such as s3://BUCKET/PREFIX");
        }

        let rest = &text[S3_SCHEME.len()..];
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !bucket.starts_with(char::is_alphanumeric)
            || !bucket.chars().all(is_name)
            || key.contains('?')
        {
            return Err(
                "expected s3://BUCKET/PREFIX: set the server in AWS_ENDPOINT_URL, and the \
                        credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            );
        }

        let key = key.trim_end_matches('/');
        let is_special = |segment| ["", ".", ".."].contains(&segment);
        if key.contains(char::is_control) || (!key.is_empty() && key.split('/').any(is_special)) {
            return Err(
                "the prefix of an s3:// URL cannot have `//`, `.`, `..` or a control character",
            );
        }
        Ok(Self { bucket: bucket.to_owned(), key: key.to_owned() })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.key.is_empty() { "" } else { "/" };
        write!(f, "{S3_SCHEME}{}{separator}{}", self.bucket, self.key)
    }
}

/// Parses a [`BucketUrl`]. The default parser of clap would quote a refused value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketUrlParser;

impl TypedValueParser for BucketUrlParser {
    type Value = BucketUrl;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<BucketUrl, Error> {
        value.to_string_lossy().parse().map_err(|reason| {
            let name = arg.map(ToString::to_string).unwrap_or_default();
            let message = format!("invalid value for '{name}': {reason}\n");
            Error::raw(ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let text = text.trim().to_ascii_lowercase();
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    let with_unit = units.iter().find_map(|&(unit, size)| Some((text.strip_suffix(unit)?, size)));
    let (count, unit_seconds) = with_unit.unwrap_or((&text, 1));
    match count.trim().parse::<NonZeroU32>() {
        Ok(count) => Ok(Duration::from_secs(u64::from(count.get()) * unit_seconds)),
        Err(_) => Err("expected a positive whole number with s, m, h or d, such as 30m".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_url_is_normalised_or_refused() {
        for (text, expected) in [
            ("s3://backups", Some("s3://backups")),
            ("S3://backups/", Some("s3://backups")),
            (" s3://backups/my chain/a+b/ ", Some("s3://backups/my chain/a+b")),
            ("/backups", None),
            ("s3://", None),
            ("s3://../a", None),
            ("s3://key:secret@backups/a", None),
            ("s3://host:9000/backups", None),
            ("s3://backups/a?secret=b", None),
            ("s3://backups/a/../b", None),
            ("s3://backups//a", None),
        ] {
            let parsed = text.parse::<BucketUrl>().ok().map(|url| url.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn interval_has_an_optional_unit() {
        for (text, seconds) in [
            ("90", Some(90)),
            ("30m", Some(1800)),
            ("1 H", Some(3600)),
            ("2d", Some(172_800)),
            ("0", None),
            ("5ms", None),
            ("h", None),
        ] {
            assert_eq!(parse_interval(text).ok(), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
