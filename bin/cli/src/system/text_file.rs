//! Text files as editors save them: UTF-8 or UTF-16, with or without a byte-order mark.

use blockraft_primitives::decode_text;
use std::{fs, io, path::Path};

/// Reads a whole text file.
pub(crate) fn read_text_file(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let text =
        decode_text(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(text.into_owned())
}
