//! Re-executes every block of a system serially on a separate copy of the state, and compares the
//! result with all live members.

use alloy_consensus::{
    Block, EMPTY_ROOT_HASH, Header, ReceiptEnvelope, TxEnvelope, transaction::Recovered,
};
use alloy_eips::Encodable2718;
use alloy_genesis::ChainConfig;
use alloy_primitives::{Address, B256, Bytes, U64, U256, keccak256, map::B256Map};
use alloy_rlp::Decodable;
use anyhow::{Context, ensure};
use blockraft_execution::execute_block;
use blockraft_harness::{rpc::JsonRpcClient, workload_file::SignedTx};
use blockraft_primitives::{
    Account, AccountChange, AccountDiff, ChainSpec, MemoryState, SlotChange, StateDiff, Transaction,
};
use blockraft_trie::StateTrie;
use serde::Deserialize;
use serde_json::json;
use std::{collections::BTreeMap, sync::Arc};

/// A local copy of a chain's state, advanced by serial execution to verify the members' blocks.
pub(super) struct SerialExecutionOracle {
    spec: ChainSpec,
    state: MemoryState,
    trie: StateTrie,
    head: u64,
}

/// The result of `debug_accountRange`.
#[derive(Debug, Deserialize)]
struct AccountRangeResponse {
    accounts: BTreeMap<Address, AccountRangeEntry>,
    next: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AccountRangeEntry {
    key: B256,
    balance: U256,
    nonce: u64,
    root: B256,
    code_hash: B256,
    code: Option<Bytes>,
    /// Storage values by slot, as hex digits without a prefix.
    #[serde(default)]
    storage: BTreeMap<B256, String>,
}

/// The result of `eth_getProof`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AccountProofResponse {
    account_proof: Vec<Bytes>,
}

impl SerialExecutionOracle {
    /// Downloads a member's latest state, and verifies it against the state root of its header.
    pub(super) async fn download(member: &mut JsonRpcClient) -> anyhow::Result<Self> {
        let config: ChainConfig = member.call("debug_chainConfig", json!([])).await?;
        let head: U64 = member.call("eth_blockNumber", json!([])).await?;
        let header: Bytes = member.call("debug_getRawHeader", json!([head])).await?;
        let header = Header::decode(&mut header.as_ref())?;
        let diff = download_state(member, head).await?;
        let mut state = MemoryState::default();
        let mut trie = StateTrie::new();
        state.apply(&diff);
        trie.try_update(&diff)?;
        ensure!(
            trie.root() == header.state_root,
            "the state downloaded from the node does not match the state root of block {head}"
        );
        Ok(Self { spec: ChainSpec::new(&config)?, state, trie, head: head.to() })
    }

    /// Executes the blocks up to `head`, and compares header, state root and receipts of each with
    /// those of every member. One of the blocks must hold all `acknowledged` transactions, and each
    /// of them must succeed.
    pub(super) async fn verify_new_blocks(
        &mut self,
        members: &mut [&mut JsonRpcClient],
        head: u64,
        acknowledged: &[SignedTx],
    ) -> anyhow::Result<()> {
        let senders: B256Map<Address> = acknowledged.iter().map(|tx| (tx.hash, tx.from)).collect();
        let mut counts = Vec::new();
        while self.head < head {
            self.head += 1;
            let count = self.verify_block(members, &senders).await;
            counts.push(
                count.with_context(|| format!("verification of block {} failed", self.head))?,
            );
        }
        ensure!(
            counts.contains(&acknowledged.len()),
            "expected one block with all {} acknowledged transactions, but the new blocks have the transaction counts \
             {counts:?}",
            acknowledged.len()
        );
        Ok(())
    }

    /// Verifies the members' block at `self.head` against serial execution, and returns its number
    /// of transactions.
    async fn verify_block(
        &mut self,
        members: &mut [&mut JsonRpcClient],
        senders: &B256Map<Address>,
    ) -> anyhow::Result<usize> {
        let number = U64::from(self.head);
        let raw: Bytes = members[0].call("debug_getRawBlock", json!([number])).await?;
        let Block { header, body } = Block::<TxEnvelope>::decode(&mut raw.as_ref())?;
        let with_sender = |tx: TxEnvelope| {
            let sender = senders.get(tx.tx_hash());
            let sender = *sender
                .context("the block contains a transaction that this benchmark did not send: stop other clients of the cluster")?;
            anyhow::Ok(Arc::new(Recovered::new_unchecked(tx, sender)))
        };
        let transactions: Vec<Transaction> =
            body.transactions.into_iter().map(with_sender).collect::<Result<_, _>>()?;
        let executed = execute_block(&self.spec, &self.state, &header, &transactions, &[], &[])
            .context("the serial executor rejected the block")?;
        let failed = executed.receipts.iter().position(|receipt| !receipt.status.coerce_status());
        if let Some(index) = failed {
            anyhow::bail!("transaction {index} of the measured block failed to execute");
        }
        self.state.apply(&executed.diff);
        self.trie.try_update(&executed.diff)?;
        let root = self.trie.root();
        let got = header.state_root;
        ensure!(
            got == root,
            "the block's state root is {got}, but the serial executor computed {root}"
        );
        let encode = |receipt: blockraft_primitives::Receipt| {
            Bytes::from(ReceiptEnvelope::Eip1559(receipt.with_bloom()).encoded_2718())
        };
        let receipts: Vec<Bytes> = executed.receipts.into_iter().map(encode).collect();
        for member in members {
            let compared = verify_member_block(member, &header, &receipts).await;
            compared.with_context(|| {
                format!("verification of the member at {} failed", member.endpoint())
            })?;
        }
        Ok(transactions.len())
    }
}

/// Compares a member's header, receipts and trie with a block that the serial executor has
/// confirmed.
async fn verify_member_block(
    member: &mut JsonRpcClient,
    header: &Header,
    receipts: &[Bytes],
) -> anyhow::Result<()> {
    let number = U64::from(header.number);
    let raw: Bytes = member.call("debug_getRawHeader", json!([number])).await?;
    ensure!(
        keccak256(raw) == header.hash_slow(),
        "the member's header of the measured block differs from the header that the serial executor verified"
    );
    let got: Vec<Bytes> = member.call("debug_getRawReceipts", json!([number])).await?;
    ensure!(got == receipts, "the member's receipts differ from the serial executor's");
    // A proof begins with the root node of the member's own trie.
    let proof: AccountProofResponse =
        member.call("eth_getProof", json!([Address::ZERO, [], number])).await?;
    let root = proof.account_proof.first().map(keccak256);
    ensure!(
        root == Some(header.state_root),
        "the member's state root differs from the serial executor's"
    );
    Ok(())
}

/// Returns all accounts after a block, with their code and storage.
async fn download_state(member: &mut JsonRpcClient, block: U64) -> anyhow::Result<StateDiff> {
    let mut all_accounts = BTreeMap::new();
    let mut start = B256::ZERO;
    loop {
        let params = json!([block, start, 0, false, true]);
        let range: AccountRangeResponse = member.call("debug_accountRange", params).await?;
        let last = range.accounts.values().map(|account| account.key).max();
        all_accounts.extend(range.accounts);
        match last.filter(|_| range.next.is_some()) {
            Some(last) => start = (U256::from_be_bytes(last.0) + U256::from(1)).into(),
            None => break,
        }
    }
    let mut diff = StateDiff::default();
    for (address, account) in all_accounts {
        let AccountRangeEntry { key, balance, nonce, root, code_hash, code, .. } = account;
        let mut storage = Vec::new();
        // A response holds a limited number of slots, so each contract is requested separately.
        if root != EMPTY_ROOT_HASH {
            let range = member.call("debug_accountRange", json!([block, key, 1, true, false]));
            let range: AccountRangeResponse = range.await.with_context(|| {
                format!("cannot read the storage of contract {address} from the node: run the benchmark against a new chain")
            })?;
            for (slot, value) in range.accounts.into_values().flat_map(|account| account.storage) {
                let value = U256::from_str_radix(&value, 16)?;
                storage.push(SlotChange { slot: slot.into(), value });
            }
        }
        diff.codes.extend(code);
        let change = AccountChange::Set(Account { nonce, balance, code_hash });
        diff.accounts.push(AccountDiff { address, change, storage_wiped: false, storage });
    }
    Ok(diff)
}
