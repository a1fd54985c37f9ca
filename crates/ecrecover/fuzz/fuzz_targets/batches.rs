//! Fuzzes batched key recovery against libsecp256k1.

#![no_main]

#[path = "../../tests/ecrecover/inputs.rs"]
mod inputs;

use alloy_primitives::B256;
use blockraft_ecrecover::SignatureRecoverer;
use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;

static RECOVERER: LazyLock<SignatureRecoverer> =
    LazyLock::new(|| SignatureRecoverer::new(B256::ZERO));

fuzz_target!(|bytes: &[u8]| {
    let signed = inputs::batch_from_bytes(bytes);
    for (signed, key) in signed.iter().zip(RECOVERER.recover_keys(&signed)) {
        assert_eq!(key, signed.recover_key(), "{signed:?}");
    }
});
