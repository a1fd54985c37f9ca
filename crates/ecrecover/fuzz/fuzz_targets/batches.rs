//! Batches out of any bytes against libsecp256k1.

#![no_main]

#[path = "../../tests/ecrecover/inputs.rs"]
mod inputs;

use alloy_primitives::B256;
use blockraft_ecrecover::Recoverer;
use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;

static RECOVERER: LazyLock<Recoverer> = LazyLock::new(|| Recoverer::new(B256::ZERO));

fuzz_target!(|bytes: &[u8]| {
    let signed = inputs::batch(bytes);
    for (signed, key) in signed.iter().zip(RECOVERER.keys(&signed)) {
        assert_eq!(key, signed.recover(), "{signed:?}");
    }
});
