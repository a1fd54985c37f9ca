//! One set of random accounts with their contracts, from its funding until the chain no longer
//! accepts its transactions.

use super::{Members, faucet};
use crate::{
    accounts::{self, DERIVATION_PATH, DEV_MNEMONIC},
    commands::workload::{ETHER, GWEI, UserTransaction, Workload},
};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, Bytes, Signature, U64, U128, U256};
use anyhow::{Context, ensure};
use blockraft_primitives::Hardfork;
use jsonrpsee::rpc_params;
use k256::ecdsa::SigningKey;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;
use std::time::Duration;

const USER_COUNT: usize = 96;
const POOL_COUNT: u64 = 8;
/// A session takes 1 / `FUNDING_DIVISOR` of its funder's balance.
const FUNDING_DIVISOR: u64 = 50;
/// A poorer account is not used as funder: the set-up reserves some ether for its fees.
const FUNDER_WEI_MIN: u128 = 500 * ETHER;
/// The least gas limit. From Amsterdam on, a transfer that creates an account needs more than
/// 21,000.
const GAS_LIMIT_MIN: u64 = 250_000;
/// Time between two checks whether the set-up is in a block.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The accounts of one run of the mix.
pub(super) struct Session {
    keys: Vec<SigningKey>,
    workload: Workload,
    terms: ChainTerms,
    /// The serial number of the next transaction.
    serial: u64,
    /// The user that sent the last transaction.
    last_user: usize,
}

/// The fields that all transactions of a session take from the chain.
struct ChainTerms {
    chain_id: u64,
    block_gas_limit: u64,
    max_fee_per_gas: u128,
    max_priority_fee_per_gas: u128,
}

impl Session {
    /// Creates accounts, funds them, and deploys the contracts.
    pub(super) async fn start(members: &mut Members, funder: Option<B256>) -> anyhow::Result<Self> {
        let keys = (0..USER_COUNT).map(|_| accounts::signing_key(B256::random()));
        let keys = keys.collect::<anyhow::Result<Vec<_>>>()?;
        let terms = ChainTerms::fetch(members).await?;
        let users = keys.iter().map(Address::from_private_key).collect();
        let workload = Workload::new(users, POOL_COUNT, detect_hardfork(members).await)?;
        let mut session = Self { keys, workload, terms, serial: 0, last_user: 0 };

        // User 0 keeps half of the funds for the deployments, and divides the rest.
        let each = session.fund(members, funder).await? / U256::from(2 * USER_COUNT);
        let (mut first, approvals): (Vec<_>, Vec<_>) =
            session.workload.set_up()?.into_iter().partition(|(user, _)| *user == 0);
        for user in 1..USER_COUNT {
            let (address, _) = session.workload.user(user);
            first.push(session.workload.transfer(0, address, each));
        }
        members.send(&session.sign_all(first)?).await?;
        wait_for_nonce(members, session.workload.user(0)).await?;
        let (deployer, _) = session.workload.user(0);
        for contract in [0, 2].map(|nonce| deployer.create(nonce)) {
            let code: Bytes = members.call("eth_getCode", (contract, "latest")).await?;
            ensure!(
                !code.is_empty(),
                "this chain's gas or code size limit is too low for the load generator's contracts"
            );
        }
        members.send(&session.sign_all(approvals)?).await?;
        Ok(session)
    }

    /// Sends the next `count` transactions of the mix.
    pub(super) async fn send(&mut self, members: &mut Members, count: u64) -> anyhow::Result<()> {
        let serials = self.serial..self.serial + count;
        let transactions: Vec<_> = serials.map(|serial| self.workload.draw(serial)).collect();
        self.serial += count;
        self.last_user = transactions.last().map_or(self.last_user, |(user, _)| *user);
        members.send(&self.sign_all(transactions)?).await
    }

    /// Fails if the chain has lost acknowledged transactions, as it does with `evm_revert`.
    pub(super) async fn check(&self, members: &mut Members) -> anyhow::Result<()> {
        check_pending(members, self.workload.user(self.last_user)).await
    }

    /// Gives user 0 ether and returns the amount. The sources are `funder` alone, or else the first
    /// that is available of the faucet, `anvil_setBalance` and the last development account.
    async fn fund(&self, members: &mut Members, funder: Option<B256>) -> anyhow::Result<U256> {
        if let Some(wei) =
            self.transfer_from(members, funder.unwrap_or_else(|| faucet().private_key)).await?
        {
            return Ok(wei);
        }
        let least = FUNDER_WEI_MIN / ETHER;
        ensure!(
            funder.is_none(),
            "the account of --private-key has less than {least} ETH, which the load generator needs: fund it, or use \
             another key"
        );
        let user = self.workload.user(0).0;
        let wei = U256::from(1_000_000 * ETHER);
        if members.call::<IgnoredAny>("anvil_setBalance", (user, wei)).await.is_ok() {
            return Ok(wei);
        }
        let last = accounts::derive(DEV_MNEMONIC, DERIVATION_PATH, 20)?.swap_remove(19);
        self.transfer_from(members, last.private_key).await?.with_context(|| {
            format!(
                "the load generator has no funded account: use --private-key to specify one with at least {least} ETH"
            )
        })
    }

    /// Transfers a part of an account's balance to user 0. Returns the amount, or `None` if the
    /// account is too poor.
    async fn transfer_from(
        &self,
        members: &mut Members,
        key: B256,
    ) -> anyhow::Result<Option<U256>> {
        let key = accounts::signing_key(key)?;
        let from = Address::from_private_key(&key);
        let balance: U256 = members.call("eth_getBalance", (from, "latest")).await?;
        if balance < U256::from(FUNDER_WEI_MIN) {
            return Ok(None);
        }
        let nonce = transaction_count(members, from, "pending").await?;
        let to = self.workload.user(0).0.into();
        let value = balance / U256::from(FUNDING_DIVISOR);
        let tx = TxEip1559 { nonce, to, value, ..TxEip1559::default() };
        members.send(&[self.terms.sign(&key, tx)?]).await?;
        wait_for_nonce(members, (from, nonce + 1)).await?;
        Ok(Some(value))
    }

    fn sign_all(&self, transactions: Vec<UserTransaction>) -> anyhow::Result<Vec<Bytes>> {
        transactions.into_iter().map(|(user, tx)| self.terms.sign(&self.keys[user], tx)).collect()
    }
}

impl ChainTerms {
    async fn fetch(members: &mut Members) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Block {
            gas_limit: U64,
        }
        let chain_id: U64 = members.call("eth_chainId", rpc_params![]).await?;
        let block: Block = members.call("eth_getBlockByNumber", ("latest", false)).await?;
        let price: U128 = members.call("eth_gasPrice", rpc_params![]).await?;
        let tip: U128 = members.call("eth_maxPriorityFeePerGas", rpc_params![]).await?;
        Ok(Self {
            chain_id: chain_id.to(),
            block_gas_limit: block.gas_limit.to(),
            max_fee_per_gas: price.to::<u128>().saturating_mul(2).max(10 * GWEI),
            max_priority_fee_per_gas: tip.to(),
        })
    }

    /// Completes a transaction, signs it with k256, and encodes it.
    fn sign(&self, key: &SigningKey, tx: TxEip1559) -> anyhow::Result<Bytes> {
        let tx = TxEip1559 {
            chain_id: self.chain_id,
            gas_limit: tx.gas_limit.max(GAS_LIMIT_MIN).min(self.block_gas_limit),
            max_fee_per_gas: self.max_fee_per_gas,
            max_priority_fee_per_gas: self.max_priority_fee_per_gas,
            ..tx
        };
        let signature = Signature::from(key.sign_prehash_recoverable(&tx.signature_hash()[..])?);
        Ok(TxEnvelope::from(tx.into_signed(signature)).encoded_2718().into())
    }
}

/// Returns the newest of the hard forks that matter to the workload whose new instruction the chain
/// runs. A header would not do: that of a forked block has the upstream's rules.
pub(super) async fn detect_hardfork(members: &mut Members) -> Hardfork {
    const STOP: &str = "0x00";
    const PUSH0: &str = "0x5f";
    const SLOTNUM: &str = "0x4b";
    for (code, fork) in
        [(SLOTNUM, Hardfork::Amsterdam), (PUSH0, Hardfork::Shanghai), (STOP, Hardfork::Frontier)]
    {
        let call = (json!({ "data": code }), "latest");
        if members.call::<IgnoredAny>("eth_call", call).await.is_ok() {
            return fork;
        }
    }
    // The node serves no calls.
    Hardfork::DEFAULT
}

/// Waits until blocks hold an account's transactions below `nonce`.
async fn wait_for_nonce(
    members: &mut Members,
    (address, nonce): (Address, u64),
) -> anyhow::Result<()> {
    while transaction_count(members, address, "latest").await? < nonce {
        check_pending(members, (address, nonce)).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails unless blocks and pool hold an account's transactions below `nonce`.
async fn check_pending(
    members: &mut Members,
    (address, nonce): (Address, u64),
) -> anyhow::Result<()> {
    let pending = transaction_count(members, address, "pending").await?;
    ensure!(
        pending >= nonce,
        "some of the load generator's transactions were reverted or dropped after the node had accepted them, for \
         example by evm_revert"
    );
    Ok(())
}

async fn transaction_count(
    members: &mut Members,
    address: Address,
    tag: &str,
) -> anyhow::Result<u64> {
    Ok(members.call::<U64>("eth_getTransactionCount", (address, tag)).await?.to())
}
