//! The stored encoding of a block's body: the transactions, the ommers and, from Shanghai on, the
//! withdrawals, as consecutive RLP items.

use alloy_consensus::Header;
use alloy_eips::eip4895::Withdrawals;
use alloy_rlp::{Decodable, Encodable};
use blockraft_primitives::{
    LogEntryDecodeError, SealedBlock, Transaction, decode_stored_transactions,
    encode_stored_transactions,
};

/// The decoded body of a block.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecodedBlockBody {
    pub(crate) transactions: Vec<Transaction>,
    pub(crate) ommers: Vec<Header>,
    /// The withdrawals; `None` before Shanghai, which differs from an empty list.
    pub(crate) withdrawals: Option<Withdrawals>,
}

/// Encodes the body of a block.
pub(crate) fn encode_body(block: &SealedBlock) -> Vec<u8> {
    let mut out = encode_stored_transactions(&block.transactions);
    block.ommers.encode(&mut out);
    if let Some(withdrawals) = &block.withdrawals {
        withdrawals.encode(&mut out);
    }
    out
}

/// Decodes a block body that [`encode_body`] has encoded.
pub(crate) fn decode_body(bytes: &[u8]) -> Result<DecodedBlockBody, LogEntryDecodeError> {
    let mut rest = bytes;
    let transactions = decode_stored_transactions(&mut rest)?;
    let ommers = Vec::<Header>::decode(&mut rest)?;
    let withdrawals = if rest.is_empty() { None } else { Some(Withdrawals::decode(&mut rest)?) };
    if !rest.is_empty() {
        return Err(alloy_rlp::Error::UnexpectedLength.into());
    }
    Ok(DecodedBlockBody { transactions, ommers, withdrawals })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::Sealable;
    use alloy_eips::eip4895::Withdrawal;
    use alloy_primitives::{Address, hex};

    fn block(ommers: Vec<Header>, withdrawals: Option<Withdrawals>) -> SealedBlock {
        let header = Header::default().seal_slow();
        let transactions = Vec::new();
        let receipts = Vec::new();
        SealedBlock { header, transactions, receipts, ommers, withdrawals }
    }

    fn assert_encoding(block: &SealedBlock, expected: &str) {
        let bytes = encode_body(block);
        assert_eq!(hex::encode(&bytes), expected);
        let SealedBlock { ommers, withdrawals, .. } = block.clone();
        let expected = DecodedBlockBody { transactions: Vec::new(), ommers, withdrawals };
        assert_eq!(decode_body(&bytes).unwrap(), expected);
    }

    #[test]
    fn block_body_encoding_is_stable() {
        let withdrawal = Withdrawal {
            index: 1,
            validator_index: 2,
            address: Address::repeat_byte(0x33),
            amount: 4,
        };
        let ommer = Header { number: 5, ..Header::default() };
        let listed = hex::encode(alloy_rlp::encode(vec![ommer.clone()]));
        assert_encoding(&block(vec![], None), "c1c0c0");
        assert_encoding(&block(vec![], Some(Withdrawals::default())), "c1c0c0c0");
        assert_encoding(
            &block(vec![], Some(Withdrawals::new(vec![withdrawal]))),
            &format!("c1c0c0d9d8010294{}04", "33".repeat(20)),
        );
        assert_encoding(&block(vec![ommer], None), &format!("c1c0{listed}"));
    }

    #[test]
    fn malformed_block_body_is_rejected() {
        for bytes in ["", "c1c0", "c0c0", "c1c0c0c0c0", "c1c0c001"] {
            assert!(decode_body(&hex::decode(bytes).unwrap()).is_err(), "{bytes}");
        }
    }
}
