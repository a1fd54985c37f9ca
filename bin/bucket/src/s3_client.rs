//! The requests to one S3 bucket, with the endpoint and the credentials of the `AWS_*` variables.

use crate::http_client::{BlockingHttpClient, ResponseReader};
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use reqwest::{RequestBuilder, StatusCode, Url, redirect::Policy};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle, actions::ListObjectsV2};
use std::{env, io::Read, thread, time::Duration};

/// How long a signed request is valid. It also bounds the error of this machine's clock.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
/// The delays before the repetitions of a request that may succeed later.
const RETRY_DELAYS_MS: [u64; 4] = [250, 1000, 2000, 4000];
/// Maximum size of a response that is held in memory.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
const IF_NONE_MATCH: &str = "if-none-match";

/// A client of one bucket.
#[derive(Debug)]
pub(crate) struct S3Client {
    http: BlockingHttpClient,
    bucket: Bucket,
    /// `None` for anonymous requests. Its debug form has no secret.
    credentials: Option<Credentials>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedObject {
    /// The key, without the prefix of the listing.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The time of the upload in Unix seconds, by the server's clock.
    pub(crate) modified_at: u64,
}

/// The objects and the folders directly below a prefix.
#[derive(Debug, Default)]
pub(crate) struct BucketListing {
    pub(crate) objects: Vec<ListedObject>,
    pub(crate) folders: Vec<String>,
}

/// A response with an error status.
#[derive(Debug)]
struct Refusal {
    status: StatusCode,
    /// The error code of S3, such as `NoSuchKey`. The rest of the body may quote credentials.
    code: String,
}

impl S3Client {
    pub(crate) fn from_env(bucket: &str) -> anyhow::Result<Self> {
        let credentials = match (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
            (Some(key), Some(secret)) => Some(match variable("AWS_SESSION_TOKEN") {
                Some(token) => Credentials::new_with_token(key, secret, token),
                None => Credentials::new(key, secret),
            }),
            (None, None) => None,
            _ => bail!("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        };
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(variable);
        let endpoints = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        let bucket = locate_bucket(bucket, endpoints.into_iter().find_map(variable), region)?;
        Ok(Self { http: BlockingHttpClient::new(Policy::none())?, bucket, credentials })
    }

    pub(crate) fn bucket_name(&self) -> &str {
        self.bucket.name()
    }

    /// Returns the content of an object; `None` if it does not exist.
    pub(crate) fn get(&self, key: &str) -> anyhow::Result<Option<Vec<u8>>> {
        self.get_with(key, read_body)
    }

    /// Returns a reader of an object of any size; `None` if it does not exist.
    pub(crate) fn open(&self, key: &str) -> anyhow::Result<Option<ResponseReader>> {
        self.get_with(key, Ok)
    }

    pub(crate) fn put(&self, key: &str, content: Bytes) -> anyhow::Result<()> {
        let action = self.bucket.put_object(self.credentials.as_ref(), key);
        let request = || self.http.requests.put(action.sign(SIGNATURE_LIFETIME));
        let result = self.send(request, Some(content), read_body)?;
        result.map(drop).map_err(|refusal| self.explain("an upload", &refusal))
    }

    /// Creates an object with unique content. Returns false if the key has other content.
    pub(crate) fn put_new(&self, key: &str, content: Bytes) -> anyhow::Result<bool> {
        let mut action = self.bucket.put_object(self.credentials.as_ref(), key);
        action.headers_mut().insert(IF_NONE_MATCH, "*");
        let request =
            || self.http.requests.put(action.sign(SIGNATURE_LIFETIME)).header(IF_NONE_MATCH, "*");
        match self.send(request, Some(content.clone()), read_body)? {
            Err(refusal) if refusal.status != StatusCode::PRECONDITION_FAILED => {
                Err(self.explain("a conditional upload", &refusal))
            }
            // A repeated request is refused if only the response to the first was lost.
            _ => Ok(self.get(key)?.context("the bucket has lost a new object")? == content),
        }
    }

    pub(crate) fn delete(&self, key: &str) -> anyhow::Result<()> {
        let action = self.bucket.delete_object(self.credentials.as_ref(), key);
        let request = || self.http.requests.delete(action.sign(SIGNATURE_LIFETIME));
        match self.send(request, None, read_body)? {
            Err(refusal) if refusal.code != "NoSuchKey" => {
                Err(self.explain("a deletion", &refusal))
            }
            _ => Ok(()),
        }
    }

    /// Lists all pages of a prefix, which is empty or ends with a slash.
    pub(crate) fn list(&self, prefix: &str) -> anyhow::Result<BucketListing> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(prefix);
        action.with_delimiter("/");

        let mut listing = BucketListing::default();
        loop {
            let request = || self.http.requests.get(action.sign(SIGNATURE_LIFETIME));
            let body = self.send(request, None, read_body)?;
            let body = body.map_err(|refusal| self.explain("a listing", &refusal))?;
            let Ok(page) = ListObjectsV2::parse_response(&String::from_utf8_lossy(&body)) else {
                bail!("{} does not respond as an S3 server: check AWS_ENDPOINT_URL", self.server());
            };

            for object in page.contents {
                let Some(name) = object.key.strip_prefix(prefix) else { continue };
                let modified = object.last_modified.context("the server lists no times")?;
                listing.objects.push(ListedObject {
                    name: name.to_owned(),
                    bytes: object.size.context("the server lists no sizes")?,
                    modified_at: modified.as_second().try_into().unwrap_or(0),
                });
            }
            for folder in page.common_prefixes {
                let name =
                    folder.prefix.strip_prefix(prefix).and_then(|name| name.strip_suffix('/'));
                listing.folders.extend(name.map(str::to_owned));
            }

            let Some(token) = page.next_continuation_token else { return Ok(listing) };
            action.with_continuation_token(token);
        }
    }

    fn get_with<T>(
        &self,
        key: &str,
        read: impl Fn(ResponseReader) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let action = self.bucket.get_object(self.credentials.as_ref(), key);
        let request = || self.http.requests.get(action.sign(SIGNATURE_LIFETIME));
        match self.send(request, None, read)? {
            Ok(content) => Ok(Some(content)),
            Err(refusal) if refusal.code == "NoSuchKey" => Ok(None),
            Err(refusal) => Err(self.explain("a download", &refusal)),
        }
    }

    /// Sends a request and reads its response. Repeats both after a transient failure.
    fn send<T>(
        &self,
        request: impl Fn() -> RequestBuilder,
        body: Option<Bytes>,
        read: impl Fn(ResponseReader) -> anyhow::Result<T>,
    ) -> anyhow::Result<Result<T, Refusal>> {
        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        loop {
            let result = self.http.send(request(), body.clone()).and_then(|reader| {
                let status = reader.response.status();
                if status.is_success() {
                    return read(reader).map(Ok);
                }
                Ok(Err(Refusal { status, code: error_code(&read_body(reader)?) }))
            });

            let is_final = match &result {
                Ok(Ok(_)) => true,
                Ok(Err(refusal)) => !refusal.is_transient(),
                Err(_) => false,
            };
            match delays_ms.next() {
                Some(delay_ms) if !is_final => thread::sleep(Duration::from_millis(delay_ms)),
                _ => {
                    return result.map_err(|error| {
                        anyhow!(
                            "cannot reach {} ({error:#}): check the network and AWS_ENDPOINT_URL",
                            self.server()
                        )
                    });
                }
            }
        }
    }

    fn explain(&self, request: &str, refusal: &Refusal) -> anyhow::Error {
        let Refusal { status, code } = refusal;
        let remedy = match (status.as_u16(), code.as_str()) {
            (_, "NoSuchBucket") => "create the bucket, or correct its name",
            (301 | 307, _) | (_, "AuthorizationQueryParametersError") => {
                "set AWS_REGION to the bucket's region"
            }
            (_, "QuotaExceeded") | (507, _) => "make room in the bucket",
            (401 | 403, _) if self.credentials.is_none() => {
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            (400 | 401 | 403, _) => {
                "check the AWS_* variables, this machine's clock, and the key's permissions and quota"
            }
            (501, _) => "use a server that supports conditional writes (If-None-Match)",
            (500.., _) => "check that the server is healthy and has room",
            _ => "check AWS_ENDPOINT_URL",
        };
        let reason = format!("{} {code}", status.as_u16());
        anyhow!("{} refused {request} ({}): {remedy}", self.server(), reason.trim_end())
    }

    fn server(&self) -> String {
        self.bucket.base_url().origin().ascii_serialization()
    }
}

impl Refusal {
    fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..=504)
            || ["RequestTimeout", "ConditionalRequestConflict"].contains(&self.code.as_str())
    }
}

/// Returns a variable's value, unless it is blank.
fn variable(name: &str) -> Option<String> {
    Some(env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

fn locate_bucket(
    name: &str,
    endpoint: Option<String>,
    region: Option<String>,
) -> anyhow::Result<Bucket> {
    let region = region.unwrap_or_else(|| "us-east-1".to_owned());
    ensure!(
        region.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)),
        "AWS_REGION is not the name of a region, such as eu-west-1"
    );

    // Amazon's certificate covers only names that are one label of a host name.
    let is_label = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    let style = if endpoint.is_none() && is_label { UrlStyle::VirtualHost } else { UrlStyle::Path };
    let endpoint = endpoint.unwrap_or_else(|| amazon_endpoint(&region));
    let endpoint = Url::parse(&endpoint).ok();
    endpoint
        .and_then(|endpoint| Bucket::new(endpoint, style, name.to_owned(), region).ok())
        .context("AWS_ENDPOINT_URL is not a URL such as https://s3.example.org")
}

/// Returns Amazon's endpoint for a region. China and the European Sovereign Cloud have their own
/// domains.
fn amazon_endpoint(region: &str) -> String {
    let domain = match region.split('-').next() {
        Some("cn") => "amazonaws.com.cn",
        Some("eusc") => "amazonaws.eu",
        _ => "amazonaws.com",
    };
    format!("https://s3.{region}.{domain}")
}

fn read_body(reader: ResponseReader) -> anyhow::Result<Vec<u8>> {
    let expected = reader.response.content_length().unwrap_or(0).min(RESPONSE_BYTES_MAX);
    let mut body = Vec::with_capacity(expected as usize);
    reader.take(RESPONSE_BYTES_MAX).read_to_end(&mut body)?;
    Ok(body)
}

/// Returns the code in the body of an error response, or the empty string.
fn error_code(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let rest = body.split_once("<Code>").map_or("", |(_, rest)| rest);
    rest.chars().take_while(char::is_ascii_alphanumeric).take(64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_addressed_by_host_only_at_amazon() {
        for (name, endpoint, region, expected) in [
            ("a-1", None, None, Some("https://a-1.s3.us-east-1.amazonaws.com/")),
            ("a.b", None, Some("eu-west-1"), Some("https://s3.eu-west-1.amazonaws.com/a.b/")),
            ("a", None, Some("cn-north-1"), Some("https://a.s3.cn-north-1.amazonaws.com.cn/")),
            ("a", None, Some("eusc-de-east-1"), Some("https://a.s3.eusc-de-east-1.amazonaws.eu/")),
            ("a", Some("http://key:secret@host:9000"), None, Some("http://host:9000/a/")),
            ("a", Some("host:9000"), None, None),
            ("a", None, Some("example.org/"), None),
        ] {
            let bucket = locate_bucket(name, endpoint.map(Into::into), region.map(Into::into)).ok();
            assert_eq!(bucket.as_ref().map(|bucket| bucket.base_url().as_str()), expected);
        }
    }
}
