//! Generations of chain and state: their paths, the choice of the current one, and the removal of
//! the others.

use super::{
    CURRENT_GENERATION_FILE, DOWNLOAD_CURSOR_FILE, DataDir, DataFolderKind, MDBX_DATA_FILE,
    clear_folder, describe_missing_or_empty,
    layout::{CHAIN_MARKER_FILES, GENERATION_PREFIX, parse_generation_number},
    list_dir, mounted_volumes, read_text_if_exists, remove_file_if_exists, remove_folder,
    remove_folder_if_empty, sync_dir, write_file_durably,
};
use crate::StorageError;
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

/// The paths of one generation of the chain and state database. Each state transfer or restore
/// creates a new generation.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseGenerationPaths {
    /// The generation's number. It starts at 0, and each state transfer or restore increments it.
    pub(crate) number: u64,
    /// The directory that holds `chain` and the shards. For generation 0 it is the data directory.
    pub(crate) root: PathBuf,
}

impl DataDir {
    pub(crate) fn generation(&self, number: u64) -> DatabaseGenerationPaths {
        let root = match number {
            0 => self.root.clone(),
            _ => self.root.join(format!("{GENERATION_PREFIX}{number}")),
        };
        DatabaseGenerationPaths { number, root }
    }

    /// Returns the paths of the chain and state database that is in use. Fails unless it has a
    /// chain, because opening would create an empty one.
    pub(crate) fn current_generation(&self) -> Result<DatabaseGenerationPaths, StorageError> {
        let text = read_text_if_exists(&self.root.join(CURRENT_GENERATION_FILE))?;
        let number = text.map_or(Some(0), |text| text.split_whitespace().next()?.parse().ok());
        let mut failure = StorageError::unrepairable(
            self.root.join(CURRENT_GENERATION_FILE).display().to_string(),
            "it does not contain a generation number",
        );
        if let Some(generation) = number.map(|number| self.generation(number)) {
            let Some(problem) = describe_missing_or_empty(&generation.chain_file())? else {
                return Ok(generation);
            };
            failure =
                StorageError::unrepairable(generation.chain_file().display().to_string(), problem);
        }
        let mut others = [self.generation(0)].into_iter().chain(self.later_generations(0)?);
        let other = others.rfind(|other| Some(other.number) != number && other.is_complete());
        Err(other.map_or(failure, |other| self.wrong_generation_error(&other)))
    }

    /// Returns the error for a `CURRENT` file that names another generation than `actual`.
    pub(crate) fn wrong_generation_error(&self, actual: &DatabaseGenerationPaths) -> StorageError {
        let path = self.root.join(CURRENT_GENERATION_FILE);
        let problem = format!(
            "it {} {}, which holds the newest chain. Put the file back, or write the number {} into it",
            if path.exists() { "does not name" } else { "is missing and must name" },
            actual.root.display(),
            actual.number,
        );
        StorageError::corrupt(path.display().to_string(), problem)
    }

    /// Durably makes database generation `number` the current one, which the next start opens.
    pub(crate) fn set_current_generation(&self, number: u64) -> Result<(), StorageError> {
        // Earlier releases would delete the folders on volumes as generation 0. The suffix makes
        // them refuse the directory first.
        let is_linked =
            list_dir(&self.generation(number).root)?.iter().any(|path| path.is_symlink());
        let suffix = if is_linked { " linked" } else { "" };
        write_file_durably(
            &self.root.join(CURRENT_GENERATION_FILE),
            format!("{number}{suffix}\n").as_bytes(),
        )
    }

    /// Returns the database generations above `number` that have a folder, in ascending order.
    pub(crate) fn later_generations(
        &self,
        number: u64,
    ) -> Result<Vec<DatabaseGenerationPaths>, StorageError> {
        let mut numbers: Vec<u64> =
            list_dir(&self.root)?.iter().filter_map(|p| parse_generation_number(p)).collect();
        numbers.retain(|later| *later > number);
        numbers.sort_unstable();
        Ok(numbers.into_iter().map(|number| self.generation(number)).collect())
    }

    /// Returns whether the directory has any chain data. An empty mount point does not count.
    pub(super) fn has_chain_data(&self) -> bool {
        let first = self.generation(0).chain_folder();
        let on_volume = list_dir(&first)
            .unwrap_or_default()
            .into_iter()
            .filter(|path| parse_generation_number(path).is_some());
        let later = self.later_generations(0).unwrap_or_default();
        self.root.join(CURRENT_GENERATION_FILE).exists()
            || on_volume
                .chain([first])
                .any(|chain| DataFolderKind::MdbxEnv.has_managed_files(&chain))
            || later.iter().any(|later| DataFolderKind::DataDir.has_managed_files(&later.root))
    }

    /// Deletes the databases from state transfers and restores (the generations above 0) and the
    /// files that describe the chain, before another chain is put in its place.
    pub(crate) fn remove_chain_records(&self) -> Result<(), StorageError> {
        clear_folder(&self.snapshots_folder(), DataFolderKind::Snapshots)?;
        remove_folder_if_empty(&self.snapshots_folder());
        for name in [CURRENT_GENERATION_FILE].into_iter().chain(CHAIN_MARKER_FILES) {
            remove_file_if_exists(&self.root.join(name))?;
        }
        self.later_generations(0)?.iter().try_for_each(DatabaseGenerationPaths::remove)
    }

    /// Removes the leftovers of interrupted work: databases other than the current one, and
    /// half-written files. `current` must have been opened.
    pub(crate) fn remove_leftovers(
        &self,
        current: &DatabaseGenerationPaths,
    ) -> Result<(), StorageError> {
        remove_folder(self.init_dir().root(), DataFolderKind::DataDir)?;
        if current.number > 0 {
            remove_file_if_exists(&current.root.join(DOWNLOAD_CURSOR_FILE))?;
        }
        for other in [self.generation(0)].into_iter().chain(self.later_generations(0)?) {
            // An interrupted state transfer will be resumed, so its generation stays.
            let is_download = other.number == current.number + 1
                && other.root.join(DOWNLOAD_CURSOR_FILE).exists();
            if other.number != current.number && !is_download {
                other.remove()?;
            }
        }
        Ok(())
    }
}

impl DatabaseGenerationPaths {
    pub(crate) fn chain_folder(&self) -> PathBuf {
        self.root.join("chain")
    }

    /// Returns the path of the chain's MDBX data file.
    pub(crate) fn chain_file(&self) -> PathBuf {
        self.chain_folder().join(MDBX_DATA_FILE)
    }

    pub(crate) fn shard_folder(&self, shard: usize) -> PathBuf {
        self.root.join(format!("state-{shard:02}"))
    }

    /// Returns whether this database generation has a chain and is not being downloaded.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(describe_missing_or_empty(&self.chain_file()), Ok(None))
            && !self.root.join(DOWNLOAD_CURSOR_FILE).exists()
    }

    /// Creates the folder of a database generation other than the initial one (0), if there is
    /// none. Where generation 0 has a folder on a volume of its own, this one links to a subfolder
    /// there, so that its data stays on that volume.
    pub(crate) fn create(&self) -> Result<(), StorageError> {
        fs::create_dir_all(&self.root).map_err(|error| StorageError::io(&self.root, error))?;
        for volume in self
            .generation_zero_folders()?
            .iter()
            .filter(|folder| mounted_volumes::is_separate_volume(folder))
        {
            let name = volume.file_name().unwrap_or_default();
            let target = self.folder_on_volume(volume);
            let link = self.root.join(name);
            if link.symlink_metadata().is_ok() {
                continue;
            }
            remove_folder(&target, DataFolderKind::MdbxEnv)?;
            fs::create_dir_all(&target).map_err(|error| StorageError::io(&target, error))?;
            sync_dir(volume)?;
            symlink(self.folder_on_volume(&Path::new("..").join(name)), &link)
                .map_err(|error| StorageError::io(&link, error))?;
        }
        sync_dir(&self.root)
    }

    /// Replaces the content of a database generation other than the initial one with that of the
    /// folder `built`.
    pub(super) fn replace_with(&self, built: &Path) -> Result<(), StorageError> {
        self.remove()?;
        self.create()?;
        for entry in DataFolderKind::DataDir.managed_entries(built)? {
            mounted_volumes::move_and_replace(&entry, &self.root)?;
        }
        sync_dir(&self.root)
    }

    /// Deletes this generation's chain database and state shards. Open readers keep their files,
    /// and mount points and foreign files stay.
    pub(crate) fn remove(&self) -> Result<(), StorageError> {
        for folder in self.generation_zero_folders()? {
            if self.number > 0 {
                remove_folder(&self.folder_on_volume(&folder), DataFolderKind::MdbxEnv)?;
                continue;
            }
            clear_folder(&folder, DataFolderKind::MdbxEnv)?;
            remove_folder_if_empty(&folder);
        }
        if self.number > 0 { remove_folder(&self.root, DataFolderKind::DataDir) } else { Ok(()) }
    }

    /// Returns the existing folders of the data directory's initial database (generation 0).
    fn generation_zero_folders(&self) -> Result<Vec<PathBuf>, StorageError> {
        let datadir =
            if self.number == 0 { self.root.clone() } else { self.root.with_file_name(".") };
        let mut entries = DataFolderKind::DataDir.managed_entries(&datadir)?;
        entries.retain(|entry| entry.layout == Some(DataFolderKind::MdbxEnv));
        Ok(entries.into_iter().map(|entry| entry.path).collect())
    }

    /// Returns the subfolder of this database generation on a separately mounted volume.
    fn folder_on_volume(&self, volume: &Path) -> PathBuf {
        volume.join(format!("{GENERATION_PREFIX}{}", self.number))
    }
}
