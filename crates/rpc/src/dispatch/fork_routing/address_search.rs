//! Otterscan's address searches, joined across the forked block. Standard methods cannot find the
//! transactions of an address, so the older part is available only if the upstream has Otterscan's
//! methods.

use super::{
    ForkRoutingLayer, ForkRoutingResult, InnerRpcService, block_ranges::decode_partial_response,
    pre_fork_block_number,
};
use crate::{
    error::RpcResult, methods::method_metadata::OtterscanSearchDirection, response::to_raw_json,
};
use alloy_primitives::Address;
use blockraft_api::Quantity;
use blockraft_upstream::{ForkBackend, UpstreamCall};
use serde::{Deserialize, Serialize};
use serde_json::{json, value::RawValue};

/// One page of an Otterscan address search, with the newest transaction first.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct AddressSearchPage {
    txs: Vec<Box<RawValue>>,
    receipts: Vec<Box<RawValue>>,
    /// Whether no newer transaction exists.
    first_page: bool,
    /// Whether no older transaction exists.
    last_page: bool,
}

impl AddressSearchPage {
    fn followed_by(mut self, older: Self) -> Self {
        self.txs.extend(older.txs);
        self.receipts.extend(older.receipts);
        Self { last_page: older.last_page, ..self }
    }
}

impl<S: InnerRpcService> ForkRoutingLayer<S> {
    pub(super) async fn route_explorer_search(
        &self,
        base: &ForkBackend,
        direction: OtterscanSearchDirection,
        call: UpstreamCall,
    ) -> ForkRoutingResult {
        let Ok((address, Quantity(block), Quantity(size))) =
            <(Address, Quantity, Quantity)>::deserialize(call.decode_params())
        else {
            return Ok(None);
        };
        let fork_block = base.origin().number;
        let search = |block: u64, found: usize| {
            UpstreamCall::new(
                &call.method,
                json!([address, block, size.saturating_sub(found as u64)]),
            )
        };
        let is_full = |page: &AddressSearchPage| page.txs.len() as u64 >= size;
        if direction == OtterscanSearchDirection::Before {
            let newer: AddressSearchPage = self.call_local(search(block, 0)).await?;
            if !newer.last_page {
                return to_raw_json(&newer).map(Some);
            }
            let below = if block == 0 { fork_block + 1 } else { block.min(fork_block + 1) };
            // A full page still requests one transaction, to learn whether it is the last page.
            let found = newer.txs.len().min(size.saturating_sub(1) as usize);
            return to_raw_json(&match fetch_upstream_page(base, search(below, found)).await? {
                Some(older) if is_full(&newer) => {
                    AddressSearchPage { last_page: older.txs.is_empty(), ..newer }
                }
                Some(older) => newer.followed_by(older),
                None => newer,
            })
            .map(Some);
        }
        if block >= fork_block {
            return Ok(None);
        }
        let Some(older) = fetch_upstream_page(base, search(block, 0)).await? else {
            return Ok(None);
        };
        if !older.first_page {
            return to_raw_json(&older).map(Some);
        }
        let found = older.txs.len().min(size.saturating_sub(1) as usize);
        let newer: AddressSearchPage = self.call_local(search(fork_block, found)).await?;
        to_raw_json(&if is_full(&older) {
            AddressSearchPage { first_page: newer.txs.is_empty(), ..older }
        } else {
            newer.followed_by(older)
        })
        .map(Some)
    }
}

/// Returns the upstream node's page of an Otterscan address search, without the transactions after
/// the fork point; `None` if it lacks the method.
async fn fetch_upstream_page(
    base: &ForkBackend,
    call: UpstreamCall,
) -> RpcResult<Option<AddressSearchPage>> {
    let mut page: AddressSearchPage = match base.call_cached(call, |_| true).await {
        Err(error) if error.is_unsupported() => return Ok(None),
        page => decode_partial_response(page?.get())?,
    };
    let count = page.txs.len();
    for list in [&mut page.txs, &mut page.receipts] {
        list.retain(|item| pre_fork_block_number(base, item.get(), "blockNumber").is_some());
    }
    page.first_page |= page.txs.len() < count;
    Ok(Some(page))
}
