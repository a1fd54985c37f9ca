//! The requests to one S3 bucket, with the endpoint and the credentials of the `AWS_*` variables.

use crate::{
    http_client::{BlockingHttpClient, RefusedCertificate, ResponseReader, variable},
    object_store::{BucketListing, CreationOutcome, ListedObject, ObjectStore, StorageTier},
    s3_refusal::S3Refusal,
};
use anyhow::{Context, anyhow, bail, ensure};
use blockraft_node::unix_now_seconds;
use blockraft_options::BucketUrl;
use bytes::Bytes;
use reqwest::{
    RequestBuilder, StatusCode, Url,
    header::{DATE, RANGE},
    redirect::Policy,
};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle, actions::ListObjectsV2};
use std::{
    io::Read,
    thread,
    time::{Duration, UNIX_EPOCH},
};

/// How long a signed request is valid. It also bounds the error of this machine's clock.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
/// The delays before the repetitions of a request that may succeed later.
const RETRY_DELAYS_MS: [u64; 4] = [250, 1000, 2000, 4000];
/// Maximum size of a response that is held in memory.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
const IF_NONE_MATCH: &str = "if-none-match";
/// The only XML namespace that the parser of listings accepts.
const AMAZON_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// The namespace in which Google Cloud Storage lists the same elements.
const GOOGLE_NAMESPACE: &str = "http://doc.s3.amazonaws.com/2006-03-01";

/// A client of one bucket.
#[derive(Debug)]
pub(crate) struct S3Client {
    http: BlockingHttpClient,
    bucket: Bucket,
    /// `None` for anonymous requests. Its debug form has no secret.
    credentials: Option<Credentials>,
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
        let endpoint = endpoints.into_iter().find_map(variable);
        let bucket = locate_bucket(bucket, endpoint, region, variable("AWS_S3_ADDRESSING_STYLE"))?;
        let http = BlockingHttpClient::new(bucket.base_url(), Policy::none())?;
        Ok(Self { http, bucket, credentials })
    }

    /// Returns a reader of an object of any size; `None` if it does not exist.
    pub(crate) fn open(&self, key: &str) -> anyhow::Result<Option<ResponseReader>> {
        self.get_with(key, Ok)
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
    ) -> anyhow::Result<Result<T, S3Refusal>> {
        let mut delays_ms = RETRY_DELAYS_MS.into_iter();
        let mut was_repeated = false;
        loop {
            let result = self.http.send(request(), body.clone()).and_then(|reader| {
                let status = reader.response.status();
                if status.is_success() {
                    return read(reader).map(Ok);
                }
                Ok(Err(S3Refusal::new(status, &read_body(reader)?, was_repeated)))
            });

            let is_final = match &result {
                Ok(Ok(_)) => true,
                Ok(Err(refusal)) => !refusal.is_transient(),
                Err(error) => error.is::<RefusedCertificate>(),
            };
            match delays_ms.next() {
                Some(delay_ms) if !is_final => thread::sleep(Duration::from_millis(delay_ms)),
                _ => {
                    return result
                        .map_err(|error| self.http.explain_failure("AWS_ENDPOINT_URL", &error));
                }
            }
            was_repeated = true;
        }
    }

    fn explain(&self, request: &str, refusal: &S3Refusal) -> anyhow::Error {
        let remedy = refusal.remedy(self.credentials.is_some(), self.http.has_proxy());
        anyhow!("{} refused {request} ({refusal}): {remedy}", self.http.describe_server())
    }
}

impl ObjectStore for S3Client {
    fn url(&self, key: &str) -> String {
        BucketUrl { bucket: self.bucket.name().to_owned(), key: key.to_owned() }.to_string()
    }

    fn get(&self, key: &str) -> anyhow::Result<Option<Vec<u8>>> {
        self.get_with(key, read_body)
    }

    fn is_readable(&self, key: &str) -> anyhow::Result<bool> {
        let action = self.bucket.get_object(self.credentials.as_ref(), key);
        let request =
            || self.http.requests.get(action.sign(SIGNATURE_LIFETIME)).header(RANGE, "bytes=0-0");
        match self.send(request, None, read_body)? {
            Ok(_) => Ok(true),
            Err(refusal) if refusal.is_archived() || refusal.code == "NoSuchKey" => Ok(false),
            Err(refusal) => Err(self.explain("a download", &refusal)),
        }
    }

    fn put(&self, key: &str, content: Bytes) -> anyhow::Result<()> {
        let action = self.bucket.put_object(self.credentials.as_ref(), key);
        let request = || self.http.requests.put(action.sign(SIGNATURE_LIFETIME));
        let result = self.send(request, Some(content), read_body)?;
        result.map(drop).map_err(|refusal| self.explain("an upload", &refusal))
    }

    fn put_new(&self, key: &str, content: Bytes) -> anyhow::Result<CreationOutcome> {
        let mut action = self.bucket.put_object(self.credentials.as_ref(), key);
        action.headers_mut().insert(IF_NONE_MATCH, "*");
        let request =
            || self.http.requests.put(action.sign(SIGNATURE_LIFETIME)).header(IF_NONE_MATCH, "*");
        if let Err(refusal) = self.send(request, Some(content.clone()), read_body)?
            && refusal.status != StatusCode::PRECONDITION_FAILED
        {
            let error = self.explain("an upload", &refusal);
            return if refusal.was_repeated {
                Err(error)
            } else {
                Ok(CreationOutcome::Refused(error))
            };
        }

        // A repeated request is refused if only the response to the first was lost.
        let stored = self.get(key)?.context("the bucket has lost a new object")?;
        Ok(if stored == content { CreationOutcome::Created } else { CreationOutcome::Exists })
    }

    fn delete(&self, key: &str) -> anyhow::Result<()> {
        let action = self.bucket.delete_object(self.credentials.as_ref(), key);
        let request = || self.http.requests.delete(action.sign(SIGNATURE_LIFETIME));
        match self.send(request, None, read_body)? {
            Err(refusal) if refusal.code != "NoSuchKey" => {
                Err(self.explain("a deletion", &refusal))
            }
            _ => Ok(()),
        }
    }

    fn list(&self, prefix: &str) -> anyhow::Result<BucketListing> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(prefix);
        action.with_delimiter("/");

        let mut listing = BucketListing::default();
        loop {
            let request = || self.http.requests.get(action.sign(SIGNATURE_LIFETIME));
            let response =
                self.send(request, None, |reader| Ok((server_time(&reader), read_body(reader)?)))?;
            let (time, body) = response.map_err(|refusal| self.explain("a listing", &refusal))?;
            listing.listed_at = time.unwrap_or_else(unix_now_seconds);

            let xml =
                String::from_utf8_lossy(&body).replacen(GOOGLE_NAMESPACE, AMAZON_NAMESPACE, 1);
            let Ok(page) = ListObjectsV2::parse_response(&xml) else {
                let server = self.http.describe_server();
                bail!("{server} does not respond as an S3 server: check AWS_ENDPOINT_URL");
            };
            for object in page.contents {
                let Some(name) = object.key.strip_prefix(prefix) else { continue };
                let modified = object.last_modified.context("the server lists no times")?;
                listing.objects.push(ListedObject {
                    name: name.to_owned(),
                    bytes: object.size.context("the server lists no sizes")?,
                    modified_at: modified.as_second().try_into().unwrap_or(0),
                    tier: StorageTier::from_class(object.storage_class.as_deref()),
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
}

fn locate_bucket(
    name: &str,
    endpoint: Option<String>,
    region: Option<String>,
    style: Option<String>,
) -> anyhow::Result<Bucket> {
    let region = region.unwrap_or_else(|| "us-east-1".to_owned());
    ensure!(
        region.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)),
        "AWS_REGION is not the name of a region, such as eu-west-1"
    );

    // Amazon's certificate covers only names that are one label of a host name.
    let is_label = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    let style = match style.unwrap_or_default().to_ascii_lowercase().as_str() {
        "" | "auto" if endpoint.is_none() && is_label => UrlStyle::VirtualHost,
        "" | "auto" | "path" => UrlStyle::Path,
        "virtual" => UrlStyle::VirtualHost,
        _ => bail!("AWS_S3_ADDRESSING_STYLE must be path, virtual or auto"),
    };

    const MALFORMED: &str = "AWS_ENDPOINT_URL is not a URL such as https://s3.example.org";
    let endpoint = endpoint.unwrap_or_else(|| amazon_endpoint(&region));
    let endpoint = Url::parse(&endpoint).ok().filter(Url::has_host).context(MALFORMED)?;
    ensure!(
        matches!(style, UrlStyle::Path)
            || (endpoint.domain().is_some() && !name.contains(char::is_uppercase)),
        "with AWS_S3_ADDRESSING_STYLE=virtual, AWS_ENDPOINT_URL needs a host name, and the bucket a \
         name in lower case"
    );
    Bucket::new(endpoint, style, name.to_owned(), region).ok().context(MALFORMED)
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

/// Returns the time of a response in Unix seconds, by the server's clock.
fn server_time(reader: &ResponseReader) -> Option<u64> {
    let date = reader.response.headers().get(DATE)?.to_str().ok()?;
    Some(httpdate::parse_http_date(date).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_addressed_by_host_only_at_amazon_by_default() {
        for (name, endpoint, region, expected) in [
            ("a-1", None, None, Some("https://a-1.s3.us-east-1.amazonaws.com/")),
            ("a.b", None, Some("eu-west-1"), Some("https://s3.eu-west-1.amazonaws.com/a.b/")),
            ("a", None, Some("cn-north-1"), Some("https://a.s3.cn-north-1.amazonaws.com.cn/")),
            ("a", None, Some("eusc-de-east-1"), Some("https://a.s3.eusc-de-east-1.amazonaws.eu/")),
            ("a", Some("http://key:secret@host:9000"), None, Some("http://host:9000/a/")),
            ("a", Some("host:9000"), None, None),
            ("a", None, Some("example.org/"), None),
        ] {
            let bucket =
                locate_bucket(name, endpoint.map(Into::into), region.map(Into::into), None).ok();
            assert_eq!(bucket.as_ref().map(|bucket| bucket.base_url().as_str()), expected);
        }
    }

    #[test]
    fn addressing_style_is_obeyed_or_refused() {
        for (style, endpoint, expected) in [
            ("Virtual", Some("https://oss.example.org"), Some("https://a.oss.example.org/")),
            ("auto", Some("https://oss.example.org"), Some("https://oss.example.org/a/")),
            ("path", None, Some("https://s3.us-east-1.amazonaws.com/a/")),
            ("virtual", Some("http://127.0.0.1:9000"), None),
            ("host", None, None),
        ] {
            let bucket =
                locate_bucket("a", endpoint.map(Into::into), None, Some(style.into())).ok();
            assert_eq!(bucket.as_ref().map(|bucket| bucket.base_url().as_str()), expected);
        }
    }
}
