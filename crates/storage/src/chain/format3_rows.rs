//! The stored blocks as rows of format 3, for the snapshot files that members of earlier releases read.

use super::{
    blocks::{self, Blocks},
    catalog::Extent,
    record::{self, Part},
};
use crate::{
    StorageError,
    mdbx::env::ReadTx,
    tables::{BLOCK_HASHES, BODIES, HEADERS, RECEIPTS, TRANSACTIONS, Table},
};
use alloy_primitives::keccak256;
use blockraft_primitives::{SealedBlock, encode_receipts};
use std::collections::BTreeMap;

/// Blocks in one section of the log index.
const LOG_SECTION_BLOCKS: u64 = 1024;

/// Takes a key and a value.
pub(crate) type RowSink<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), StorageError> + 'a;

impl Blocks {
    /// Gives the rows of one of the six tables of blocks to `write`, in the order of their keys.
    pub(crate) fn write_rows(
        &self,
        tx: &ReadTx<'_>,
        table: Table,
        write: &mut RowSink<'_>,
    ) -> Result<(), StorageError> {
        let (extent, mut sorted) = (Extent::read(tx)?, BTreeMap::new());
        for number in [extent.genesis].into_iter().chain(extent.first..extent.end) {
            let Some(place) = blocks::place(tx, number)? else { break };
            let key = number.to_be_bytes();
            let value = |part| self.value(tx, &self.segments, place, number, part);
            let block = || record::decode(number, &self.values(tx, &self.segments, place, number)?);
            match table {
                HEADERS => write(&key, Part::Header.verify(number, &value(Part::Header)?)?)?,
                BODIES => write(&key, Part::Body.verify(number, &value(Part::Body)?)?)?,
                RECEIPTS => write(&key, &encode_receipts(&block()?.0.receipts))?,
                BLOCK_HASHES => {
                    let hash = record::decode_hash(number, &value(Part::Header)?)?;
                    sorted.insert(hash.to_vec(), key.to_vec());
                }
                TRANSACTIONS => {
                    for (index, tx) in (0u32..).zip(&block()?.0.transactions) {
                        sorted.insert(
                            tx.tx_hash().to_vec(),
                            [&key[..], &index.to_be_bytes()].concat(),
                        );
                    }
                }
                _ => sorted.extend(log_keys(&block()?.0).into_iter().map(|key| (key, Vec::new()))),
            }
        }
        sorted.iter().try_for_each(|(key, value)| write(key, value))
    }
}

fn log_keys(block: &SealedBlock) -> Vec<Vec<u8>> {
    let section = ((block.number() / LOG_SECTION_BLOCKS) as u32).to_be_bytes();
    let within = ((block.number() % LOG_SECTION_BLOCKS) as u16).to_be_bytes();
    let key = |kind: u8, value: &[u8]| {
        [&section[..], &keccak256([&[kind], value].concat())[..8], &within].concat()
    };
    let mut keys = Vec::new();
    for log in block.receipts.iter().flat_map(|receipt| &receipt.logs) {
        keys.extend([key(5, &[]), key(4, log.address.as_slice())]);
        keys.extend((0..).zip(log.topics()).map(|(at, topic)| key(at, topic.as_slice())));
    }
    keys
}
