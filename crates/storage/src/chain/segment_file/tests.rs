//! Tests of both segment formats.

use super::*;
use crate::chain::{
    block_chunks, block_record,
    zero_copy_rlp::{RlpTransactionView, rlp_payload},
};
use alloy_consensus::{
    BlobTransactionSidecar, Header, Receipt, Sealable, SignableTransaction, TxEip1559, TxEip4844,
    TxEip4844Variant, TxEnvelope, transaction::Recovered,
};
use alloy_primitives::{Address, B256, Log, Signature, hex, keccak256};
use blockraft_primitives::{SealedBlock, StateDiff, encode_stored_transactions};

/// Returns block 7 with `count` transactions between `account_count` accounts. Each has a log of
/// `log_bytes`, if that is given.
fn block(count: u64, account_count: u64, log_bytes: Option<usize>) -> EncodedBlockParts {
    let word = |seed: u64| keccak256(seed.to_be_bytes());
    let account = |index: u64| Address::from_word(word(index % account_count));
    let mut transactions = Vec::new();
    let mut receipts = Vec::new();
    for index in 0..count {
        let from = account(index);
        let to = account(index * index / 7);
        let tx = TxEip1559 { nonce: index / account_count, to: to.into(), ..TxEip1559::default() };
        let signature =
            Signature::from_scalars_and_parity(word(!index), word(!index / 2 - index), false);
        transactions
            .push(Arc::new(Recovered::new_unchecked(tx.into_signed(signature).into(), from)));
        let topics = vec![B256::repeat_byte(1), from.into_word(), to.into_word()];
        let log =
            log_bytes.map(|bytes| Log::new_unchecked(account(0), topics, vec![0; bytes].into()));
        receipts.push(Receipt {
            status: true.into(),
            cumulative_gas_used: 21_000 * (index + 1),
            logs: Vec::from_iter(log),
        });
    }
    let header = Header { number: 7, ..Header::default() }.seal_slow();
    let block =
        SealedBlock { header, transactions, receipts, ommers: Vec::new(), withdrawals: None };
    block_record::encode_block_parts(&block, &StateDiff::default()).0
}

fn write(values: &EncodedBlockParts) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut writer = SegmentWriter::create(file.path().to_owned()).unwrap();
    writer.push(7, values, None).unwrap();
    writer.finish().unwrap();
    std::fs::read(file.path()).unwrap()
}

fn open(dir: &Path, file: &[u8]) -> SegmentReader {
    let reader = SegmentReader::new(dir);
    std::fs::write(reader.path(1), file).unwrap();
    reader
}

/// The compressor's output may change with its version, so the format is frozen by a file that must
/// stay readable.
#[test]
fn segment_encoding_is_stable() {
    let file = concat!(
        "28b52ffd200a51000000000006686561646572ca3842c728b52ffd200841000000000004626f6479",
        "f066b70428b52ffd200c610000000000087265636569707473f552a0ed03000700170a0107171508",
        "02072c190cd9fa5fe800000014",
    );
    let dir = tempfile::tempdir().unwrap();
    let reader = SegmentReader::new(dir.path());
    std::fs::write(reader.path(1), alloy_primitives::hex::decode(file).unwrap()).unwrap();
    let values = StoredBlockPart::STORED.map(|part| reader.read_part(1, 7, part).unwrap().to_vec());
    assert_eq!(values, ["header", "body", "receipts"].map(str::as_bytes));
    assert!(reader.read_part(1, 8, StoredBlockPart::Body).is_err());
}

#[test]
fn encoding_of_segment_files_with_chunked_blocks_is_stable() {
    let dir = tempfile::tempdir().unwrap();
    let values = block(3, 2, Some(50_000));
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/segment-2.hex");
    let file = std::fs::read_to_string(golden)
        .unwrap_or_else(|_| panic!("{golden} should hold {}", hex::encode(write(&values))));
    let reader = open(dir.path(), &hex::decode(file.replace('\n', "")).unwrap());
    assert_eq!(reader.read_parts(1, 7).unwrap(), values);
    // The tags and positions are part of the format too.
    let expected = SlicedBlock::new(7, &values[1], &values[2], None).unwrap().outline;
    assert_eq!(reader.read_outline(1, 7).unwrap().unwrap().outline, expected);
}

#[test]
fn outline_is_the_same_with_kept_and_with_computed_hash_tags() {
    let values = block(600, 20, Some(32));
    let (decoded, _) = block_record::decode_block_parts(7, &values).unwrap();
    let kept = block_chunks::hash_tags(&decoded.transactions);
    let outline = |tags| SlicedBlock::new(7, &values[1], &values[2], tags).unwrap().outline;
    assert_eq!(outline(Some(kept)), outline(None));
}

#[test]
fn corruption_of_any_byte_of_a_block_stored_in_chunks_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let values = block(3, 2, Some(50_000));
    let file = write(&values);
    for index in 0..file.len() {
        let mut damaged = file.clone();
        damaged[index] ^= 1;
        let reader = open(dir.path(), &damaged);
        assert!(
            reader.verify_frames(1).is_err() && reader.read_parts(1, 7).is_err(),
            "byte {index}"
        );
    }
}

#[test]
fn segment_file_stores_an_undecodable_large_block_byte_for_byte() {
    let dir = tempfile::tempdir().unwrap();
    let mut values = block(3, 2, Some(50_000));
    values[1] = values[1].slice(1..);
    assert_eq!(open(dir.path(), &write(&values)).read_parts(1, 7).unwrap(), values);
}

#[test]
fn storing_blocks_in_chunks_adds_at_most_ten_percent_overhead() {
    let dir = tempfile::tempdir().unwrap();
    let ratios = [None, Some(32)].map(|log_bytes| {
        // The last two blocks have dictionaries just below and far above the fast level's limit.
        let sizes = [(5000, 10), (5000, 1000), (5000, 10_000), (10_000, 3000), (30_000, 10_000)];
        sizes.map(|(count, account_count)| {
            let values = block(count, account_count, log_bytes);
            let compress =
                |value: &Bytes| zstd::bulk::compress(value, COMPRESSION_LEVEL).unwrap().len();
            let file = write(&values);
            assert_eq!(open(dir.path(), &file).read_parts(1, 7).unwrap(), values);
            file.len() as f64 / values.iter().map(compress).sum::<usize>() as f64
        })
    });
    println!("ratios: {ratios:.3?}");
    assert!(ratios.as_flattened().iter().all(|ratio| *ratio <= 1.1));
}

#[test]
fn stored_blob_transaction_hash_is_independent_of_its_sidecar() {
    let with_sidecar = TxEip4844::default().with_sidecar(BlobTransactionSidecar::default().into());
    for tx in [
        TxEip4844Variant::TxEip4844(TxEip4844::default()),
        TxEip4844Variant::TxEip4844WithSidecar(with_sidecar),
    ] {
        let tx = TxEnvelope::Eip4844(tx.into_signed(Signature::test_signature()));
        let list = encode_stored_transactions(&[Arc::new(Recovered::new_unchecked(
            tx.clone(),
            Address::ZERO,
        ))]);
        let mut preimage = Vec::new();
        rlp_payload(&list)
            .and_then(rlp_payload)
            .and_then(RlpTransactionView::parse)
            .unwrap()
            .write_hash_preimage(&mut preimage);
        assert_eq!(keccak256(preimage), *tx.tx_hash());
    }
}
