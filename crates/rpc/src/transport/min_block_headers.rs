//! Request headers with which a client demands a minimum freshness of the state.

use crate::{
    context::RpcApi,
    error::{RpcError, RpcResult, UNAVAILABLE_CODE},
};
use blockraft_primitives::limits::RPC_BLOCK_CATCH_UP_TIMEOUT_MS;
use blockraft_rpc_transport::protocol::{CONSISTENCY_HEADER, MIN_BLOCK_HEADER};
use http::{HeaderMap, HeaderValue};
use std::{fmt::Display, time::Duration};

/// How recent the state must be for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadFreshnessRequirement {
    /// `x-blockraft-min-block`: the state of this block, or a later one.
    min_block: Option<u64>,
    /// `x-blockraft-consistency: linearizable`: everything that was committed before the request.
    linearizable: bool,
}

impl ReadFreshnessRequirement {
    /// Parses a request's freshness headers; the error names a header that cannot be read.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Self, String> {
        let text = |value: &HeaderValue| value.to_str().unwrap_or("?").trim().to_owned();
        let min_block = match headers.get(MIN_BLOCK_HEADER).map(text) {
            None => None,
            Some(text) => Some(
                parse_block_number(&text)
                    .ok_or_else(|| format!("{MIN_BLOCK_HEADER}: `{text}` is not a block number"))?,
            ),
        };
        let linearizable = match headers.get(CONSISTENCY_HEADER).map(text).as_deref() {
            None | Some("local") => false,
            Some("linearizable") => true,
            Some(other) => {
                return Err(format!(
                    "{CONSISTENCY_HEADER}: `{other}` is neither `linearizable` nor `local`"
                ));
            }
        };
        Ok(Self { min_block, linearizable })
    }

    /// Waits until this member's state is fresh enough, or returns the reason why it is not.
    pub(crate) async fn wait_until_met(self, api: &RpcApi) -> RpcResult<()> {
        let caught_up = async {
            if self.linearizable {
                api.backend.read_barrier().await.map_err(stale_state_error)?;
            }
            let is_behind =
                || self.min_block.is_some_and(|number| api.store.head_number() < number);
            while is_behind() {
                // A queue that overflows is closed, and replaced here.
                let mut heads = api.head_relay.subscribe(|_| true);
                while is_behind() && heads.recv().await.is_some() {}
            }
            Ok(())
        };
        match tokio::time::timeout(Duration::from_millis(RPC_BLOCK_CATCH_UP_TIMEOUT_MS), caught_up)
            .await
        {
            Ok(caught_up) => caught_up,
            Err(_) => Err(stale_state_error(format!(
                "this node is still at block {}; try again, or use another member",
                api.store.head_number()
            ))),
        }
    }
}

fn parse_block_number(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

/// Returns the error for a request that demands a newer state than this member has.
fn stale_state_error(reason: impl Display) -> RpcError {
    RpcError::new(
        UNAVAILABLE_CODE,
        format!("this node's state is not as recent as the request requires: {reason}"),
    )
}
