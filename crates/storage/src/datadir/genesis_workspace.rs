//! Temporary files and hashing for a genesis that may be larger than memory.

use crate::{ResourceBudget, disk_space};
use alloy_primitives::B256;
use blockraft_primitives::{
    GenesisAllocation, GenesisEntry, GenesisWorkspace, ScratchFile,
    limits::LEADER_FREE_DISK_BYTES_MIN,
};
use blockraft_trie::{StreamingSubtrieHasher, assemble_state_root};
use std::{
    env,
    fs::File,
    io::{self, ErrorKind, Write},
    mem::replace,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The largest sort buffer. All runs are merged in one pass, so a larger one saves no I/O.
const SORT_BUFFER_BYTES_MAX: u64 = 32 << 20;
/// The disk space that temporary files leave to a running member.
const RESERVED_DISK_BYTES: u64 = 2 * LEADER_FREE_DISK_BYTES_MIN;
/// Beyond this number of keys, progress is logged only at its multiples.
const SPARSE_PROGRESS_KEY_COUNT: u64 = 5_000_000;

#[derive(Debug)]
struct DiskWorkspace {
    path: PathBuf,
    sort_buffer_bytes: usize,
}

/// A file without a name, so that even a killed process leaves nothing behind.
struct UnnamedFile {
    file: File,
    folder: PathBuf,
}

/// Returns a workspace on the disk of `path`, which need not exist yet. If that place is read-only,
/// the system's temporary folder is used.
pub fn genesis_workspace(path: &Path) -> Arc<dyn GenesisWorkspace> {
    let bytes = (ResourceBudget::current().memory_bytes / 16).min(SORT_BUFFER_BYTES_MAX);
    Arc::new(DiskWorkspace { path: path.to_owned(), sort_buffer_bytes: bytes as usize })
}

/// Returns `path`, or the system's temporary folder if its disk has more free space.
pub fn place_with_most_space(path: &Path) -> PathBuf {
    let free_bytes = |path: &Path| disk_space(path).map_or(0, |space| space.free_bytes);
    let temporary = env::temp_dir();
    if free_bytes(&temporary) > free_bytes(path) { temporary } else { path.to_owned() }
}

impl GenesisWorkspace for DiskWorkspace {
    fn sort_buffer_bytes(&self) -> usize {
        self.sort_buffer_bytes
    }

    fn create_file(&self) -> io::Result<Box<dyn ScratchFile>> {
        let folder = self.path.ancestors().find(|folder| folder.is_dir());
        match create_unnamed_file(folder.unwrap_or_else(|| Path::new("."))) {
            Err(error) if error.kind() != ErrorKind::StorageFull => {
                create_unnamed_file(&env::temp_dir())
            }
            created => created,
        }
    }

    fn state_root(&self, accounts: &GenesisAllocation) -> io::Result<B256> {
        let mut roots: Vec<_> = (0..=u8::MAX)
            .map(|partition| StreamingSubtrieHasher::new(partition).finish())
            .collect();
        let mut partition = 0;
        let mut hasher = StreamingSubtrieHasher::new(partition);
        for entry in accounts.entries("hashed") {
            match entry? {
                GenesisEntry::AccountStart { hashed_address, .. }
                    if hashed_address[0] != partition =>
                {
                    let next = StreamingSubtrieHasher::new(hashed_address[0]);
                    roots[usize::from(partition)] = replace(&mut hasher, next).finish();
                    partition = hashed_address[0];
                }
                GenesisEntry::Slot { hashed_slot, value, .. } if !value.is_zero() => {
                    hasher.add_slot(hashed_slot, value).map_err(io::Error::other)?;
                }
                GenesisEntry::AccountEnd { hashed_address, account } => {
                    hasher.add_account(hashed_address, &account).map_err(io::Error::other)?;
                }
                _ => {}
            }
        }

        roots[usize::from(partition)] = hasher.finish();
        Ok(assemble_state_root(&roots).expect("every partition has one root"))
    }

    fn report_progress(&self, stage: &str, done: u64, total: Option<u64>) {
        if done < SPARSE_PROGRESS_KEY_COUNT || done.is_multiple_of(SPARSE_PROGRESS_KEY_COUNT) {
            let total = total.map(|total| format!(" of {total}")).unwrap_or_default();
            tracing::info!(target: "blockraft_storage::genesis", "{stage} {done}{total} accounts and slots");
        }
    }
}

impl ScratchFile for UnnamedFile {
    fn append_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let needed = RESERVED_DISK_BYTES + bytes.len() as u64;
        if disk_space(&self.folder).is_ok_and(|space| space.free_bytes < needed) {
            let problem = format!(
                "no space left on device, apart from a reserve of {} MiB",
                RESERVED_DISK_BYTES >> 20
            );
            return Err(with_folder(
                &self.folder,
                &io::Error::new(ErrorKind::StorageFull, problem),
            ));
        }
        self.file.write_all(bytes).map_err(|error| with_folder(&self.folder, &error))
    }

    fn read_bytes(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset).map_err(|error| with_folder(&self.folder, &error))
    }
}

fn create_unnamed_file(folder: &Path) -> io::Result<Box<dyn ScratchFile>> {
    let file = tempfile::tempfile_in(folder).map_err(|error| with_folder(folder, &error))?;
    Ok(Box::new(UnnamedFile { file, folder: folder.to_owned() }))
}

fn with_folder(folder: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("a temporary file in {}: {error}", folder.display()))
}
