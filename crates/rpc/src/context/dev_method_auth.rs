//! The key that test methods require. On a node that has one, clients without it are
//! unauthenticated: they may only read and send signed transactions.

use alloy_primitives::{B256, keccak256};
use blockraft_api::RequestContext;
use blockraft_upstream::UpstreamCallBudget;
use http::header::AUTHORIZATION;
use std::{fmt, str::FromStr};

/// The minimum length of a test key or admin key, in characters.
pub(super) const ACCESS_KEY_LEN_MIN: usize = 8;

/// The secret that test methods require. Only its hash is stored, so comparison timing does not
/// leak it.
#[derive(Clone, Copy)]
pub struct TestMethodApiKey(pub(super) B256);

impl FromStr for TestMethodApiKey {
    type Err = String;

    fn from_str(key: &str) -> Result<Self, String> {
        let is_url_safe =
            key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if is_url_safe && key.len() >= ACCESS_KEY_LEN_MIN {
            Ok(Self(keccak256(key)))
        } else {
            Err(format!(
                "a test key must have at least {ACCESS_KEY_LEN_MIN} characters, using only letters, digits, `-` and `_`"
            ))
        }
    }
}

impl TestMethodApiKey {
    /// Returns whether a request carries the test key: as its bearer token, or as the end of its
    /// path, because wallets cannot set headers.
    pub(super) fn is_in_request<B>(&self, request: &http::Request<B>) -> bool {
        let authorization =
            request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = authorization
            .and_then(|value| value.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let path = request.uri().path().trim_end_matches('/').rsplit('/').next();
        token
            .map(|(_, token)| token.trim())
            .into_iter()
            .chain(path)
            .any(|candidate| keccak256(candidate) == self.0)
    }
}

impl fmt::Debug for TestMethodApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TestKey")
    }
}

/// Checks requests for the test key, and runs the calls of unauthenticated clients within a shared
/// budget of upstream requests.
#[derive(Debug)]
pub(crate) struct TestMethodAuthenticator {
    key: TestMethodApiKey,
    upstream_budget: UpstreamCallBudget,
}

impl TestMethodAuthenticator {
    pub(crate) fn new(key: TestMethodApiKey) -> Self {
        Self { key, upstream_budget: UpstreamCallBudget::default() }
    }

    /// Returns whether a request carries the key that test methods require.
    pub(crate) fn is_authenticated<B>(&self, request: &http::Request<B>) -> bool {
        self.key.is_in_request(request)
    }

    /// Runs the calls of a client that lacks the test key, and charges their upstream requests.
    pub(crate) fn run_within_budget<F: Future>(
        &self,
        calls: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        self.upstream_budget.run_charged(calls)
    }
}

/// Returns whether the running call comes from a client that lacks the node's test key. Code
/// outside a request is unauthenticated too.
pub fn is_unauthenticated() -> bool {
    !RequestContext::with_current(|request| request.has_test_access)
}
