//! Recognises deployed code as that of an artifact.

use alloy_primitives::{B256, Selector, keccak256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const PUSH0: u8 = 0x5f;
const PUSH1: u8 = 0x60;
const PUSH32: u8 = 0x7f;

/// The start of the metadata that Vyper 0.3.4 to 0.3.9 put between code and immutables.
const VYPER_METADATA_PREFIX: &[u8] = b"\xa1\x65vyper";
/// The length of that metadata, with the compiler's version.
const VYPER_METADATA_LEN: usize = 13;

/// The hashes by which the deployments of an artifact are recognised.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CodeFingerprint {
    /// See [`metadata_hash`].
    pub(super) metadata_hash: Option<B256>,
    /// The length of the code without its metadata.
    pub(super) len: usize,
    /// The offsets of the instructions that push an immutable or the address of a library. Their
    /// operands are zero in the artifact, and are filled in at deployment.
    placeholders: Vec<usize>,
    /// The hash of the code without its metadata.
    hash: B256,
}

impl CodeFingerprint {
    /// Returns the fingerprint of an artifact's code, whose link placeholders are zero.
    pub(super) fn new(code: &[u8]) -> Self {
        let (body, _) = split_metadata(code);
        let placeholders = instructions(body)
            .filter(|(_, operand)| matches!(operand.len(), 20 | 32))
            .filter(|(_, operand)| operand.iter().all(|byte| *byte == 0))
            .map(|(offset, _)| offset)
            .collect();
        Self {
            metadata_hash: metadata_hash(code),
            len: body.len(),
            placeholders,
            hash: keccak256(body),
        }
    }

    /// Returns whether deployed code without its metadata equals the artifact's, apart from the
    /// placeholders.
    pub(super) fn matches(&self, body: &[u8]) -> bool {
        let mut masked = body.to_vec();
        for offset in &self.placeholders {
            let Some((opcode, rest)) = masked.get_mut(*offset..).and_then(<[u8]>::split_first_mut)
            else {
                return false;
            };
            rest.iter_mut().take(operand_len(*opcode)).for_each(|byte| *byte = 0);
        }
        keccak256(masked) == self.hash
    }

    /// Returns whether deployed code is the artifact's followed by whole words, which is how Vyper
    /// stores immutables. Code of less than a word is too common a prefix.
    pub(super) fn matches_with_appended_immutables(&self, code: &[u8]) -> bool {
        let Some((body, rest)) = code.split_at_checked(self.len) else { return false };
        let metadata_len =
            if rest.starts_with(VYPER_METADATA_PREFIX) { VYPER_METADATA_LEN } else { 0 };
        self.metadata_hash.is_none()
            && self.len >= 32
            && rest.len() % 32 == metadata_len
            && self.matches(body)
    }

    /// Returns whether deployed code is the artifact's, and has its hash of the sources, if any.
    pub(super) fn is_same_build(&self, code: &[u8]) -> bool {
        if self.metadata_hash.is_some() {
            return self.metadata_hash == metadata_hash(code);
        }
        self.matches(split_metadata(code).0) || self.matches_with_appended_immutables(code)
    }
}

/// Returns the constants of up to four bytes in code, which include the selectors of its functions.
pub(super) fn pushed_selectors(code: &[u8]) -> BTreeSet<Selector> {
    instructions(code)
        .filter(|(_, operand)| (1..=4).contains(&operand.len()))
        .map(|(_, operand)| Selector::left_padding_from(operand))
        .collect()
}

/// Returns a hash of the metadata that solc appends to code, if that has a hash of the sources.
/// Immutables and linked libraries leave it unchanged.
pub(super) fn metadata_hash(code: &[u8]) -> Option<B256> {
    let (_, metadata) = split_metadata(code);
    let has_source_hash = metadata.windows(4).any(|key| key == b"ipfs" || key == b"bzzr");
    has_source_hash.then(|| keccak256(metadata))
}

/// Splits code before its metadata: a small CBOR map, followed by its length in two bytes.
pub(super) fn split_metadata(code: &[u8]) -> (&[u8], &[u8]) {
    let len = code.last_chunk().map_or(0, |len| usize::from(u16::from_be_bytes(*len)));
    let start = code.len().checked_sub(len + 2).filter(|start| matches!(code[*start], 0xa1..=0xa5));
    code.split_at(start.unwrap_or(code.len()))
}

/// Returns the offset and the operand of each complete instruction.
fn instructions(code: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let offset = next;
        next += 1 + operand_len(*code.get(offset)?);
        Some((offset, code.get(offset + 1..next)?))
    })
}

fn operand_len(opcode: u8) -> usize {
    if (PUSH1..=PUSH32).contains(&opcode) { usize::from(opcode - PUSH0) } else { 0 }
}
