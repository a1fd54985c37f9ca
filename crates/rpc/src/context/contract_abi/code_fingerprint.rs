//! Recognises deployed code as that of an artifact.

use alloy_primitives::{B256, keccak256};
use revm::bytecode::opcode::{PUSH0, PUSH1, PUSH20, PUSH32};
use serde::{Deserialize, Serialize};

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
        let mut placeholders = Vec::new();
        let mut offset = 0;
        while let Some(&opcode) = body.get(offset) {
            let end = offset + 1 + operand_len(opcode);
            let is_zero =
                body.get(offset + 1..end).is_some_and(|it| it.iter().all(|byte| *byte == 0));
            if is_zero && matches!(opcode, PUSH20 | PUSH32) {
                placeholders.push(offset);
            }
            offset = end;
        }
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

fn operand_len(opcode: u8) -> usize {
    if (PUSH1..=PUSH32).contains(&opcode) { usize::from(opcode - PUSH0) } else { 0 }
}
