//! The error responses of an S3 server, and their remedies.

use crate::object_store::ARCHIVE_REMEDY;
use reqwest::StatusCode;
use std::fmt;

/// A response with an error status.
#[derive(Debug)]
pub(crate) struct S3Refusal {
    pub(crate) status: StatusCode,
    /// The error code of S3, such as `NoSuchKey`. The rest of the body may quote credentials.
    pub(crate) code: String,
    /// Whether an earlier attempt of the request has failed, and may have taken effect.
    pub(crate) was_repeated: bool,
}

impl S3Refusal {
    pub(crate) fn new(status: StatusCode, body: &[u8], was_repeated: bool) -> Self {
        let body = String::from_utf8_lossy(body);
        let rest = body.split_once("<Code>").map_or("", |(_, rest)| rest);
        let code = rest.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
        Self { status, code, was_repeated }
    }

    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=504)
            || ["RequestTimeout", "ConditionalRequestConflict"].contains(&self.code.as_str())
    }

    pub(crate) fn is_archived(&self) -> bool {
        self.code == "InvalidObjectState"
    }

    /// Returns what the operator should do.
    pub(crate) fn remedy(&self, has_credentials: bool, has_proxy: bool) -> &'static str {
        match (self.status.as_u16(), self.code.as_str()) {
            _ if self.is_archived() => ARCHIVE_REMEDY,
            (_, "NoSuchBucket") => "create the bucket, or correct its name",
            (
                _,
                "SecondLevelDomainForbidden"
                | "PathStyleDomainForbidden"
                | "VirtualHostDomainRequired",
            ) => {
                "the provider needs the bucket in the host name, so set AWS_S3_ADDRESSING_STYLE=virtual"
            }
            (301 | 307, _) | (_, "AuthorizationQueryParametersError") => {
                "set AWS_REGION to the bucket's region"
            }
            (_, "RequestTimeTooSkewed") => "correct this machine's clock",
            (_, "QuotaExceeded") | (507, _) => "make room in the bucket",
            (407, _) => "give the proxy's URL a valid user and password",
            (403 | 502..=504, "") if has_proxy => {
                "check that the proxy permits and reaches this server, or name the server in no_proxy"
            }
            (401 | 403, _) if !has_credentials => "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            (501, _) | (_, "NotImplemented") => {
                "use a server that supports conditional writes (If-None-Match)"
            }
            (400, "InvalidRequest") => {
                "check the AWS_* variables, and that the bucket has no default Object Lock retention"
            }
            (400 | 401 | 403, _) => {
                "check the AWS_* variables, this machine's clock, and the key's permissions and quota"
            }
            (500.., _) => "check that the server is healthy and has room",
            _ => "check AWS_ENDPOINT_URL",
        }
    }
}

impl fmt::Display for S3Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("{} {}", self.status.as_u16(), self.code).trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_names_the_cause() {
        for (status, code, has_proxy, expected) in [
            (403, "InvalidObjectState", false, "archived"),
            (403, "SecondLevelDomainForbidden", false, "AWS_S3_ADDRESSING_STYLE"),
            (403, "RequestTimeTooSkewed", false, "correct this machine's clock"),
            (403, "AccessDenied", true, "permissions"),
            (403, "", true, "proxy"),
            (407, "", true, "password"),
            (501, "NotImplemented", false, "If-None-Match"),
            (400, "NotImplemented", false, "If-None-Match"),
        ] {
            let body = format!("<Error><Code>{code}</Code></Error>");
            let status = StatusCode::from_u16(status).unwrap();
            let remedy = S3Refusal::new(status, body.as_bytes(), false).remedy(true, has_proxy);
            assert!(remedy.contains(expected), "{status} {code}: {remedy}");
        }
    }
}
