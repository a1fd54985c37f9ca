//! A cache of analysed bytecode, shared across blocks. Jump destination analysis takes longer than
//! a call, and most blocks call the same contracts as earlier ones.

use super::database::DatabaseError;
use crate::rwset::analyze_bytecode;
use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{StateReader, limits::CODE_CACHE_BYTES_MAX};
use revm::state::Bytecode;
use std::sync::{Arc, RwLock};

/// A cache of analysed bytecode by code hash, valid for all blocks and states. Clones share the
/// cache. It evicts entries that were not used recently.
#[derive(Clone, Debug)]
pub struct CodeCache {
    generations: Arc<RwLock<GenerationalBytecodeCache>>,
    bytes_max: usize,
}

/// The two generations of the bytecode cache. When the young one fills half of the cache, it
/// replaces the old one, which is dropped.
#[derive(Debug, Default)]
struct GenerationalBytecodeCache {
    young: B256Map<Bytecode>,
    old: B256Map<Bytecode>,
    young_bytes: usize,
    old_bytes: usize,
}

/// Upper bound on the memory overhead of a bytecode cache entry: a jump table and its share of the
/// two maps.
const CODE_ENTRY_OVERHEAD_BYTES: usize = 512;

impl Default for CodeCache {
    fn default() -> Self {
        Self::new(CODE_CACHE_BYTES_MAX)
    }
}

impl CodeCache {
    /// Creates a cache of at most `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self { generations: Arc::default(), bytes_max }
    }

    /// Returns analysed code by hash, from the cache or else from `reader`.
    pub fn get_or_load(
        &self,
        reader: &dyn StateReader,
        code_hash: B256,
    ) -> Result<Bytecode, DatabaseError> {
        load_bytecode(Some(self), reader, code_hash)
    }

    /// Returns the estimated memory of the cached code, in bytes.
    pub fn memory_usage_bytes(&self) -> usize {
        let generations = self.generations.read().expect(LOCK_NOT_POISONED);
        generations.young_bytes + generations.old_bytes
    }

    fn get(&self, code_hash: &B256) -> Option<Bytecode> {
        let code = {
            let generations = self.generations.read().expect(LOCK_NOT_POISONED);
            if let Some(code) = generations.young.get(code_hash) {
                return Some(code.clone());
            }
            generations.old.get(code_hash)?.clone()
        };
        self.put(*code_hash, code.clone());
        Some(code)
    }

    fn put(&self, code_hash: B256, code: Bytecode) {
        let bytes = code.len() + CODE_ENTRY_OVERHEAD_BYTES;
        let mut generations = self.generations.write().expect(LOCK_NOT_POISONED);
        if generations.young.insert(code_hash, code).is_none() {
            generations.young_bytes += bytes;
        }
        if generations.young_bytes > self.bytes_max / 2 {
            let young = std::mem::take(&mut generations.young);
            let old_bytes = generations.young_bytes;
            *generations = GenerationalBytecodeCache {
                old: young,
                old_bytes,
                ..GenerationalBytecodeCache::default()
            };
        }
    }
}

/// Returns analysed bytecode by hash, from the cache if there is one, else from the state.
pub(crate) fn load_bytecode(
    cache: Option<&CodeCache>,
    reader: &dyn StateReader,
    code_hash: B256,
) -> Result<Bytecode, DatabaseError> {
    if let Some(code) = cache.and_then(|cache| cache.get(&code_hash)) {
        return Ok(code);
    }
    let code = analyze_bytecode(reader.code(code_hash)?);
    // A state may return an empty code if it does not have it.
    if let Some(cache) = cache.filter(|_| !code.is_empty()) {
        cache.put(code_hash, code.clone());
    }
    Ok(code)
}

const LOCK_NOT_POISONED: &str = "nothing panics under this lock";

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::Bytes;
    use blockraft_primitives::MemoryState;

    fn hash(number: usize) -> B256 {
        B256::left_padding_from(&number.to_be_bytes())
    }

    #[test]
    fn code_cache_evicts_only_unused_bytecode() {
        const CODE_LEN: usize = 24_576;
        let cache = CodeCache::default();
        let mut state = MemoryState::default();
        let count = 2 * CODE_CACHE_BYTES_MAX / CODE_LEN;
        let codes = [1_u8, 2, 3].map(|byte| Bytes::from(vec![byte; CODE_LEN]));
        for number in 0..count {
            state.codes.insert(hash(number), codes[number % 3].clone());
        }
        for number in 0..count {
            for wanted in [0, number] {
                let code = load_bytecode(Some(&cache), &state, hash(wanted)).unwrap();
                assert_eq!(code.original_bytes(), state.codes[&hash(wanted)]);
            }
            let generations = cache.generations.read().unwrap();
            let held = generations.young.len() + generations.old.len();
            assert!(held * CODE_LEN <= CODE_CACHE_BYTES_MAX, "{held} are held");
        }
        state.codes.clear();
        let known = |number| !load_bytecode(Some(&cache), &state, hash(number)).unwrap().is_empty();
        assert_eq!([0, 1, count - 1].map(known), [true, false, true]);
    }
}
