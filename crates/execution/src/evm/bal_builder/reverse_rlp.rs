//! An RLP encoder that writes back to front. A list's header is written after its items, so no
//! length has to be computed in advance.

use alloy_primitives::U256;
use alloy_rlp::{EMPTY_LIST_CODE, EMPTY_STRING_CODE};

/// Minimum RLP payload length that uses the long header form, in which the length follows the first
/// byte.
const RLP_LONG_FORM_LEN_MIN: usize = 56;

/// An RLP encoder that fills its buffer in reverse byte order. The caller writes items last to
/// first.
pub(super) struct ReverseRlpEncoder(Vec<u8>);

impl ReverseRlpEncoder {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub(super) fn write_number(&mut self, number: U256) {
        let start = self.0.len();
        self.0.extend_from_slice(&number.to_le_bytes::<32>());
        self.0.truncate(start + number.byte_len());
        self.write_string_header(start);
    }

    pub(super) fn write_bytes(&mut self, bytes: &[u8]) {
        let start = self.0.len();
        self.0.extend(bytes.iter().rev());
        self.write_string_header(start);
    }

    pub(super) fn write_list(&mut self, write_items: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        write_items(self);
        self.write_header(EMPTY_LIST_CODE, start);
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.0.reverse();
        self.0
    }

    fn write_string_header(&mut self, start: usize) {
        if !matches!(self.0[start..], [0..EMPTY_STRING_CODE]) {
            self.write_header(EMPTY_STRING_CODE, start);
        }
    }

    fn write_header(&mut self, code: u8, start: usize) {
        let len = self.0.len() - start;
        if len < RLP_LONG_FORM_LEN_MIN {
            return self.0.push(code + len as u8);
        }
        let len_bytes = len.ilog2() as usize / 8 + 1;
        self.0.extend_from_slice(&len.to_le_bytes()[..len_bytes]);
        self.0.push(code + (RLP_LONG_FORM_LEN_MIN - 1 + len_bytes) as u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_rlp::Encodable;

    #[test]
    fn block_access_list_encoding_matches_alloy() {
        for len in (0..300).chain([65_535, 65_536]) {
            let number = U256::MAX >> len;
            let bytes = vec![len as u8; len];
            let mut out = ReverseRlpEncoder::with_capacity(0);
            out.write_list(|out| {
                out.write_bytes(&bytes);
                out.write_number(number);
            });
            let items: Vec<Box<dyn Encodable>> = vec![Box::new(number), Box::new(&bytes[..])];
            assert_eq!(out.finish(), alloy_rlp::encode(items), "{len}");
        }
    }
}
