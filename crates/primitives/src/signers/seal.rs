//! The extra data of proof-of-authority (PoA) headers: its layout, the proposer that it identifies,
//! and the part that the block hash covers.

use super::SignerEngine;
use alloy_consensus::{Header, crypto::secp256k1::recover_signer_unchecked};
use alloy_primitives::{Address, B256, Signature, keccak256};
use alloy_rlp::{EMPTY_LIST_CODE, EMPTY_STRING_CODE, PayloadView};

/// The length of the vanity: the bytes at the start of the extra data that a signer may choose
/// freely.
const VANITY_LEN: usize = 32;
const SIGNATURE_LEN: usize = 65;
const EMPTY_LIST: &[u8] = &[EMPTY_LIST_CODE];
/// The RLP of the number zero, and of an empty string.
const ZERO: &[u8] = &[EMPTY_STRING_CODE];

/// An error for header extra data that is invalid for its proof-of-authority engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The extra data does not have the engine's layout.
    #[error("extra data does not have the layout of {0}")]
    Layout(SignerEngine),
    /// No key can be recovered from the proposer's signature.
    #[error("the signature in the extra data is invalid")]
    Signature,
}

impl SignerEngine {
    /// Returns the hash of a PoA block. BFT engines leave out the fields in which validators'
    /// copies of a block differ.
    pub(crate) fn block_hash(self, header: &Header) -> Result<B256, SealError> {
        let hashed = match self {
            Self::Clique => return Ok(header.hash_slow()),
            Self::Ibft1 => {
                let (vanity, [validators, seal, _]) = self.after_vanity(header)?;
                [vanity, &list(&[validators, seal, EMPTY_LIST])].concat()
            }
            Self::Ibft2 => {
                let [vanity, validators, vote, _, _] = self.items(&header.extra_data)?;
                list(&[vanity, validators, vote])
            }
            Self::Qbft => {
                let [vanity, validators, vote, _, _] = self.items(&header.extra_data)?;
                list(&[vanity, validators, vote, ZERO, EMPTY_LIST])
            }
        };
        Ok(hash_with(header, hashed))
    }

    /// Returns the account that proposed a PoA block, without checking that it was an authorised
    /// signer.
    pub(crate) fn proposer(self, header: &Header) -> Result<Address, SealError> {
        match self {
            Self::Clique => {
                let parts = header.extra_data.split_last_chunk::<SIGNATURE_LEN>();
                let (signed, signature) = parts.ok_or(SealError::Layout(self))?;
                let signers = signed.get(VANITY_LEN..).ok_or(SealError::Layout(self))?;
                if !signers.len().is_multiple_of(Address::len_bytes()) {
                    return Err(SealError::Layout(self));
                }
                recover(signature, hash_with(header, signed.to_vec()))
            }
            Self::Ibft1 => {
                let (vanity, [validators, seal, _]) = self.after_vanity(header)?;
                let signature = alloy_rlp::decode_exact::<[u8; SIGNATURE_LEN]>(seal);
                let signature = signature.map_err(|_| SealError::Layout(self))?;
                let signed = [vanity, &list(&[validators, ZERO, EMPTY_LIST])].concat();
                // GoQuorum signs the hash of the header's hash.
                recover(&signature, keccak256(hash_with(header, signed)))
            }
            Self::Ibft2 | Self::Qbft => {
                self.items::<5>(&header.extra_data).map(|_| header.beneficiary)
            }
        }
    }

    /// Splits the extra data of IBFT 1 into the vanity and the encoded validators, seal and
    /// committed seals.
    fn after_vanity(self, header: &Header) -> Result<(&[u8], [&[u8]; 3]), SealError> {
        let parts = header.extra_data.split_at_checked(VANITY_LEN);
        let (vanity, rlp) = parts.ok_or(SealError::Layout(self))?;
        Ok((vanity, self.items(rlp)?))
    }

    /// Returns the encoded items of an RLP list, which must have exactly `N` items.
    fn items<const N: usize>(self, mut rlp: &[u8]) -> Result<[&[u8]; N], SealError> {
        let items = match alloy_rlp::Header::decode_raw(&mut rlp) {
            Ok(PayloadView::List(items)) if rlp.is_empty() => items.try_into().ok(),
            _ => None,
        };
        items.ok_or(SealError::Layout(self))
    }
}

/// Wraps items that are already RLP-encoded in an RLP list.
fn list(items: &[&[u8]]) -> Vec<u8> {
    let payload = items.concat();
    let mut rlp = Vec::new();
    alloy_rlp::Header { list: true, payload_length: payload.len() }.encode(&mut rlp);
    rlp.extend(payload);
    rlp
}

/// Returns the hash of a header with its extra data replaced.
fn hash_with(header: &Header, extra_data: Vec<u8>) -> B256 {
    Header { extra_data: extra_data.into(), ..header.clone() }.hash_slow()
}

fn recover(signature: &[u8; SIGNATURE_LEN], hash: B256) -> Result<Address, SealError> {
    let [numbers @ .., parity @ (0 | 1)] = signature else { return Err(SealError::Signature) };
    let signature = Signature::from_bytes_and_parity(numbers, *parity == 1);
    recover_signer_unchecked(&signature, hash).map_err(|_| SealError::Signature)
}
