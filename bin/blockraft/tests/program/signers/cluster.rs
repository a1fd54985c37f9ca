//! Tests clusters that continue an imported proof-of-authority chain.

use super::generator::{
    PoaChain, RECORDER_ADDRESS, recorder_call, run_json_command, sign_legacy_tx, test_signer,
};
use crate::{
    cluster::harness::{
        CHAIN_ID, blockraft_command, eventually, http_client, reserve_ports, rpc_call,
        wait_for_receipt,
    },
    import::harness::exported_blocks,
};
use alloy_consensus::{SignableTransaction, TxEip7702, TxEnvelope, TxLegacy};
use alloy_eips::{eip2718::Encodable2718, eip7702::Authorization};
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, hex};
use alloy_signer::SignerSync;
use blockraft_primitives::PoaEngine::{Clique, Qbft};
use blockraft_test_support::NodeProcess;
use jsonrpsee::http_client::HttpClient;
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The maximum time to wait for a command, call or transaction to succeed.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `blockraft node`, which is killed when dropped.
pub(crate) struct MemberProcess {
    process: NodeProcess,
    datadir: PathBuf,
    /// The member's id and addresses, in the format of `--members`.
    member_spec: String,
    pub(crate) url: String,
    pub(super) client: HttpClient,
}

impl MemberProcess {
    /// Starts member `id`. Without a genesis file it bootstraps a cluster on its directory; with
    /// one it waits to be added.
    fn start(id: u64, datadir: &Path, genesis: Option<&str>) -> Self {
        Self::start_with_flags(id, datadir, genesis, &[])
    }

    /// Starts a single-member cluster with additional flags.
    pub(crate) fn start_single_member(datadir: &Path, flags: &[&str]) -> Self {
        Self::start_with_flags(1, datadir, None, &[&["--node-id", "1"], flags].concat())
    }

    /// Imports a chain, and starts a node that serves it read-only.
    pub(super) async fn import_and_serve(chain: &PoaChain, datadir: &Path) -> Self {
        chain.import(datadir).unwrap();
        let member = Self::start_single_member(datadir, &[]);
        member.wait_for_head(chain).await;
        member
    }

    /// Waits until the member has a chain's last block.
    pub(super) async fn wait_for_head(&self, chain: &PoaChain) {
        self.wait_for_result("eth_getBlockByHash", json!([chain.head_hash(), false])).await;
    }

    fn start_with_flags(id: u64, datadir: &Path, genesis: Option<&str>, flags: &[&str]) -> Self {
        let port = reserve_ports(2);
        let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let member_spec = format!("{id}={raft}/{rpc}");
        let mut node = blockraft_command(&["node", "--rpc-addr", &rpc, "--raft-addr", &raft]);
        match genesis {
            Some(genesis) => node.args(["--node-id", &id.to_string(), "--genesis", genesis]),
            None => node.args(["--members", &member_spec]),
        };
        node.args(flags).arg("--datadir").arg(datadir);
        let mut process = NodeProcess::spawn(&mut node);
        process.wait_for_rpc(port);
        let url = format!("http://{rpc}");
        Self { process, datadir: datadir.to_owned(), member_spec, client: http_client(&url), url }
    }

    /// Retries a `blockraft` command on the member's directory until it succeeds, and returns its
    /// JSON output.
    pub(super) async fn retry_command(&self, args: &[&str]) -> Value {
        eventually(&args.join(" "), WAIT_TIMEOUT, async || {
            run_json_command(&self.datadir, args).ok()
        })
        .await
    }

    /// Retries an RPC call until it has a result other than `null`.
    pub(super) async fn wait_for_result(&self, method: &str, params: Value) -> Value {
        let params = params.as_array().unwrap();
        let query = async || {
            rpc_call(&self.client, method, params.clone())
                .await
                .ok()
                .filter(|result| !result.is_null())
        };
        eventually(method, WAIT_TIMEOUT, query).await
    }

    /// Starts another member on an empty directory, and makes it a voter.
    async fn add_voter(&self, id: u64, chain: &PoaChain) -> Self {
        let datadir = self.datadir.with_file_name(format!("node-{id}"));
        let new_member = Self::start(id, &datadir, Some(&chain.write_genesis(&datadir)));
        self.retry_command(&["member", "add", &new_member.member_spec]).await;
        self.retry_command(&["member", "promote", &id.to_string()]).await;
        new_member
    }

    pub(super) fn stop(mut self) {
        assert!(self.process.stop("TERM").success());
    }

    /// Asserts that the member serves the imported blocks under their original hashes, with their
    /// receipts, logs and traces.
    async fn assert_serves_chain(&self, chain: &PoaChain) {
        for (block, hash) in chain.blocks.iter().zip(&chain.hashes[1..]) {
            let header = &block.header;
            let tx = block.body.transactions[0].tx_hash();
            let served = self.wait_for_result("eth_getBlockByHash", json!([hash, false])).await;
            let fields = ["parentHash", "extraData", "difficulty", "miner"].map(|key| &served[key]);
            let expected = json!([
                header.parent_hash,
                header.extra_data,
                header.difficulty,
                header.beneficiary
            ]);
            assert_eq!(json!(fields), expected);
            assert_eq!(wait_for_receipt(&self.client, *tx).await["blockHash"], json!(hash));
            let logs = self.wait_for_result("eth_getLogs", json!([{ "blockHash": hash }])).await;
            assert_eq!(logs[0]["transactionHash"], json!(tx));
        }
    }

    async fn recorder_slot(&self, slot: u64) -> Value {
        self.wait_for_result(
            "eth_getStorageAt",
            json!([RECORDER_ADDRESS, U256::from(slot), "latest"]),
        )
        .await
    }
}

/// Sends a transaction until a leader admits it, and returns its receipt, which must show success.
pub(super) async fn send_and_confirm(client: &HttpClient, tx: &TxEnvelope) -> Value {
    let raw = json!(Bytes::from(tx.encoded_2718()));
    eventually("the transaction is admitted", WAIT_TIMEOUT, async || {
        let _ = rpc_call(client, "eth_sendRawTransaction", vec![raw.clone()]).await;
        let known = rpc_call(client, "eth_getTransactionByHash", vec![json!(tx.tx_hash())]).await;
        known.ok().filter(|known| !known.is_null())
    })
    .await;
    let receipt = wait_for_receipt(client, *tx.tx_hash()).await;
    assert_eq!(receipt["status"], "0x1", "{receipt}");
    receipt
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_continue_a_qbft_chain_when_their_leader_dies() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("node-1");
    let config = json!({ "qbft": {}, "blockraft": { "blockTimeMs": 0 } });
    let chain = PoaChain::new(config).extend(Qbft, 3);
    chain.import(&datadir).unwrap();

    let reader = MemberProcess::start(1, &datadir, None);
    reader.assert_serves_chain(&chain).await;
    let tx = recorder_call(CHAIN_ID, 3);
    let signer = test_signer(3).address();
    let refused = rpc_call(
        &reader.client,
        "eth_sendRawTransaction",
        vec![json!(Bytes::from(tx.encoded_2718()))],
    );
    assert!(refused.await.unwrap_err().to_string().contains("read"));
    let traces = reader
        .wait_for_result("trace_replayBlockTransactions", json!(["0x3", ["stateDiff"]]))
        .await;
    assert!(traces[0]["stateDiff"].get(format!("{signer:#x}")).is_some(), "{traces}");
    assert_eq!(
        reader.wait_for_result("trace_block", json!(["0x3"])).await.as_array().unwrap().len(),
        1
    );
    reader.stop();
    run_json_command(&datadir, &["db", "scrub"]).unwrap();
    run_json_command(&datadir, &["take-over"]).unwrap();

    let first = MemberProcess::start(1, &datadir, None);
    let others = [first.add_voter(2, &chain).await, first.add_voter(3, &chain).await];
    drop(first);
    send_and_confirm(&others[0].client, &tx).await;
    for member in &others {
        member.assert_serves_chain(&chain).await;
        let produced_block =
            member.wait_for_result("eth_getBlockByNumber", json!(["0x4", false])).await;
        assert_eq!(
            json!([produced_block["parentHash"], produced_block["difficulty"]]),
            json!([chain.head_hash(), "0x0"])
        );
        assert_eq!(produced_block["gasLimit"], json!(U256::from(chain.blocks[2].header.gas_limit)));
        assert_eq!(member.recorder_slot(0x104).await, produced_block["mixHash"], "PREVRANDAO");
        assert_eq!(member.recorder_slot(0x204).await, json!(chain.head_hash()), "BLOCKHASH");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clique_chain_upgrades_to_osaka_and_its_export_reimports() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = dir.path().join("node-1");
    let chain = PoaChain::new(json!({ "clique": { "period": 0 } })).extend(Clique, 2);
    chain.import(&datadir).unwrap();
    run_json_command(&datadir, &["take-over"]).unwrap();
    let member = MemberProcess::start(1, &datadir, None);
    send_and_confirm(&member.client, &recorder_call(CHAIN_ID, 2)).await;
    member.retry_command(&["settings", "set", "--hardfork", "osaka"]).await;

    // PUSH1 32, PUSH0, PUSH0, MCOPY
    let input = hex!("60205f5f5e").into();
    let gas_price = 1_000_000_000;
    let legacy = TxLegacy {
        chain_id: Some(CHAIN_ID),
        nonce: 3,
        gas_price,
        gas_limit: 100_000,
        to: TxKind::Create,
        input,
        value: U256::ZERO,
    };
    send_and_confirm(&member.client, &sign_legacy_tx(legacy)).await;
    let authorization = Authorization { chain_id: U256::ZERO, address: RECORDER_ADDRESS, nonce: 0 };
    let signature = test_signer(5).sign_hash_sync(&authorization.signature_hash()).unwrap();
    let delegation = TxEip7702 {
        chain_id: CHAIN_ID,
        nonce: 4,
        gas_limit: 100_000,
        max_fee_per_gas: gas_price,
        to: Address::repeat_byte(1),
        authorization_list: vec![authorization.into_signed(signature)],
        ..TxEip7702::default()
    };
    let signature = test_signer(1).sign_hash_sync(&delegation.signature_hash()).unwrap();
    let last = send_and_confirm(&member.client, &delegation.into_signed(signature).into()).await;
    let code =
        member.wait_for_result("eth_getCode", json!([test_signer(5).address(), "latest"])).await;
    assert_eq!(code, format!("0xef0100{RECORDER_ADDRESS:x}"));
    member.stop();

    let file = exported_blocks(&datadir);
    let copy = dir.path().join("copy");
    let head: B256 = serde_json::from_value(last["blockHash"].clone()).unwrap();
    assert_eq!(chain.import_bytes(&file, &copy).unwrap()["head"], json!(head));
    assert_eq!(exported_blocks(&copy), file);
}
