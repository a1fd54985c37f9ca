//! Chooses the proxy for a server from the environment.

use anyhow::anyhow;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{NoProxy, Proxy, Url};

/// The start of the variables that set a proxy for buckets alone. If one of them is set, the
/// general variables are not read.
const BUCKET_ONLY_PREFIX: &str = "BLOCKRAFT_BUCKET_";

/// The proxy through which a server is reached.
#[derive(Debug)]
pub(crate) struct ChosenProxy {
    pub(crate) settings: Proxy,
    /// Its host and port, without credentials.
    pub(crate) address: String,
}

/// Returns the proxy for `server`, if it has one. `variable` reads the environment.
pub(crate) fn choose_proxy(
    server: &Url,
    variable: &dyn Fn(&str) -> Option<String>,
) -> anyhow::Result<Option<ChosenProxy>> {
    let bucket_only = |name: &str| variable(&format!("{BUCKET_ONLY_PREFIX}{name}"));
    let has_own = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY"]
        .into_iter()
        .any(|name| bucket_only(name).is_some());
    let read = |name: &str| {
        if has_own {
            return bucket_only(name);
        }
        variable(name).or_else(|| variable(&name.to_lowercase()))
    };

    let specific = format!("{}_PROXY", server.scheme().to_uppercase());
    let Some(url) = read(&specific).or_else(|| read("ALL_PROXY")) else { return Ok(None) };
    let exceptions = read("NO_PROXY").unwrap_or_default();

    // The libraries' errors may quote the URL, with its password.
    let malformed = || {
        anyhow!(
            "the proxy in {} or all_proxy is not a URL such as http://proxy.example.org:3128",
            specific.to_lowercase()
        )
    };
    let matcher = Matcher::builder().all(&url).no(&exceptions).build_strict();
    let origin = server.origin().ascii_serialization().parse()?;
    let Some(proxy) = matcher.map_err(|_| malformed())?.intercept(&origin) else { return Ok(None) };

    let settings = Proxy::all(&url).map_err(|_| malformed())?;
    Ok(Some(ChosenProxy {
        settings: settings.no_proxy(NoProxy::from_string(&exceptions)),
        address: proxy.uri().authority().ok_or_else(malformed)?.to_string(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_follows_the_scheme_the_exceptions_and_the_variables_for_buckets() {
        let server = Url::parse("https://s3.example.org/backups").unwrap();
        for (variables, expected) in [
            (&[("http_proxy", "http://a:1")][..], None),
            (&[("https_proxy", "http://user:secret@a:1"), ("ALL_PROXY", "b:2")], Some("a:1")),
            (&[("ALL_PROXY", "b:2")], Some("b:2")),
            (&[("HTTPS_PROXY", "http://a:1"), ("no_proxy", "other, .example.org")], None),
            (&[("https_proxy", "a:1"), ("BLOCKRAFT_BUCKET_HTTPS_PROXY", "b:2")], Some("b:2")),
            (&[("https_proxy", "a:1"), ("BLOCKRAFT_BUCKET_NO_PROXY", "other")], None),
        ] {
            let variable = |name: &str| {
                variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
            };
            let address = choose_proxy(&server, &variable).unwrap().map(|proxy| proxy.address);
            assert_eq!(address.as_deref(), expected, "{variables:?}");
        }
    }

    #[test]
    fn malformed_proxy_is_refused_without_its_text() {
        let server = Url::parse("https://s3.example.org").unwrap();
        let variable = |name: &str| (name == "https_proxy").then(|| "ftp://u:secret@a".to_owned());
        let error = format!("{:#}", choose_proxy(&server, &variable).unwrap_err());
        assert!(error.contains("https_proxy"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}
