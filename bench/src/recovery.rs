//! `blockraft-bench recovery`: compares batched sender recovery with libsecp256k1, which recovers
//! one signature at a time. Both are measured in the same run.

use crate::{
    bounds::{FREE, at_least},
    output::Format,
    state::{Report, cpu},
};
use alloy_primitives::{B256, keccak256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use anyhow::ensure;
use blockraft_ecrecover::{Recoverer, SignedHash};
use clap::Args;
use std::hint::black_box;

/// The measured batch sizes in signatures, each with whether its speedup has a required bound.
const BATCHES: [(usize, bool); 5] = [(4, false), (8, false), (16, false), (64, true), (256, false)];

/// `blockraft-bench recovery`
#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// Number of repetitions. The fastest one is reported.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    repeats: u32,
}

/// Runs the measurements and prints the report. Returns `false` if a row misses its required bound.
pub(crate) fn run(args: &RecoveryArgs, format: Format) -> anyhow::Result<bool> {
    let recoverer = Recoverer::new(B256::ZERO);
    ensure!(
        recoverer.has_lanes(),
        "cannot benchmark SIMD sender recovery: this processor does not support AVX2"
    );
    let signed = (0..256).map(signed).collect::<anyhow::Result<Vec<SignedHash>>>()?;
    let mut one_by_one = f64::MAX;
    let mut batched = [f64::MAX; BATCHES.len()];
    for _ in 0..args.repeats {
        // Alternate the two, so that a busy machine slows both equally.
        let seconds = cpu(1, || signed[..64].iter().for_each(|one| _ = black_box(one.recover())));
        one_by_one = one_by_one.min(seconds / 64.0);
        for ((len, _), best) in BATCHES.into_iter().zip(&mut batched) {
            let seconds = cpu(1, || _ = black_box(recoverer.keys(&signed[..len])));
            *best = best.min(seconds / len as f64);
        }
    }
    let mut report = Report::default();
    for ((len, has_bound), batched) in BATCHES.into_iter().zip(batched) {
        let detail = format!("{:.1} us instead of {:.1}", batched * 1e6, one_by_one * 1e6);
        let bounds = if has_bound { at_least(2.8, 3.5) } else { FREE };
        let what = format!("recovery of batches of {len}, against libsecp256k1");
        report.add(what, one_by_one / batched, "x", detail, bounds);
    }
    format.result(&report);
    Ok(report.holds())
}

/// Returns a signed hash whose key and message are derived from `number`.
pub(crate) fn signed(number: u64) -> anyhow::Result<SignedHash> {
    let signer = PrivateKeySigner::from_bytes(&keccak256(number.to_be_bytes()))?;
    let hash = keccak256(signer.address());
    Ok(SignedHash::new(&signer.sign_hash_sync(&hash)?, hash))
}
