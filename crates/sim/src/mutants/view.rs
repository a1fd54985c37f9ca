//! Plants bugs by hiding a part of the chain from the `replica` crate.

use super::Mutant;
use crate::chain::Chain;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    AppliedPosition, ClusterGenesis, ClusterVersion, Development, DiffIndex, LogEntry, SealedBlock,
    Settings, SettingsRecord, StateError,
};
use blockraft_replica::ChainView;
use blockraft_txpool::Pool;
use std::{ops::Deref, sync::Arc};

/// A view of a chain whose settings or development state a planted bug has changed for one caller.
/// Without a mutant it shows the chain unchanged.
#[derive(Debug)]
pub(crate) struct MutatedView<'a> {
    chain: &'a Chain,
    settings: Arc<Settings>,
    development: Arc<Development>,
}

impl<'a> MutatedView<'a> {
    /// Returns the view that the block producer reads.
    pub(super) fn for_producer(chain: &'a Chain) -> Self {
        let mut view = Self::unchanged(chain);
        if chain.config.mutant == Some(Mutant::RevertsIgnored) {
            Arc::make_mut(&mut view.development).index = 0;
        }
        view
    }

    /// Returns the view from which a block is planned.
    pub(crate) fn for_planning(chain: &'a Chain) -> Self {
        let mut view = Self::unchanged(chain);
        if chain.config.mutant == Some(Mutant::OwnSettings) {
            view.edit_settings(|record| {
                record.genesis = None;
                record.changes.clear();
            });
        }
        view
    }

    /// Returns the view against which a committed entry is checked.
    pub(crate) fn for_entry(chain: &'a Chain, entry: &LogEntry) -> Self {
        let mut view = Self::unchanged(chain);
        if chain.config.mutant == Some(Mutant::HeadersUnchecked)
            && matches!(entry, LogEntry::Block(_))
        {
            // Logs of the first cluster version are applied without the check.
            view.edit_settings(|record| record.version = ClusterVersion::V1);
        }
        view
    }

    fn unchanged(chain: &'a Chain) -> Self {
        Self { chain, settings: chain.settings(), development: chain.development() }
    }

    fn edit_settings(&mut self, edit: impl FnOnce(&mut SettingsRecord)) {
        let mut record = self.settings.record().clone();
        edit(&mut record);
        let settings = Settings::new(&self.chain.config.genesis, record);
        self.settings = Arc::new(settings.expect("no simulated operator schedules a hardfork"));
    }
}

impl ChainView for MutatedView<'_> {
    type State = <Chain as ChainView>::State;

    fn settings(&self) -> Arc<Settings> {
        self.settings.clone()
    }

    fn development(&self) -> Arc<Development> {
        self.development.clone()
    }

    fn applied(&self) -> AppliedPosition {
        self.chain.applied()
    }

    fn genesis(&self) -> Arc<ClusterGenesis> {
        self.chain.genesis()
    }

    fn head(&self) -> Arc<Sealed<Header>> {
        self.chain.head()
    }

    fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StateError> {
        self.chain.header(number)
    }

    fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StateError> {
        self.chain.block(number)
    }

    fn is_included(&self, hash: &B256) -> bool {
        self.chain.is_included(hash)
    }

    fn state(&self, number: u64, edits: Option<Arc<DiffIndex>>) -> Result<Self::State, StateError> {
        self.chain.state(number, edits)
    }

    fn pool(&self) -> impl Deref<Target = Pool> {
        self.chain.pool()
    }

    fn is_fork(&self) -> bool {
        self.chain.is_fork()
    }
}
