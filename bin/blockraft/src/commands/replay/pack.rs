//! Packs as archives: tar, plain or compressed with gzip or zstd.

use anyhow::{Context, ensure};
use flate2::read::GzDecoder;
use std::{
    fs::File,
    io::{BufRead, BufReader, Read},
    path::Path,
};
use tempfile::TempDir;

/// Unpacks the files of an archive into a temporary folder. The first bytes tell its kind, not its name.
pub(super) fn unpack(archive: &Path) -> anyhow::Result<TempDir> {
    let mut file = BufReader::new(File::open(archive)?);
    let bytes: Box<dyn Read> = match file.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(GzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            let mut decoder = zstd::Decoder::with_buffer(file)?;
            // As `zstd --long=31` needs it.
            decoder.window_log_max(31)?;
            Box::new(decoder)
        }
        start => {
            let is_tar = start.get(257..262) == Some(b"ustar");
            ensure!(is_tar, "not a folder, and no archive of one (tar, tar.gz or tar.zst)");
            Box::new(file)
        }
    };
    let folder = tempfile::Builder::new().prefix("blockraft-pack-").tempdir()?;
    for entry in tar::Archive::new(bytes).entries()? {
        let mut entry = entry.context("the archive is damaged")?;
        // No links; and `unpack_in` leaves out a path that leads outside.
        if entry.header().entry_type().is_file() {
            entry.unpack_in(folder.path())?;
        }
    }
    Ok(folder)
}
