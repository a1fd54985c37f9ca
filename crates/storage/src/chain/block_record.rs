//! The stored form of a block: header, body and receipts, each with a checksum. The bytes are the
//! same in the table, in a segment and on the wire, so one checksum protects them from their first
//! write on.

use super::{
    body_encoding::{DecodedBlockBody, decode_body, encode_body},
    index_keys::{self, BlockSearchKey},
};
use crate::{
    StorageError,
    mdbx::checksum::{self, CHECKSUM_BYTES},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{B256, Bytes, keccak256};
use alloy_rlp::{Decodable, Encodable, RlpDecodable, RlpEncodable};
use blockraft_primitives::{
    SealedBlock, StateDiff, Transaction, decode_stored_receipts, encode_stored_receipts,
};

/// The format version that [`EncodedBlockRecord::encode_all`] writes.
const RECORDS_VERSION: u8 = 1;

/// One of the separately stored parts of a block. See `tables::BLOCKS` for their encodings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredBlockPart {
    Header,
    Body,
    Receipts,
    /// The fingerprints under which the search index lists the block. Segment files do not hold
    /// them.
    IndexKeys,
}

/// Header, body and receipts with their checksums, which have not been verified.
pub(crate) type EncodedBlockParts = [Bytes; 3];

/// A block with verified checksums, in the form in which members store and exchange it. It includes
/// the block access list if that is still retained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedBlockRecord {
    pub(super) header: Sealed<Header>,
    pub(super) parts: EncodedBlockParts,
    pub(super) access_list: Option<Bytes>,
}

/// The RLP form of a [`EncodedBlockRecord`], as it is sent to members and written to backups.
#[derive(RlpEncodable, RlpDecodable)]
struct RlpBlockRecord {
    number: u64,
    header: Bytes,
    body: Bytes,
    receipts: Bytes,
    /// The block access list, or no bytes if there is none. This is unambiguous, because an empty
    /// list encodes as one byte.
    access_list: Bytes,
}

impl StoredBlockPart {
    /// The parts of [`EncodedBlockParts`], in order.
    pub(crate) const STORED: [Self; 3] = [Self::Header, Self::Body, Self::Receipts];

    pub(crate) fn table_key(self, number: u64) -> [u8; 9] {
        let mut key = [self as u8; 9];
        key[..8].copy_from_slice(&number.to_be_bytes());
        key
    }

    pub(crate) fn with_checksum(self, number: u64, bytes: Vec<u8>) -> Bytes {
        checksum::append_checksum(&self.table_key(number), bytes).into()
    }

    /// Verifies a value's checksum, and returns the value without it.
    pub(super) fn verify_checksum(self, number: u64, value: &[u8]) -> Result<&[u8], StorageError> {
        checksum::verify_checksum(&self.table_key(number), value).ok_or_else(|| {
            self.corruption_error(number, "it is missing or does not match its checksum")
        })
    }

    fn corruption_error(self, number: u64, problem: impl ToString) -> StorageError {
        let name = ["header", "body", "list of receipts", "list of index keys"][self as usize];
        StorageError::corrupt(format!("the {name} of block {number}"), problem.to_string())
    }
}

impl EncodedBlockRecord {
    /// Creates a block record from a stored header, body and receipts, after verifying their
    /// checksums.
    pub(super) fn new(
        number: u64,
        parts: EncodedBlockParts,
        access_list: Option<Bytes>,
    ) -> Result<Self, StorageError> {
        let header = decode_header(number, &parts[0])?;
        StoredBlockPart::Body.verify_checksum(number, &parts[1])?;
        StoredBlockPart::Receipts.verify_checksum(number, &parts[2])?;
        access_list.as_ref().map_or(Ok(()), |list| verify_access_list(&header, list))?;
        Ok(Self { header, parts, access_list })
    }

    /// The block's number.
    pub fn number(&self) -> u64 {
        self.header.number
    }

    /// The block's hash.
    pub fn hash(&self) -> B256 {
        self.header.hash()
    }

    /// The hash of the block's parent.
    pub fn parent_hash(&self) -> B256 {
        self.header.parent_hash
    }

    /// The root of the state after the block.
    pub(crate) fn state_root(&self) -> B256 {
        self.header.state_root
    }

    /// The block's header.
    pub(crate) fn header(&self) -> &Sealed<Header> {
        &self.header
    }

    /// Decodes the block's transactions.
    pub(crate) fn decode_transactions(&self) -> Result<Vec<Transaction>, StorageError> {
        let body = &self.parts[1];
        let body = decode_body(&body[..body.len() - CHECKSUM_BYTES])
            .map_err(|error| StoredBlockPart::Body.corruption_error(self.number(), error))?;
        Ok(body.transactions)
    }

    /// Returns the size of the encoded block and its access list, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.parts.iter().chain(&self.access_list).map(|value| value.len()).sum()
    }

    /// Encodes block records for another member or a backup: a version, then RLP.
    pub fn encode_all(records: &[Self]) -> Vec<u8> {
        let wire = |record: &Self| {
            let [header, body, receipts] = record.parts.clone();
            let access_list = record.access_list.clone().unwrap_or_default();
            RlpBlockRecord { number: record.number(), header, body, receipts, access_list }
        };
        let mut out = vec![RECORDS_VERSION];
        records.iter().map(wire).collect::<Vec<_>>().encode(&mut out);
        out
    }

    /// Decodes the output of [`Self::encode_all`] and verifies the checksums.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Self>, StorageError> {
        let location = "a list of blocks";
        let (&version, rlp) =
            bytes.split_first().ok_or_else(|| StorageError::corrupt(location, "it is empty"))?;
        if version != RECORDS_VERSION {
            let got = version.into();
            let expected = RECORDS_VERSION.into();
            return Err(StorageError::UnsupportedVersion {
                location: location.to_owned(),
                got,
                expected,
            });
        }
        let records: Vec<RlpBlockRecord> = alloy_rlp::decode_exact(rlp)
            .map_err(|error| StorageError::corrupt(location, error.to_string()))?;
        let verify = |RlpBlockRecord { number, header, body, receipts, access_list }| {
            let access_list = Some(access_list).filter(|list| !list.is_empty());
            Self::new(number, [header, body, receipts], access_list)
        };
        records.into_iter().map(verify).collect()
    }

    /// Fails unless each record is the parent of the next and the last has the hash `last`.
    pub(super) fn verify_hash_chain(records: &[Self], last: B256) -> Result<(), StorageError> {
        let mut expected = last;
        for record in records.iter().rev() {
            if record.hash() != expected {
                let problem = format!("its hash is {}, expected {expected}", record.hash());
                return Err(StoredBlockPart::Header.corruption_error(record.number(), problem));
            }
            expected = record.parent_hash();
        }
        Ok(())
    }
}

/// Encodes a new block, and returns its stored parts and its index keys.
pub(super) fn encode_block_parts(
    block: &SealedBlock,
    diff: &StateDiff,
) -> (EncodedBlockParts, Vec<BlockSearchKey>) {
    let number = block.number();
    let touched = index_keys::touched_account_keys(block, diff);
    let mut header = block.hash().to_vec();
    block.header.inner().encode(&mut header);
    let mut receipts = encode_stored_receipts(&block.receipts);
    index_keys::encode_index_keys(&touched, &mut receipts);
    let values = [
        StoredBlockPart::Header.with_checksum(number, header),
        StoredBlockPart::Body.with_checksum(number, encode_body(block)),
        StoredBlockPart::Receipts.with_checksum(number, receipts),
    ];
    (values, index_keys::block_keys(block, &touched))
}

/// Verifies and decodes a block. Also returns the keys of the accounts that it touched.
pub(crate) fn decode_block_parts(
    number: u64,
    values: &EncodedBlockParts,
) -> Result<(SealedBlock, Vec<BlockSearchKey>), StorageError> {
    let header = decode_header(number, &values[0])?;
    let DecodedBlockBody { transactions, ommers, withdrawals } =
        decode_body(StoredBlockPart::Body.verify_checksum(number, &values[1])?)
            .map_err(|error| StoredBlockPart::Body.corruption_error(number, error))?;
    let bytes = StoredBlockPart::Receipts.verify_checksum(number, &values[2])?;
    let mut touched = bytes;
    alloy_rlp::Header::decode_bytes(&mut touched, true)
        .map_err(|error| StoredBlockPart::Receipts.corruption_error(number, error))?;
    let receipts = decode_stored_receipts(&bytes[..bytes.len() - touched.len()])
        .map_err(|error| StoredBlockPart::Receipts.corruption_error(number, error))?;
    Ok((
        SealedBlock { header, transactions, receipts, ommers, withdrawals },
        index_keys::decode_index_keys(touched),
    ))
}

/// Verifies and decodes a header.
pub(super) fn decode_header(number: u64, value: &[u8]) -> Result<Sealed<Header>, StorageError> {
    let hash = decode_block_hash(number, value)?;
    let header = Header::decode(&mut &value[B256::len_bytes()..value.len() - CHECKSUM_BYTES])
        .map_err(|error| StoredBlockPart::Header.corruption_error(number, error))?;
    Ok(Sealed::new_unchecked(header, hash))
}

/// Verifies a header and returns its hash.
pub(super) fn decode_block_hash(number: u64, value: &[u8]) -> Result<B256, StorageError> {
    let hash = StoredBlockPart::Header.verify_checksum(number, value)?.first_chunk();
    hash.map(B256::from)
        .ok_or_else(|| StoredBlockPart::Header.corruption_error(number, "it is too short"))
}

/// Derives the fingerprints under which the search index lists a stored block. A damaged block has
/// only the key [`index_keys::UNINDEXED_KEY`].
pub(crate) fn derive_index_keys(number: u64, values: &EncodedBlockParts) -> Vec<BlockSearchKey> {
    match decode_block_parts(number, values) {
        Ok((block, touched)) => index_keys::block_keys(&block, &touched),
        Err(_) => vec![index_keys::UNINDEXED_KEY],
    }
}

/// Verifies an access list against the hash in its header, which makes a checksum unnecessary.
pub(super) fn verify_access_list(header: &Header, list: &[u8]) -> Result<(), StorageError> {
    if header.block_access_list_hash.is_none_or(|hash| hash == keccak256(list)) {
        return Ok(());
    }
    let location = format!("the access list of block {}", header.number);
    Err(StorageError::corrupt(location, "it does not match the hash in the header"))
}
