//! The extra data of proof-of-authority (PoA) headers: its layout, the proposer that it identifies,
//! and the part that the block hash covers.

use super::PoaEngine;
use alloy_consensus::{Header, crypto::secp256k1::recover_signer_unchecked};
use alloy_primitives::{Address, B256, Signature, keccak256};
use alloy_rlp::{EMPTY_LIST_CODE, EMPTY_STRING_CODE, PayloadView};

/// The length of the vanity: the bytes at the start of the extra data that a signer may choose
/// freely.
const VANITY_LEN: usize = 32;
const SIGNATURE_LEN: usize = 65;
const RLP_EMPTY_LIST: &[u8] = &[EMPTY_LIST_CODE];
/// The RLP of the number zero, and of an empty string.
const RLP_ZERO: &[u8] = &[EMPTY_STRING_CODE];

/// An error for header extra data that is invalid for its proof-of-authority engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoaExtraDataError {
    /// The extra data does not have the engine's layout.
    #[error("the header's extra data does not have the layout that {0} requires")]
    InvalidLayout(PoaEngine),
    /// No key can be recovered from the proposer's signature.
    #[error("the signature in the extra data is invalid")]
    InvalidSignature,
}

impl PoaEngine {
    /// Returns the hash of a proof-of-authority block. BFT engines leave out the fields in which
    /// validators' copies of a block differ.
    pub(crate) fn block_hash(self, header: &Header) -> Result<B256, PoaExtraDataError> {
        let hashed = match self {
            Self::Clique => return Ok(header.hash_slow()),
            Self::Ibft1 => {
                let (vanity, [validators, seal, _]) = self.split_ibft1_extra_data(header)?;
                [vanity, &encode_rlp_list(&[validators, seal, RLP_EMPTY_LIST])].concat()
            }
            Self::Ibft2 => {
                let [vanity, validators, vote, _, _] = self.split_rlp_list(&header.extra_data)?;
                encode_rlp_list(&[vanity, validators, vote])
            }
            Self::Qbft => {
                let [vanity, validators, vote, _, _] = self.split_rlp_list(&header.extra_data)?;
                encode_rlp_list(&[vanity, validators, vote, RLP_ZERO, RLP_EMPTY_LIST])
            }
        };
        Ok(hash_with_extra_data(header, hashed))
    }

    /// Returns the account that proposed a proof-of-authority block, without checking that it was
    /// an authorised signer.
    pub(crate) fn proposer(self, header: &Header) -> Result<Address, PoaExtraDataError> {
        match self {
            Self::Clique => {
                let parts = header.extra_data.split_last_chunk::<SIGNATURE_LEN>();
                let (signed, signature) = parts.ok_or(PoaExtraDataError::InvalidLayout(self))?;
                let signers =
                    signed.get(VANITY_LEN..).ok_or(PoaExtraDataError::InvalidLayout(self))?;
                if !signers.len().is_multiple_of(Address::len_bytes()) {
                    return Err(PoaExtraDataError::InvalidLayout(self));
                }
                recover_proposer(signature, hash_with_extra_data(header, signed.to_vec()))
            }
            Self::Ibft1 => {
                let (vanity, [validators, seal, _]) = self.split_ibft1_extra_data(header)?;
                let signature = alloy_rlp::decode_exact::<[u8; SIGNATURE_LEN]>(seal);
                let signature = signature.map_err(|_| PoaExtraDataError::InvalidLayout(self))?;
                let signed =
                    [vanity, &encode_rlp_list(&[validators, RLP_ZERO, RLP_EMPTY_LIST])].concat();
                // GoQuorum signs the hash of the header's hash.
                recover_proposer(&signature, keccak256(hash_with_extra_data(header, signed)))
            }
            Self::Ibft2 | Self::Qbft => {
                self.split_rlp_list::<5>(&header.extra_data).map(|_| header.beneficiary)
            }
        }
    }

    /// Splits the extra data of IBFT 1 into the vanity and the encoded validators, seal and
    /// committed seals.
    fn split_ibft1_extra_data(
        self,
        header: &Header,
    ) -> Result<(&[u8], [&[u8]; 3]), PoaExtraDataError> {
        let parts = header.extra_data.split_at_checked(VANITY_LEN);
        let (vanity, rlp) = parts.ok_or(PoaExtraDataError::InvalidLayout(self))?;
        Ok((vanity, self.split_rlp_list(rlp)?))
    }

    /// Returns the encoded items of an RLP list, which must have exactly `N` items.
    fn split_rlp_list<const N: usize>(
        self,
        mut rlp: &[u8],
    ) -> Result<[&[u8]; N], PoaExtraDataError> {
        let items = match alloy_rlp::Header::decode_raw(&mut rlp) {
            Ok(PayloadView::List(items)) if rlp.is_empty() => items.try_into().ok(),
            _ => None,
        };
        items.ok_or(PoaExtraDataError::InvalidLayout(self))
    }
}

/// Wraps items that are already RLP-encoded in an RLP list.
fn encode_rlp_list(items: &[&[u8]]) -> Vec<u8> {
    let payload = items.concat();
    let mut rlp = Vec::new();
    alloy_rlp::Header { list: true, payload_length: payload.len() }.encode(&mut rlp);
    rlp.extend(payload);
    rlp
}

/// Returns the hash of a header with its extra data replaced.
fn hash_with_extra_data(header: &Header, extra_data: Vec<u8>) -> B256 {
    Header { extra_data: extra_data.into(), ..header.clone() }.hash_slow()
}

fn recover_proposer(
    signature: &[u8; SIGNATURE_LEN],
    hash: B256,
) -> Result<Address, PoaExtraDataError> {
    let [numbers @ .., parity @ (0 | 1)] = signature else {
        return Err(PoaExtraDataError::InvalidSignature);
    };
    let signature = Signature::from_bytes_and_parity(numbers, *parity == 1);
    recover_signer_unchecked(&signature, hash).map_err(|_| PoaExtraDataError::InvalidSignature)
}
