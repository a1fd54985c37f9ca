//! Tests of every rule for blob transactions, with geth's error messages.

use super::*;
use alloy_consensus::{TxEip4844, TxEip4844WithSidecar};
use alloy_eips::{
    eip4844::{Blob, BlobTransactionSidecar},
    eip7594::{BlobTransactionSidecarEip7594, BlobTransactionSidecarVariant},
};

type BlobTxWithSidecar = TxEip4844WithSidecar<BlobTransactionSidecarVariant>;

fn prague() -> TxAdmissionRules {
    rules_of(&ChainConfig { osaka_time: None, ..osaka() })
}

/// Returns a sidecar for the test blob with cell proofs (EIP-7594).
fn cell_proofs() -> BlobTransactionSidecarVariant {
    let blobs = vec![Blob::repeat_byte(1)];
    BlobTransactionSidecarVariant::Eip7594(
        BlobTransactionSidecarEip7594::try_from_blobs_with_settings(
            blobs,
            load_kzg_trusted_setup(),
        )
        .unwrap(),
    )
}

/// Returns a sidecar for the test blob with a single blob proof (EIP-4844).
fn blob_proofs() -> BlobTransactionSidecarVariant {
    let blobs = vec![Blob::repeat_byte(1)];
    let settings = load_kzg_trusted_setup();
    let sidecar = BlobTransactionSidecar::try_from_blobs_with_settings(blobs, settings);
    BlobTransactionSidecarVariant::Eip4844(sidecar.unwrap())
}

fn blob_transaction(sidecar: BlobTransactionSidecarVariant) -> BlobTxWithSidecar {
    let tx = TxEip4844 {
        chain_id: TEST_CHAIN_ID,
        gas_limit: 21_000,
        max_fee_per_gas: 2,
        max_priority_fee_per_gas: 1,
        max_fee_per_blob_gas: 1,
        blob_versioned_hashes: sidecar.versioned_hashes().collect(),
        ..TxEip4844::default()
    };
    BlobTxWithSidecar { tx, sidecar }
}

fn edit_blobs(change: impl FnOnce(&mut BlobTxWithSidecar)) -> TxEnvelope {
    let mut tx = blob_transaction(cell_proofs());
    change(&mut tx);
    sign(tx)
}

#[test]
fn blob_proof_format_must_match_the_hardfork() {
    let with_cells = sign(blob_transaction(cell_proofs()));
    let with_whole = sign(blob_transaction(blob_proofs()));
    let raw = with_cells.encoded_2718();
    let tx = decode_raw_transaction(&raw, &rules()).unwrap();
    assert_eq!((tx.inner(), tx.signer()), (&with_cells, signer().address()));
    // The hash is that of the transaction without blobs, whichever sidecar is attached.
    let bare: TxEnvelope = sign(blob_transaction(cell_proofs()).tx);
    assert_eq!(tx.tx_hash(), bare.tx_hash());
    assert_eq!(raw_transaction_hash(&raw), *bare.tx_hash());
    assert_eq!(raw_transaction_hash(&bare.encoded_2718()), *bare.tx_hash());

    assert_eq!(verdict(with_whole.clone(), &prague()), Ok(()));
    let converted = decode_raw_transaction(&with_whole.encoded_2718(), &rules()).unwrap();
    assert_eq!(converted.encoded_2718(), raw, "from Osaka on one proof a blob is converted");
    let text = verdict(with_cells.clone(), &prague()).unwrap_err().to_string();
    assert_eq!(text, "unexpected sidecar version, want: 0, got: 1");
    assert_refusal(bare, "missing sidecar in blob transaction");

    let shanghai =
        ChainConfig { cancun_time: None, prague_time: None, osaka_time: None, ..osaka() };
    let text = verdict(with_cells, &rules_of(&shanghai)).unwrap_err().to_string();
    assert_eq!(text, "transaction type not supported: type 3 rejected, pool not yet in Cancun");
}

#[test]
fn blob_hash_and_proof_counts_must_match() {
    assert_refusal(
        edit_blobs(|tx| tx.tx.max_fee_per_blob_gas = 0),
        "transaction gas price below minimum: blob fee cap 0, minimum needed 1",
    );
    assert_refusal(
        edit_blobs(|tx| tx.tx.blob_versioned_hashes.clear()),
        "blobless blob transaction",
    );
    assert_refusal(
        edit_blobs(|tx| tx.tx.blob_versioned_hashes = vec![B256::repeat_byte(1); 7]),
        "too many blobs in transaction: have 7, permitted 6",
    );
    assert_refusal(
        edit_blobs(|tx| tx.tx.blob_versioned_hashes.push(B256::ZERO)),
        "invalid number of 1 blobs compared to 2 blob hashes",
    );
    let cells_of = |tx: &mut BlobTxWithSidecar, change: fn(&mut BlobTransactionSidecarEip7594)| {
        let BlobTransactionSidecarVariant::Eip7594(sidecar) = &mut tx.sidecar else {
            unreachable!("made so above")
        };
        change(sidecar);
    };
    assert_refusal(
        edit_blobs(|tx| cells_of(tx, |sidecar| sidecar.commitments.clear())),
        "invalid number of 0 blob commitments compared to 1 blob hashes",
    );
    assert_refusal(
        edit_blobs(|tx| {
            cells_of(tx, |sidecar| {
                let _ = sidecar.cell_proofs.pop();
            })
        }),
        "invalid number of 127 blob proofs expected 128",
    );
}

#[test]
fn blobs_must_match_their_kzg_commitments() {
    let computed = blob_transaction(cell_proofs()).tx.blob_versioned_hashes[0];
    let named = B256::repeat_byte(1);
    assert_refusal(
        edit_blobs(|tx| tx.tx.blob_versioned_hashes[0] = named),
        &format!("blob 0: computed hash {computed} mismatches transaction one {named}"),
    );
    for (wrong, rules) in
        [(cell_proofs(), rules()), (blob_proofs(), prague()), (blob_proofs(), rules())]
    {
        let mut tx = blob_transaction(wrong);
        match &mut tx.sidecar {
            BlobTransactionSidecarVariant::Eip4844(sidecar) => sidecar.blobs[0][31] ^= 1,
            BlobTransactionSidecarVariant::Eip7594(sidecar) => sidecar.blobs[0][31] ^= 1,
        }
        let error = verdict(sign(tx), &rules).unwrap_err();
        assert!(error.to_string().starts_with("KZG verification error: "), "{error}");
    }
}

#[test]
fn corrupt_blobs_are_rejected_without_panicking() {
    let raw = sign(blob_transaction(cell_proofs())).encoded_2718();
    for len in (0..raw.len()).step_by(997) {
        assert!(decode_raw_transaction(&raw[..len], &rules()).is_err());
    }
    for at in [1, 5, 200, 400, 131_000, raw.len() - 1] {
        let mut damaged = raw.clone();
        damaged[at] ^= 0x40;
        assert!(decode_raw_transaction(&damaged, &rules()).is_err(), "{at}");
    }
    let mut long = vec![3];
    long.resize(limits::BLOB_TX_SIZE_MAX + 1, 0);
    assert_decode_error(&long, "oversized data: transaction size 1024001, limit 1024000");
}
