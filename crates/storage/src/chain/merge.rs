//! Merging of index runs, which keeps their number logarithmic in the number of postings.

use super::{
    catalog::Listed,
    index::IndexRun,
    run::{Posting, RunWriter},
};
use crate::StorageError;
use std::{ops::Range, path::PathBuf};

/// The range for the number of runs that one merge combines.
const WIDTHS: Range<usize> = 4..7;
/// The minimum number of postings that a run counts for when runs are chosen for a merge.
const POSTINGS_MIN: u64 = 1 << 16;
/// The maximum number of postings in a merged run, which then takes about 7 GB. It bounds the free
/// space that a merge needs.
const POSTINGS_MAX: u64 = 1 << 30;
/// The number of postings that one step of a merge processes.
const STEP_POSTINGS: usize = 1 << 19;

/// Chooses adjacent runs to merge: the smallest group in which no run holds more than half of the
/// postings. Every merge therefore at least doubles the size of a posting's run.
pub(super) fn choose(runs: &[&Listed]) -> Option<Range<usize>> {
    let size = |group: &Range<usize>| {
        let runs = runs.get(group.clone())?;
        let sizes = || runs.iter().map(|run| run.postings.max(POSTINGS_MIN));
        let total = sizes().sum::<u64>();
        let largest = sizes().max()?;
        let is_contiguous = runs.windows(2).all(|pair| pair[0].blocks.end == pair[1].blocks.start);
        (is_contiguous && 2 * largest <= total && total <= POSTINGS_MAX).then_some(total)
    };
    let groups = (0..runs.len()).flat_map(|index| WIDTHS.map(move |width| index..index + width));
    let sized = groups.filter_map(|group| Some((size(&group)?, group)));
    sized.min_by_key(|(size, _)| *size).map(|(_, group)| group)
}

/// A merge of index runs that is in progress. It runs incrementally, so that sealing and shutdown
/// need not wait for it to finish.
#[derive(Debug)]
pub(super) struct Merge {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    inputs: Vec<Input>,
    writer: RunWriter,
}

/// The read position in one input run of a merge.
#[derive(Debug)]
struct Input {
    run: IndexRun,
    next_leaf: u64,
    /// The rest of the current leaf, last posting first.
    rest: Vec<Posting>,
}

impl Merge {
    pub(super) fn begin(id: u64, path: PathBuf, runs: &[IndexRun]) -> Result<Self, StorageError> {
        let writer = RunWriter::create(path.clone(), runs[0].listed.blocks.start)?;
        let input = |run: &IndexRun| Input { run: run.clone(), next_leaf: 0, rest: Vec::new() };
        Ok(Self { id, path, inputs: runs.iter().map(input).collect(), writer })
    }

    /// Merges the next batch of postings. Returns whether the merge is complete.
    pub(super) fn step(&mut self) -> Result<bool, StorageError> {
        for _ in 0..STEP_POSTINGS {
            let mut smallest: Option<(Posting, usize)> = None;
            for (index, input) in self.inputs.iter_mut().enumerate() {
                if let Some(next) = input.peek()?
                    && smallest.is_none_or(|(smallest, _)| next < smallest)
                {
                    smallest = Some((next, index));
                }
            }
            let Some((posting, index)) = smallest else { return Ok(true) };
            self.inputs[index].rest.pop();
            self.writer.push(posting)?;
        }
        Ok(false)
    }

    /// Finishes the merged run's file and returns its catalog entry.
    pub(super) fn finish(self) -> Result<Listed, StorageError> {
        let blocks = |input: &Input| input.run.listed.blocks.clone();
        let blocks = blocks(&self.inputs[0]).start..blocks(&self.inputs[self.inputs.len() - 1]).end;
        let (postings, bytes) = self.writer.finish()?;
        Ok(Listed { id: self.id, blocks, bytes, postings })
    }
}

impl Input {
    /// Returns the next posting, leaving out those of blocks that were unwound or pruned.
    fn peek(&mut self) -> Result<Option<Posting>, StorageError> {
        while self.rest.is_empty() && self.next_leaf < self.run.read(|run| Ok(run.leaves()))? {
            self.rest = self.run.read(|run| run.page(self.next_leaf))?;
            self.rest.retain(|(_, block)| self.run.listed.blocks.contains(block));
            self.rest.reverse();
            self.next_leaf += 1;
        }
        Ok(self.rest.last().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::SmallRng};

    #[test]
    fn index_compaction_bounds_the_number_of_sorted_files_and_write_amplification() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut runs = Vec::<Listed>::new();
        let mut sealed = 0;
        let mut rewritten = 0;
        for segment in 0..3000 {
            let postings = if rng.random() { 8192 } else { rng.random_range(8192..400_000) };
            sealed += postings;
            runs.push(Listed { id: 0, blocks: segment..segment + 1, bytes: 0, postings });
            while let Some(group) = choose(&runs.iter().collect::<Vec<_>>()) {
                let blocks = runs[group.start].blocks.start..runs[group.end - 1].blocks.end;
                let postings = runs[group.clone()].iter().map(|run| run.postings).sum();
                rewritten += postings;
                runs.splice(group, [Listed { id: 0, blocks, bytes: 0, postings }]);
            }
            assert!(runs.len() <= 20, "{} runs after {segment} segments", runs.len());
        }
        assert!(rewritten <= 9 * sealed, "{rewritten} postings rewritten for {sealed}");
    }
}
