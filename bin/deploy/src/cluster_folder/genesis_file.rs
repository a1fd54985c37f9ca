//! Checks, hashes and copies a cluster's genesis as a stream, because it may have any size. It
//! comes from a genesis file, or from a backup.

use alloy_primitives::{B256, Keccak256};
use anyhow::{Context, ensure};
use blockraft_bucket::{RemoteBackup, displayed_location, is_url};
use blockraft_host::genesis_reader;
use blockraft_input::DecompressingReader;
use blockraft_options::production_genesis;
use blockraft_storage::{
    genesis_workspace,
    state_transfer::backup::{BackupReader, is_backup_file},
};
use blockraft_terminal::terminal_output::shell_quote;
use std::{
    env,
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
};

const COPY_BUFFER_BYTES: usize = 256 << 10;

/// An open genesis file, which may be compressed.
pub(crate) struct GenesisFile {
    path: PathBuf,
    file: File,
    /// The hash of the unpacked content.
    pub(crate) hash: B256,
}

/// A reader that also writes the bytes that pass through it.
struct CopyingReader<R, W> {
    input: R,
    copy: W,
}

/// A writer that hashes its input.
struct HashingWriter(Keccak256);

impl GenesisFile {
    /// Opens the genesis of an existing cluster.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        Self::from_file(path, File::open(path).with_context(|| unreadable(path))?)
    }

    /// Opens and checks the genesis of a new cluster. A pipe is kept in a temporary file.
    pub(crate) fn open_for_new_chain(path: &Path, is_development: bool) -> anyhow::Result<Self> {
        let mut file = File::open(path).with_context(|| unreadable(path))?;
        let workspace = genesis_workspace(&env::temp_dir());
        let parsed = if file.metadata()?.is_file() {
            genesis_reader::parse_genesis_file(path, &mut file, workspace)?
        } else {
            let copy =
                tempfile::tempfile().context("cannot create a temporary file: set TMPDIR")?;
            let mut pipe = CopyingReader { input: file, copy };
            let parsed = genesis_reader::parse_genesis_file(path, &mut pipe, workspace)?;
            file = pipe.copy;
            parsed
        };

        genesis_reader::check_genesis_json_keys(&parsed)?;
        // The advice for other commands does not apply: a folder has no way to join a chain as is.
        if let Err(refusal) = parsed.check_new_chain() {
            let findings: Vec<_> = refusal.0.iter().map(ToString::to_string).collect();
            let keys: Vec<_> = refusal.0.iter().map(|finding| &finding.key).collect();
            anyhow::bail!(
                "the cluster would not obey its genesis:\n  {}\nCorrect the file. To accept the \
                 difference, or to run a chain that exists already, add \"ignoredKeys\": {keys:?} \
                 to `config.blockraft`",
                findings.join("\n  ")
            );
        }
        if !is_development {
            production_genesis::check(&parsed, "--development")?;
        }
        Self::from_file(path, file)
    }

    /// Copies the genesis of a backup into a temporary file. Its chain exists, so only the checks
    /// for production apply.
    pub(crate) fn from_backup(location: &Path, is_development: bool) -> anyhow::Result<Self> {
        let name = PathBuf::from(displayed_location(location));
        let workspace = genesis_workspace(&env::temp_dir());
        let mut backup = if is_url(location) {
            RemoteBackup::find(location)?.into_reader(workspace.clone())?
        } else {
            BackupReader::open_in(location, workspace.clone())?
        };
        ensure!(
            backup.genesis().is_some(),
            "{} was saved by a release that did not include the genesis: give the chain's genesis file",
            name.display()
        );

        let mut file =
            tempfile::tempfile().context("cannot create a temporary file: set TMPDIR")?;
        let mut output = BufWriter::new(&file);
        backup.copy_genesis_file(&mut output, &env::temp_dir())?;
        output.flush().context("cannot write a temporary file: set TMPDIR")?;
        drop(output);

        if !is_development {
            file.rewind()?;
            let parsed = genesis_reader::parse_genesis_file(&name, &mut file, workspace)?;
            production_genesis::check(&parsed, "--development")?;
        }
        Self::from_file(&name, file)
    }

    /// Returns whether the file at `path`, which may be a pipe, has the same content when unpacked.
    /// This file must not be compressed.
    pub(crate) fn has_content_of(&self, path: &Path) -> anyhow::Result<bool> {
        let bytes_max = self.file.metadata()?.len() + 1;
        let content = File::open(path).and_then(DecompressingReader::new);
        let hash = content.and_then(|content| hash_stream(content.take(bytes_max)));
        Ok(hash.with_context(|| unreadable(path))? == self.hash)
    }

    /// Writes the unpacked content. Fails if that is no longer the content that was hashed.
    pub(crate) fn copy_to(&self, output: impl Write) -> anyhow::Result<()> {
        let input = unpack_from_start(&self.file).with_context(|| unreadable(&self.path))?;
        let hash = hash_stream(CopyingReader { input, copy: output })?;
        ensure!(
            hash == self.hash,
            "{} has changed meanwhile: repeat this command",
            self.path.display()
        );
        Ok(())
    }

    fn from_file(path: &Path, file: File) -> anyhow::Result<Self> {
        let hash = unpack_from_start(&file).and_then(hash_stream);
        let hash = hash.with_context(|| unreadable(path))?;
        Ok(Self { path: path.to_owned(), file, hash })
    }
}

/// Returns whether an argument names a backup, and not a genesis file.
pub(crate) fn is_backup(location: &Path) -> bool {
    is_url(location) || location.is_dir() || (location.is_file() && is_backup_file(location))
}

/// Returns a backup as an argument of a printed command. One with a secret becomes `URL`.
pub(crate) fn backup_argument(location: &Path) -> String {
    let text = location.to_string_lossy();
    if is_url(location) && text.contains(['?', '@']) {
        "URL".to_owned()
    } else if text.starts_with('-') {
        shell_quote(Path::new(".").join(location))
    } else {
        shell_quote(location)
    }
}

/// Returns the Keccak-256 hash of all remaining bytes.
pub(crate) fn hash_stream(input: impl Read) -> io::Result<B256> {
    let mut hasher = HashingWriter(Keccak256::new());
    io::copy(&mut BufReader::with_capacity(COPY_BUFFER_BYTES, input), &mut hasher)?;
    Ok(hasher.0.finalize())
}

fn unpack_from_start(mut file: &File) -> io::Result<impl Read> {
    file.rewind()?;
    DecompressingReader::new(file)
}

fn unreadable(path: &Path) -> String {
    format!("cannot read genesis file {}", path.display())
}

impl<R: Read, W: Write> Read for CopyingReader<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.copy.write_all(&buffer[..count])?;
        Ok(count)
    }
}

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
