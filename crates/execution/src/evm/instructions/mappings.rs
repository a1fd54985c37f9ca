//! KECCAK256 with a cache for mapping entries.
//!
//! Solidity locates a mapping entry by hashing 64 bytes: the key and the mapping's slot number.
//! Contracts read the same entry several times, and adjacent transactions call the same contracts.
//! Each thread caches the most recent hashes and some [predicted](crate::evm::prefetch) ones, few
//! enough to stay in the L1 cache. A larger second-level cache serves calls with the same input,
//! which hash the same hundreds of keys and cannot run in parallel if they write the same slots.

use super::{BlockDatabase, Context};
use crate::rwset::SPREAD;
use alloy_primitives::B256;
use blockraft_keccak::hash_one;
use revm::{
    context_interface::Host,
    interpreter::{
        InstructionContext, InstructionExecResult, InstructionResult, instructions::system,
        interpreter_types::MemoryTr,
    },
};
use std::cell::RefCell;

/// The 64 bytes that Solidity hashes to locate a mapping entry: the key and the mapping's slot
/// number.
pub(crate) type EntryKey = [u8; 64];

/// Size of a thread's first-level hash cache, a power of two.
const CACHE_LEN: usize = 64;

/// Number of two-way sets in the second-level cache, a power of two. Its 384 KiB fit into the L2
/// cache. If it were direct-mapped, a tenth of a call's 450 keys would evict each other in every
/// call.
const RECENT_LEN: usize = 2048;

/// Maximum number of cache misses that a thread records between calls of [`drain_misses`].
const MISSES_MAX: usize = 16;

struct HashCache {
    hashes: Box<[(EntryKey, B256)]>,
    /// The second-level cache. The newer entry of each set comes first.
    recent: Box<[[(EntryKey, B256); 2]]>,
    misses: Vec<EntryKey>,
}

thread_local! {
    static KECCAK_CACHE: RefCell<HashCache> = RefCell::new(HashCache {
        hashes: vec![unused(); CACHE_LEN].into(),
        recent: vec![[unused(); 2]; RECENT_LEN].into(),
        misses: Vec::with_capacity(MISSES_MAX),
    });
}

/// Inserts predicted hashes into this thread's cache.
pub(crate) fn cache_hashes<'a>(hashes: impl Iterator<Item = (&'a EntryKey, B256)>) {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        hashes.for_each(|(preimage, hash)| {
            cache.hashes[position(preimage) % CACHE_LEN] = (*preimage, hash)
        });
    });
}

/// Calls `on_miss` with each recorded cache miss since the last call.
pub(crate) fn drain_misses(on_miss: impl FnMut(&EntryKey)) {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        cache.misses.iter().for_each(on_miss);
        cache.misses.clear();
    });
}

/// The KECCAK256 instruction, which takes the hash of a mapping entry from the cache if possible.
pub(crate) fn keccak<DB: BlockDatabase>(context: Context<'_, DB>) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    let memory_size = interpreter.memory.size();
    let range = match interpreter.stack.data().as_slice() {
        [.., len, offset] => usize::try_from(*offset).ok().zip(usize::try_from(*len).ok()),
        _ => None,
    };
    // If memory has to grow first, revm's instruction runs.
    let Some((offset, len)) =
        range.filter(|(offset, len)| offset.saturating_add(*len) <= memory_size)
    else {
        return system::keccak256(InstructionContext { interpreter, host });
    };
    if !interpreter.gas.record_regular_cost(host.gas_params().keccak256_cost(len)) {
        return Err(InstructionResult::OutOfGas);
    }
    let hash = {
        let message = interpreter.memory.slice_len(offset, len);
        let preimage = <&EntryKey>::try_from(&*message);
        preimage.map_or_else(|_| hash_one(&*message), hash_of)
    };
    let [_] = interpreter.stack.popn().expect("two were seen above");
    *interpreter.stack.top().expect("two were seen above") = hash.into();
    Ok(())
}

/// Returns the hash of a mapping entry's preimage, from this thread's cache if possible.
pub(crate) fn hash_of(preimage: &EntryKey) -> B256 {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        let position = position(preimage);
        let (cached_preimage, hash) = &mut cache.hashes[position % CACHE_LEN];
        if !is_same(cached_preimage, preimage) {
            let pair = &mut cache.recent[position % RECENT_LEN];
            (*cached_preimage, *hash) =
                match pair.iter().find(|(recent, _)| is_same(recent, preimage)) {
                    Some(found) => *found,
                    None => {
                        *pair = [(*preimage, hash_one(preimage)), pair[0]];
                        pair[0]
                    }
                };
            if cache.misses.len() < MISSES_MAX {
                cache.misses.push(*preimage);
            }
        }
        *hash
    })
}

/// Returns the initial value of a cache entry: the all-zero key and its hash.
fn unused() -> (EntryKey, B256) {
    ([0; _], hash_one([0; size_of::<EntryKey>()]))
}

/// Compares two preimages word by word, which avoids a call of `memcmp`.
fn is_same(left: &EntryKey, right: &EntryKey) -> bool {
    words(left).zip(words(right)).fold(0, |differs, (left, right)| differs | (left ^ right)) == 0
}

fn words(preimage: &EntryKey) -> impl Iterator<Item = u64> {
    preimage.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word))
}

/// Returns the cache position of a preimage, which the caller reduces modulo the cache's length.
/// Most preimages differ in an address or in a small number.
fn position(preimage: &EntryKey) -> usize {
    let mixed = words(preimage).fold(0_u64, |mixed, word| mixed.rotate_left(9) ^ word);
    (mixed.wrapping_mul(SPREAD) >> 40) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::keccak256;

    #[test]
    fn keccak_cache_distinguishes_colliding_and_similar_preimages() {
        let preimage = |number: usize| {
            let mut preimage = [0; size_of::<EntryKey>()];
            preimage[number % size_of::<EntryKey>()] = (number / size_of::<EntryKey>()) as u8;
            preimage
        };
        let keys: Vec<EntryKey> = (0..4 * RECENT_LEN).map(preimage).collect();
        // Windows that overlap, so that keys are found in either place of a pair, and in none.
        for preimage in keys.windows(RECENT_LEN).step_by(RECENT_LEN / 4).flatten() {
            assert_eq!(hash_of(preimage), keccak256(preimage));
        }
    }

    #[test]
    fn keccak_cache_holds_two_preimages_that_map_to_the_same_bucket() {
        let preimage = |number: u64| -> EntryKey {
            std::array::from_fn(|at| number.to_be_bytes().get(at).copied().unwrap_or(1))
        };
        let place = position(&preimage(0)) % RECENT_LEN;
        let keys = (0..).map(preimage).filter(|preimage| position(preimage) % RECENT_LEN == place);
        let keys: Vec<EntryKey> = keys.take(2).collect();
        keys.iter().for_each(|preimage| assert_eq!(hash_of(preimage), keccak256(preimage)));
        // A recomputed hash would not have the mark.
        let mark = B256::repeat_byte(7);
        KECCAK_CACHE
            .with_borrow_mut(|cache| cache.recent[place].iter_mut().for_each(|at| at.1 = mark));
        keys.iter().for_each(|preimage| assert_eq!(hash_of(preimage), mark));
    }
}
