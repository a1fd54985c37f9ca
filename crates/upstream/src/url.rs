//! The address of an endpoint, and the secrets in it that must be redacted.

use crate::UpstreamError;
use http::HeaderMap;
use percent_encoding::percent_decode_str;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::{self, PathBuf},
    str::FromStr,
};
use url::Url;

/// Parts of a URL or header that are shorter than this are not treated as API keys.
const SECRET_LEN_MIN: usize = 8;

/// The URL of an endpoint, or the path of its IPC socket. A URL prints as scheme, host and port,
/// because the rest may contain an API key.
#[derive(Clone, PartialEq, Eq)]
pub struct EndpointUrl(pub(crate) Url);

impl EndpointUrl {
    /// Returns the whole URL, including any API keys and credentials.
    pub fn expose_with_secrets(&self) -> &str {
        self.0.as_str()
    }

    /// Returns the path of an IPC socket.
    pub fn ipc_path(&self) -> Option<PathBuf> {
        (self.0.scheme() == "file").then(|| self.0.to_file_path().ok())?
    }

    /// Returns whether the URL leads to a server of this machine that listens at `address`.
    pub fn is_local_server_at(&self, address: SocketAddr) -> bool {
        let is_here =
            |ip: IpAddr| ip == address.ip() || (ip.is_loopback() && address.ip().is_unspecified());
        let host = self.0.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let ip = if host == "localhost" { Ok([127, 0, 0, 1].into()) } else { host.parse() };
        self.0.port_or_known_default() == Some(address.port()) && ip.is_ok_and(is_here)
    }

    /// Returns the parts of the URL and of its headers that may be API keys. Providers repeat them
    /// in their errors.
    pub(crate) fn secrets(&self, headers: &HeaderMap) -> Vec<String> {
        let url = &self.0;
        let path = if self.ipc_path().is_some() { "" } else { url.path() };
        let parts = [
            url.username(),
            url.password().unwrap_or_default(),
            path,
            url.query().unwrap_or_default(),
        ];
        let headers = headers.values().filter_map(|value| value.to_str().ok());
        let words =
            parts.into_iter().chain(headers).flat_map(|part| part.split(['/', '&', '=', ' ']));
        words
            .flat_map(|word| [word.to_owned(), percent_decode_str(word).decode_utf8_lossy().into()])
            .filter(|word| word.len() >= SECRET_LEN_MIN)
            .collect()
    }
}

impl FromStr for EndpointUrl {
    type Err = UpstreamError;

    /// Parses an upstream endpoint's address. `host:port` without a scheme is HTTP. Text that
    /// begins with `/` or `.`, or ends in `.ipc`, is the path of a socket.
    fn from_str(text: &str) -> Result<Self, UpstreamError> {
        let text = text.trim();
        let url = if text.contains("://") {
            Url::parse(text).ok()
        } else if text.starts_with(['/', '.']) || text.ends_with(".ipc") {
            path::absolute(text).ok().and_then(|path| Url::from_file_path(path).ok())
        } else {
            Url::parse(&format!("http://{text}")).ok().filter(|_| text.contains(':'))
        };
        let is_known = |url: &Self| {
            matches!(url.0.scheme(), "http" | "https" | "ws" | "wss") || url.ipc_path().is_some()
        };
        url.map(Self).filter(is_known).ok_or(UpstreamError::Url)
    }
}

impl fmt::Display for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.scheme() {
            "file" => f.write_str(self.0.path()),
            _ => f.write_str(&self.0.origin().ascii_serialization()),
        }
    }
}

impl fmt::Debug for EndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_url_has_only_scheme_host_and_port() {
        for (text, expected) in [
            ("https://me:pw@a.example:8443/v2/key?key=abc", Some("https://a.example:8443")),
            ("localhost:8545", Some("http://localhost:8545")),
            ("/tmp/geth.ipc", Some("/tmp/geth.ipc")),
            ("file:///tmp/geth", Some("/tmp/geth")),
            ("mainnet", None),
            ("a.example/v2/key", None),
            ("ftp://a", None),
        ] {
            let shown = text.parse::<EndpointUrl>().ok().map(|url| format!("{url:?}"));
            assert_eq!(shown.as_deref(), expected, "{text}");
        }
    }
}
