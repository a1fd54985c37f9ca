//! The golden files of the messages between members.

use std::{fmt::Debug, path::PathBuf};

/// Returns the folder of the golden files.
pub fn wire_golden_folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../testdata/wire")
}

/// Compares bytes with `testdata/wire/peer_<kind>_<name>.hex`. `UPDATE_EXPECT=1` writes the file.
#[track_caller]
pub fn assert_golden_bytes(kind: impl Debug, name: &str, bytes: &[u8]) {
    let path = wire_golden_folder().join(format!("peer_{kind:?}_{name}.hex").to_lowercase());
    let lines: Vec<_> = bytes.chunks(50).map(alloy_primitives::hex::encode).collect();
    let actual = lines.join("\n") + "\n";
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, &actual).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(actual, expected, "{} differs", path.display());
}
