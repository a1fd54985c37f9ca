//! Checks that each sender's nonces count up from zero in the chain, and end at the nonce of its
//! account.

use alloy_primitives::{Address, U64};
use blockraft_harness::{http_client::HttpEndpoint, rpc::JsonRpcClient};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

const HEIGHTS_PER_REQUEST: usize = 50;

/// The result of checking that each sender's nonces have no gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NonceGapReport {
    /// Number of transactions in the chain.
    pub(crate) nonces: usize,
    /// Number of transactions, and of accounts on any member, whose nonce does not follow the
    /// sender's previous one.
    pub(crate) nonce_gaps: usize,
}

#[derive(Debug, Deserialize)]
struct BlockTransactionNonces {
    transactions: Vec<SenderAndNonce>,
}

#[derive(Debug, Deserialize)]
struct SenderAndNonce {
    from: Address,
    nonce: U64,
}

/// Checks every sender's nonces for gaps. It reads the blocks up to `head` from the first member,
/// and the senders' accounts from all members. The chain must have no transaction after `head`.
pub(crate) async fn check_nonce_sequences(
    endpoints: &[HttpEndpoint],
    head: u64,
) -> anyhow::Result<NonceGapReport> {
    let mut clients: Vec<_> = endpoints.iter().cloned().map(JsonRpcClient::new).collect();
    let params: Vec<_> = (1..=head).map(|height| json!([U64::from(height), true])).collect();
    let mut transactions = Vec::new();
    for params in params.chunks(HEIGHTS_PER_REQUEST) {
        let blocks: Vec<BlockTransactionNonces> =
            clients[0].call_batch("eth_getBlockByNumber", params.to_vec()).await?;
        transactions.extend(blocks.into_iter().flat_map(|block| block.transactions));
    }
    let (mut nonce_gaps, next) = count_nonce_gaps(&transactions);
    for client in &mut clients {
        let params = next.keys().map(|sender| json!([sender, "latest"])).collect();
        let nonces: Vec<U64> = client.call_batch("eth_getTransactionCount", params).await?;
        nonce_gaps += nonces.iter().zip(next.values()).filter(|(got, next)| got != next).count();
    }
    Ok(NonceGapReport { nonces: transactions.len(), nonce_gaps })
}

/// Returns the number of nonces out of sequence, and each sender's next nonce.
fn count_nonce_gaps(transactions: &[SenderAndNonce]) -> (usize, BTreeMap<Address, U64>) {
    let mut gaps = 0;
    let mut next = BTreeMap::new();
    for tx in transactions {
        let expected = next.insert(tx.from, tx.nonce + U64::ONE).unwrap_or_default();
        gaps += usize::from(tx.nonce != expected);
    }
    (gaps, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_and_repeated_nonces_are_reported_as_gaps() {
        let tx = |(from, nonce): (u8, u64)| SenderAndNonce {
            from: Address::with_last_byte(from),
            nonce: U64::from(nonce),
        };
        for (chain, gaps) in [
            ([(1, 0), (2, 0), (1, 1)], 0),
            ([(1, 0), (1, 2), (1, 3)], 1),
            ([(1, 0), (1, 0), (2, 1)], 2),
        ] {
            assert_eq!(count_nonce_gaps(&chain.map(tx)).0, gaps, "{chain:?}");
        }
    }
}
