//! KECCAK256 with a cache for mapping entries.
//!
//! Solidity locates a mapping entry by hashing 64 bytes: the key and the mapping's slot number.
//! Contracts read the same entry several times, and adjacent transactions call the same contracts.
//! Each thread caches the most recent hashes and some
//! [predicted](crate::evm::keccak_precomputation) ones, few enough to stay in the L1
//! cache. A larger second-level cache serves calls with the same input, which hash the same
//! hundreds of keys and cannot run in parallel if they write the same slots.

use super::BlockInstructionContext;
use crate::rwset::FIBONACCI_HASH_MULTIPLIER;
use alloy_primitives::B256;
use blockraft_keccak::keccak256_single;
use revm::{
    Database,
    context_interface::Host,
    interpreter::{
        InstructionContext, InstructionExecResult, InstructionResult, instructions::system,
        interpreter_types::MemoryTr,
    },
};
use std::cell::RefCell;

/// The 64 bytes that Solidity hashes to locate a mapping entry: the key and the mapping's slot
/// number.
pub(crate) type MappingSlotPreimage = [u8; 64];

/// Size of a thread's first-level cache of keccak256 results, a power of two.
const FIRST_LEVEL_CACHE_LEN: usize = 64;

/// Number of two-way sets in the second-level cache of keccak256 results, a power of two. Its 384
/// KiB fit into the L2 cache. If it were direct-mapped, a tenth of a call's 450 keys would evict
/// each other in every call.
const SECOND_LEVEL_SET_COUNT: usize = 2048;

/// Size of a thread's cache of keccak256 results in clients' calls, a power of two.
const CALL_CACHE_LEN: usize = 256;

/// Maximum number of cache misses that a thread records between calls of [`drain_cache_misses`].
const RECORDED_MISSES_MAX: usize = 16;

struct MappingKeccakCache {
    first_level: Box<[(MappingSlotPreimage, B256)]>,
    /// The second-level cache of keccak256 results, in two-way sets. The newer entry of each set
    /// comes first.
    second_level: Box<[[(MappingSlotPreimage, B256); 2]]>,
    misses: Vec<MappingSlotPreimage>,
}

thread_local! {
    static KECCAK_CACHE: RefCell<MappingKeccakCache> = RefCell::new(MappingKeccakCache {
        first_level: vec![initial_cache_entry(); FIRST_LEVEL_CACHE_LEN].into(),
        second_level: vec![[initial_cache_entry(); 2]; SECOND_LEVEL_SET_COUNT].into(),
        misses: Vec::with_capacity(RECORDED_MISSES_MAX),
    });
    static CALL_CACHE: RefCell<Box<[(MappingSlotPreimage, B256)]>> =
        RefCell::new(vec![initial_cache_entry(); CALL_CACHE_LEN].into());
}

/// Inserts the predicted keccak256 hashes of Solidity mapping entries into this thread's cache.
pub(crate) fn cache_predicted_hashes<'a>(
    hashes: impl Iterator<Item = (&'a MappingSlotPreimage, B256)>,
) {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        hashes.for_each(|(preimage, hash)| {
            cache.first_level[cache_position(preimage) % FIRST_LEVEL_CACHE_LEN] = (*preimage, hash)
        });
    });
}

/// Calls `on_miss` with each recorded miss of this thread's keccak256 cache since the last call.
pub(crate) fn drain_cache_misses(on_miss: impl FnMut(&MappingSlotPreimage)) {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        cache.misses.iter().for_each(on_miss);
        cache.misses.clear();
    });
}

/// The KECCAK256 instruction, which takes the hash of a mapping entry from the cache if possible.
pub(crate) fn keccak_with_cache<DB: Database>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    keccak(context, hash_preimage_cached)
}

/// The KECCAK256 instruction of clients' calls. Their threads are short-lived, so its cache is
/// small.
pub(super) fn keccak_with_call_cache<DB: Database>(
    context: BlockInstructionContext<'_, DB>,
) -> InstructionExecResult {
    keccak(context, |preimage| {
        CALL_CACHE.with_borrow_mut(|cache| {
            let entry = &mut cache[cache_position(preimage) % CALL_CACHE_LEN];
            if !preimages_equal(&entry.0, preimage) {
                *entry = (*preimage, keccak256_single(preimage));
            }
            entry.1
        })
    })
}

#[inline(always)]
fn keccak<DB: Database>(
    context: BlockInstructionContext<'_, DB>,
    hash_preimage: impl FnOnce(&MappingSlotPreimage) -> B256,
) -> InstructionExecResult {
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
        let preimage = <&MappingSlotPreimage>::try_from(&*message);
        preimage.map_or_else(|_| keccak256_single(&*message), hash_preimage)
    };
    let [_] = interpreter.stack.popn().expect("two were seen above");
    *interpreter.stack.top().expect("two were seen above") = hash.into();
    Ok(())
}

/// Returns the hash of a mapping entry's preimage, from this thread's cache if possible.
pub(crate) fn hash_preimage_cached(preimage: &MappingSlotPreimage) -> B256 {
    KECCAK_CACHE.with_borrow_mut(|cache| {
        let position = cache_position(preimage);
        let (cached_preimage, hash) = &mut cache.first_level[position % FIRST_LEVEL_CACHE_LEN];
        if !preimages_equal(cached_preimage, preimage) {
            let pair = &mut cache.second_level[position % SECOND_LEVEL_SET_COUNT];
            (*cached_preimage, *hash) =
                match pair.iter().find(|(recent, _)| preimages_equal(recent, preimage)) {
                    Some(found) => *found,
                    None => {
                        *pair = [(*preimage, keccak256_single(preimage)), pair[0]];
                        pair[0]
                    }
                };
            if cache.misses.len() < RECORDED_MISSES_MAX {
                cache.misses.push(*preimage);
            }
        }
        *hash
    })
}

/// Returns the initial value of a cache entry: the all-zero key and its hash.
fn initial_cache_entry() -> (MappingSlotPreimage, B256) {
    ([0; _], keccak256_single([0; size_of::<MappingSlotPreimage>()]))
}

/// Compares two preimages word by word, which avoids a call of `memcmp`.
fn preimages_equal(left: &MappingSlotPreimage, right: &MappingSlotPreimage) -> bool {
    preimage_words(left)
        .zip(preimage_words(right))
        .fold(0, |differs, (left, right)| differs | (left ^ right))
        == 0
}

fn preimage_words(preimage: &MappingSlotPreimage) -> impl Iterator<Item = u64> {
    preimage.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word))
}

/// Returns the cache position of a preimage, which the caller reduces modulo the cache's length.
/// Most preimages differ in an address or in a small number.
fn cache_position(preimage: &MappingSlotPreimage) -> usize {
    let mixed = preimage_words(preimage).fold(0_u64, |mixed, word| mixed.rotate_left(9) ^ word);
    (mixed.wrapping_mul(FIBONACCI_HASH_MULTIPLIER) >> 40) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::keccak256;

    #[test]
    fn keccak_cache_distinguishes_colliding_and_similar_preimages() {
        let preimage = |number: usize| {
            let mut preimage = [0; size_of::<MappingSlotPreimage>()];
            preimage[number % size_of::<MappingSlotPreimage>()] =
                (number / size_of::<MappingSlotPreimage>()) as u8;
            preimage
        };
        let keys: Vec<MappingSlotPreimage> =
            (0..4 * SECOND_LEVEL_SET_COUNT).map(preimage).collect();
        // Windows that overlap, so that keys are found in either place of a pair, and in none.
        for preimage in
            keys.windows(SECOND_LEVEL_SET_COUNT).step_by(SECOND_LEVEL_SET_COUNT / 4).flatten()
        {
            assert_eq!(hash_preimage_cached(preimage), keccak256(preimage));
        }
    }

    #[test]
    fn keccak_cache_holds_two_preimages_that_map_to_the_same_bucket() {
        let preimage = |number: u64| -> MappingSlotPreimage {
            std::array::from_fn(|at| number.to_be_bytes().get(at).copied().unwrap_or(1))
        };
        let place = cache_position(&preimage(0)) % SECOND_LEVEL_SET_COUNT;
        let keys = (0..)
            .map(preimage)
            .filter(|preimage| cache_position(preimage) % SECOND_LEVEL_SET_COUNT == place);
        let keys: Vec<MappingSlotPreimage> = keys.take(2).collect();
        keys.iter()
            .for_each(|preimage| assert_eq!(hash_preimage_cached(preimage), keccak256(preimage)));
        // A recomputed hash would not have the mark.
        let mark = B256::repeat_byte(7);
        KECCAK_CACHE.with_borrow_mut(|cache| {
            cache.second_level[place].iter_mut().for_each(|at| at.1 = mark)
        });
        keys.iter().for_each(|preimage| assert_eq!(hash_preimage_cached(preimage), mark));
    }
}
