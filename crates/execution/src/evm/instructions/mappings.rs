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

/// The bytes that are hashed to find an entry.
pub(crate) type EntryKey = [u8; 64];

/// Size of a thread's first-level hash cache, a power of two.
const CACHE_LEN: usize = 64;

/// Number of two-way sets in the second-level cache, a power of two. Its 384 KiB fit into the L2
/// cache. If it were direct-mapped, a tenth of a call's 450 keys would evict each other in every
/// call.
const RECENT_LEN: usize = 2048;

/// Misses that a thread remembers until [`drain_misses`].
const MISSES_MAX: usize = 16;

struct HashCache {
    hashes: Box<[(EntryKey, B256)]>,
    /// The second-level cache. The newer entry of each set comes first.
    recent: Box<[[(EntryKey, B256); 2]]>,
    misses: Vec<EntryKey>,
}

thread_local! {
    static CACHE: RefCell<HashCache> = RefCell::new(HashCache {
        hashes: vec![unused(); CACHE_LEN].into(),
        recent: vec![[unused(); 2]; RECENT_LEN].into(),
        misses: Vec::with_capacity(MISSES_MAX),
    });
}

/// Inserts predicted hashes into this thread's cache.
pub(crate) fn cache_hashes<'a>(hashes: impl Iterator<Item = (&'a EntryKey, B256)>) {
    CACHE.with_borrow_mut(|cache| {
        hashes.for_each(|(key, hash)| cache.hashes[position(key) % CACHE_LEN] = (*key, hash));
    });
}

/// Calls `take` with each recorded cache miss since the last call.
pub(crate) fn drain_misses(take: impl FnMut(&EntryKey)) {
    CACHE.with_borrow_mut(|cache| {
        cache.misses.iter().for_each(take);
        cache.misses.clear();
    });
}

/// revm's instruction, but the hash may come from the cache.
pub(crate) fn keccak<DB: BlockDatabase>(context: Context<'_, DB>) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    let end = interpreter.memory.size();
    let range = match interpreter.stack.data().as_slice() {
        [.., len, from] => usize::try_from(*from).ok().zip(usize::try_from(*len).ok()),
        _ => None,
    };
    // If memory has to grow first, revm's instruction runs.
    let Some((from, len)) = range.filter(|(from, len)| from.saturating_add(*len) <= end) else {
        return system::keccak256(InstructionContext { interpreter, host });
    };
    if !interpreter.gas.record_regular_cost(host.gas_params().keccak256_cost(len)) {
        return Err(InstructionResult::OutOfGas);
    }
    let hash = {
        let message = interpreter.memory.slice_len(from, len);
        let key = <&EntryKey>::try_from(&*message);
        key.map_or_else(|_| hash_one(&*message), hash_of)
    };
    let [_] = interpreter.stack.popn().expect("two were seen above");
    *interpreter.stack.top().expect("two were seen above") = hash.into();
    Ok(())
}

/// The hash of a key, from the cache if it is there.
pub(crate) fn hash_of(key: &EntryKey) -> B256 {
    CACHE.with_borrow_mut(|cache| {
        let position = position(key);
        let (known, hash) = &mut cache.hashes[position % CACHE_LEN];
        if !is_same(known, key) {
            let pair = &mut cache.recent[position % RECENT_LEN];
            (*known, *hash) = match pair.iter().find(|(recent, _)| is_same(recent, key)) {
                Some(found) => *found,
                None => {
                    *pair = [(*key, hash_one(key)), pair[0]];
                    pair[0]
                }
            };
            if cache.misses.len() < MISSES_MAX {
                cache.misses.push(*key);
            }
        }
        *hash
    })
}

/// Returns the initial value of a cache entry: the all-zero key and its hash.
fn unused() -> (EntryKey, B256) {
    ([0; _], hash_one([0; size_of::<EntryKey>()]))
}

/// `==` without a call of `memcmp`.
fn is_same(left: &EntryKey, right: &EntryKey) -> bool {
    words(left).zip(words(right)).fold(0, |differs, (left, right)| differs | (left ^ right)) == 0
}

fn words(key: &EntryKey) -> impl Iterator<Item = u64> {
    key.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word))
}

/// Returns the position of a key, modulo the length of a cache. Most keys differ in an address or
/// in a small number.
fn position(key: &EntryKey) -> usize {
    let mixed = words(key).fold(0_u64, |mixed, word| mixed.rotate_left(9) ^ word);
    (mixed.wrapping_mul(SPREAD) >> 40) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::keccak256;

    #[test]
    fn keccak_cache_distinguishes_colliding_and_similar_preimages() {
        let key = |number: usize| {
            let mut key = [0; size_of::<EntryKey>()];
            key[number % size_of::<EntryKey>()] = (number / size_of::<EntryKey>()) as u8;
            key
        };
        let keys: Vec<EntryKey> = (0..4 * RECENT_LEN).map(key).collect();
        // Windows that overlap, so that keys are found in either place of a pair, and in none.
        for key in keys.windows(RECENT_LEN).step_by(RECENT_LEN / 4).flatten() {
            assert_eq!(hash_of(key), keccak256(key));
        }
    }

    #[test]
    fn keccak_cache_holds_two_preimages_that_map_to_the_same_bucket() {
        let key = |number: u64| -> EntryKey {
            std::array::from_fn(|at| number.to_be_bytes().get(at).copied().unwrap_or(1))
        };
        let place = position(&key(0)) % RECENT_LEN;
        let keys = (0..).map(key).filter(|key| position(key) % RECENT_LEN == place);
        let keys: Vec<EntryKey> = keys.take(2).collect();
        keys.iter().for_each(|key| assert_eq!(hash_of(key), keccak256(key)));
        // A recomputed hash would not have the mark.
        let mark = B256::repeat_byte(7);
        CACHE.with_borrow_mut(|cache| cache.recent[place].iter_mut().for_each(|at| at.1 = mark));
        keys.iter().for_each(|key| assert_eq!(hash_of(key), mark));
    }
}
