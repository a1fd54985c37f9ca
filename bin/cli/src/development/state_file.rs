//! The files of `--state`, `--load-state` and `--dump-state`. They are streamed,
//! so their size has no limit.

use crate::{
    cli::AnvilArgs,
    system::{output_file, terminal_output},
};
use anyhow::Context;
use blockraft_primitives::{DecompressingReader, decoding_text_reader};
use blockraft_rpc_dev::{IndexedStateDump, StateDumpHandle, StateLoadReport};
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Cursor, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};

/// The name of the state file if a flag names a folder.
const STATE_FILE_NAME: &str = "state.json";
/// The number of attempts to save the state at shutdown. An attempt fails if a client unwinds
/// blocks meanwhile.
const FINAL_SAVE_ATTEMPT_COUNT: usize = 3;
/// The size above which a state that must be unpacked or converted goes to a temporary file.
const IN_MEMORY_STATE_BYTES_MAX: u64 = 16 << 20;

/// An anvil state dump file, indexed so that it can be loaded into the chain.
pub(super) struct AnvilStateFile {
    path: PathBuf,
    state: IndexedStateDump,
}

impl AnvilStateFile {
    /// Reads the anvil state dump that the flags name, if any. The file of `--state` need not exist
    /// yet.
    pub(super) fn read(args: &AnvilArgs) -> anyhow::Result<Option<Self>> {
        let existing_state =
            args.state.as_deref().map(state_file_path).filter(|path| path.exists());
        args.load_state.as_deref().or(existing_state.as_deref()).map(Self::open).transpose()
    }

    /// Reads an anvil state dump, given its file or its folder.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let path = state_file_path(path);
        let state = File::open(&path).map_err(anyhow::Error::from).and_then(index_state_file);
        Ok(Self { state: state.with_context(|| format!("cannot load {}", path.display()))?, path })
    }

    /// Returns the number of the forked upstream block, if the state was saved from a fork.
    pub(super) fn forked_block_number(&self) -> Option<u64> {
        self.state.forked_block()
    }

    /// Returns the indexed content of the file.
    pub(super) fn state(&self) -> &IndexedStateDump {
        &self.state
    }

    /// Loads the state into the chain. If the chain cannot hold all of it, `dump_path` is changed
    /// so that this file is not overwritten.
    pub(super) async fn load(
        self,
        states: &StateDumpHandle,
        dump_path: &mut Option<PathBuf>,
    ) -> anyhow::Result<()> {
        let Self { path, state } = self;
        let StateLoadReport { is_complete, warnings } =
            states.load(state).await.with_context(|| format!("cannot load {}", path.display()))?;
        for warning in warnings {
            // Test runners give up at output on standard error that lacks this word.
            let warning = terminal_output::escape_for_terminal(&warning);
            terminal_output::print_progress(&format!("Warning: {warning}"));
        }
        let is_same =
            |dump_path: &&mut PathBuf| dump_path.canonicalize().ok() == path.canonicalize().ok();
        if let Some(dump_path) = dump_path.as_mut().filter(is_same).filter(|_| !is_complete) {
            dump_path.set_extension("blockraft.json");
            terminal_output::print_progress(&format!(
                "{} contains history that this node cannot preserve, so it will not be overwritten: the state is saved to {}",
                path.display(),
                dump_path.display()
            ));
            check_writable(dump_path)?;
        }
        Ok(())
    }
}

/// Indexes an anvil state dump in UTF-8 or UTF-16, compressed or not.
fn index_state_file(mut file: File) -> anyhow::Result<IndexedStateDump> {
    let mut content = DecompressingReader::new(file.try_clone()?)?;
    // The index needs to seek in UTF-8, which a pipe or a compressed file does not allow.
    if content.is_compressed() || !file.metadata()?.is_file() {
        let state = index_state_stream(&mut content, IN_MEMORY_STATE_BYTES_MAX);
        return state.map_err(|error| content.find_damage().map_or(error, anyhow::Error::from));
    }

    file.rewind()?;
    let start = peek_magic_bytes(&mut file)?;
    if start.iter().any(|byte| matches!(byte, 0 | 0xfe | 0xff)) {
        return index_state_stream(file, IN_MEMORY_STATE_BYTES_MAX);
    }
    if start == "\u{feff}".as_bytes() {
        file.seek(SeekFrom::Start(start.len() as u64))?;
    }
    Ok(IndexedStateDump::read(file)?)
}

/// Indexes a copy of a stream's text: in memory up to `memory_bytes_max`, and in a temporary file
/// beyond that.
fn index_state_stream(bytes: impl Read, memory_bytes_max: u64) -> anyhow::Result<IndexedStateDump> {
    let mut text = decoding_text_reader(bytes)?;
    let mut start = Vec::new();
    text.by_ref().take(memory_bytes_max + 1).read_to_end(&mut start)?;
    if memory_bytes_max >= start.len() as u64 {
        return Ok(IndexedStateDump::read(Cursor::new(start))?);
    }

    let file = match spool_to_temp_file(Cursor::new(start).chain(text)) {
        Err(error) if error.raw_os_error().is_some() => {
            return Err(anyhow::Error::from(error).context(format!(
                "cannot unpack it into {}; set TMPDIR to a writable directory with enough space",
                std::env::temp_dir().display()
            )));
        }
        file => file?,
    };
    Ok(IndexedStateDump::read(file)?)
}

/// Returns the first three bytes of a file, which identify its encoding, and rewinds the file.
fn peek_magic_bytes(file: &mut File) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    (&*file).take(3).read_to_end(&mut start)?;
    file.rewind().map(|()| start)
}

/// Copies a stream into an unnamed temporary file.
fn spool_to_temp_file(mut stream: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut stream, &mut file)?;
    file.rewind().map(|()| file)
}

/// Returns the file that the state is saved to, if any. Fails if it cannot be written, before the
/// node accepts work.
pub(super) fn writable_dump_path(args: &AnvilArgs) -> anyhow::Result<Option<PathBuf>> {
    let dump_path = args.dump_state.as_deref().or(args.state.as_deref()).map(state_file_path);
    dump_path.as_deref().map_or(Ok(()), check_writable).map(|()| dump_path)
}

#[expect(clippy::disallowed_methods, reason = "the check writes no content")]
fn check_writable(file: &Path) -> anyhow::Result<()> {
    let checked = match fs::metadata(file) {
        // Opening a pipe would wait for its reader.
        Ok(metadata) if !metadata.is_file() => Ok(()),
        Ok(_) => OpenOptions::new().append(true).open(file).map(drop),
        Err(_) => File::create_new(file).and_then(|_| fs::remove_file(file)),
    };
    // A dangling symbolic link exists, and is written through.
    let failure = checked.err().filter(|error| error.kind() != io::ErrorKind::AlreadyExists);
    failure.map_or(Ok(()), Err).with_context(|| format!("cannot write {}", file.display()))
}

/// Saves the state at intervals while it changes, and a last time when `stop` receives a message.
/// Blocking.
pub(super) fn save_state_periodically(
    states: &StateDumpHandle,
    file: &Path,
    interval: Duration,
    stop: &Receiver<()>,
) -> anyhow::Result<()> {
    let save = || {
        let saved = output_file::write_output_file_with(file, |out| Ok(states.save(out)?));
        saved.with_context(|| format!("cannot save the state to {}", file.display()))
    };
    let mut saved_version = None;
    loop {
        match stop.recv_timeout(interval) {
            Ok(()) => {
                return (1..FINAL_SAVE_ATTEMPT_COUNT)
                    .fold(save(), |saved, _| saved.or_else(|_| save()));
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let version = Some(states.state_version());
        if version != saved_version {
            match save() {
                Ok(()) => saved_version = version,
                Err(error) => terminal_output::print_progress(&format!("{error:#}")),
            }
        }
    }
}

/// Returns the path of the state file, given either that file or its folder.
fn state_file_path(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(STATE_FILE_NAME) } else { path.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_writability_check_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        check_writable(&folder.path().join(STATE_FILE_NAME)).unwrap();
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
        let error = check_writable(&folder.path().join("missing/state.json")).unwrap_err();
        assert!(error.to_string().ends_with("missing/state.json"));
    }

    #[test]
    fn state_file_parses_in_every_encoding() {
        let json = format!(
            r#"{{"accounts":{{}},"blockraft_fork":{{"chain_id":1,"number":9,"hash":"0x{:064}"}}}}"#,
            0
        );
        let marked = format!("\u{feff}{json}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [json.into_bytes(), marked.into_bytes(), utf16] {
            for memory_bytes_max in [8, IN_MEMORY_STATE_BYTES_MAX] {
                let state = index_state_stream(&bytes[..], memory_bytes_max).unwrap();
                assert_eq!(state.forked_block(), Some(9));
            }
            assert_eq!(
                index_state_file(spool_to_temp_file(&bytes[..]).unwrap()).unwrap().forked_block(),
                Some(9)
            );
        }
    }
}
