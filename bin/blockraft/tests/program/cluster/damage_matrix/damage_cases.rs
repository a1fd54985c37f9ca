//! Enumerates the cases of the damage matrix, and applies their damage to files.

use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DamageKind {
    Missing,
    Empty,
    Truncated,
    Unreadable,
    Swapped,
    Outdated,
}

/// One kind of damage to one file. Paths are relative to the damaged folder.
#[derive(Debug)]
pub(super) struct DamageCase {
    pub(super) file: PathBuf,
    pub(super) damage: DamageKind,
    /// Another file of the same kind; for a file that is the only one of its kind, the nearest
    /// other file.
    sibling: PathBuf,
    /// The absolute path of an older copy.
    older_copy: PathBuf,
}

/// The intact files that a case has moved aside, as pairs of their current and original path.
pub(super) struct OriginalFiles(Vec<(PathBuf, PathBuf)>);

impl DamageCase {
    /// Returns the cases for every segment, and for the last file of each other kind. `older_copy`
    /// is an earlier copy of `folder`.
    ///
    /// # Panics
    /// Unless the folder has exactly these kinds of files.
    pub(super) fn all(folder: &Path, older_copy: &Path, kinds: &[&str]) -> Vec<Self> {
        let files = list_files(folder);
        let older_files = list_files(older_copy);
        let found: BTreeSet<String> = files.iter().map(|file| file_kind(file)).collect();
        assert_eq!(Vec::from_iter(found), kinds, "the matrix must know every kind of file");
        let read = |file: &Path| fs::read(folder.join(file)).unwrap();
        let mut cases = Vec::new();
        for file in &files {
            let kind = &file_kind(file);
            if !is_segment(file)
                && files.iter().rfind(|last| file_kind(last) == *kind) != Some(file)
            {
                continue;
            }
            let others = files.iter().filter(|other| *other != file && !read(other).is_empty());
            let nearness =
                |other: &&PathBuf| (file_kind(other) == *kind, other.parent() == file.parent());
            let sibling = others.max_by_key(nearness).unwrap();
            let older_copy =
                older_copy.join(older_files.iter().rfind(|old| file_kind(old) == *kind).unwrap());
            let content = read(file);
            for (damage, has_effect) in [
                (DamageKind::Missing, true),
                (DamageKind::Empty, !content.is_empty()),
                (DamageKind::Truncated, !content.is_empty()),
                (DamageKind::Unreadable, true),
                (DamageKind::Swapped, true),
                (DamageKind::Outdated, fs::read(&older_copy).unwrap() != content),
            ] {
                if has_effect {
                    let file = file.clone();
                    let sibling = sibling.clone();
                    let older_copy = older_copy.clone();
                    cases.push(Self { file, damage, sibling, older_copy });
                }
            }
        }
        cases
    }

    pub(super) fn name(&self) -> String {
        format!("{} {:?} ({})", file_kind(&self.file), self.damage, self.file.display())
    }

    /// Damages a copy of the folder, and keeps the originals in the new folder `aside`.
    pub(super) fn apply(&self, folder: &Path, aside: &Path) -> OriginalFiles {
        fs::create_dir(aside).unwrap();
        let mut moved = Vec::new();
        for (index, file) in self.damaged_files().enumerate() {
            let path = folder.join(file);
            let original = aside.join(index.to_string());
            fs::rename(&path, &original).unwrap();
            moved.push((original, path));
        }
        let (original, path) = &moved[0];
        match self.damage {
            DamageKind::Missing => {}
            DamageKind::Empty => fs::write(path, []).unwrap(),
            DamageKind::Truncated => {
                // Logs and databases end with unused zeros.
                let content = fs::read(original).unwrap();
                let used = content.iter().rposition(|byte| *byte != 0).unwrap();
                fs::write(path, &content[..used / 2]).unwrap();
            }
            DamageKind::Unreadable => make_unreadable(original, path),
            DamageKind::Swapped => {
                copy_tree(original, &moved[1].1);
                copy_tree(&moved[1].0, path);
            }
            DamageKind::Outdated => copy_tree(&self.older_copy, path),
        }
        OriginalFiles(moved)
    }

    /// Returns whether `text` names a damaged file. MDBX files share their names, so their folder
    /// must be named too.
    pub(super) fn is_named_in(&self, text: &str) -> bool {
        // If the log's files are missing, the error cannot name their numbers.
        if self.damage == DamageKind::Missing && file_kind(&self.file) == "log/N.wal" {
            return text.contains("/log:");
        }
        self.damaged_files().any(|file| {
            let name = file.file_name().unwrap().to_str().unwrap();
            text.contains(if name.starts_with("mdbx") { file.to_str().unwrap() } else { name })
        })
    }

    fn damaged_files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.file]
            .into_iter()
            .chain((self.damage == DamageKind::Swapped).then_some(&self.sibling))
    }
}

impl OriginalFiles {
    pub(super) fn restore(self) {
        for (original, path) in self.0 {
            if path.is_dir() {
                fs::remove_dir(&path).unwrap();
            }
            fs::rename(original, path).unwrap();
        }
    }
}

/// Puts a copy of `original` without any permissions at `path`. Root could still read that, so for
/// root a folder is put there instead.
fn make_unreadable(original: &Path, path: &Path) {
    copy_tree(original, path);
    fs::set_permissions(path, Permissions::from_mode(0o000)).unwrap();
    if File::open(path).is_ok() {
        fs::remove_file(path).and_then(|()| fs::create_dir(path)).unwrap();
    }
}

pub(super) fn is_segment(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "blocks")
}

/// Returns a file's kind: its path with numbers and hashes replaced by `N`.
fn file_kind(file: &Path) -> String {
    let kind = |name: &std::ffi::OsStr| {
        let name = name.to_str().unwrap();
        let Some(digit) = name.find(|c: char| c.is_ascii_digit()) else { return name.to_owned() };
        format!("{}N{}", &name[..digit], name.rfind('.').map_or("", |dot| &name[dot..]))
    };
    file.iter().map(kind).collect::<Vec<_>>().join("/")
}

/// Returns the relative paths of the regular files below a folder, sorted.
pub(super) fn list_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        let path = entry.path();
        if path.is_dir() {
            files.extend(list_files(&path).into_iter().map(|file| name.join(file)));
        } else if path.is_file() {
            files.push(name);
        }
    }
    files.sort();
    files
}

/// Copies a file or a folder. `cp` keeps the holes in the files of MDBX.
pub(super) fn copy_tree(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().unwrap().success());
}

/// Moves a folder out of a data directory, and links to it. Missing folders are created first.
pub(super) fn link_to_volume(datadir: &Path, name: &str) {
    let folder = datadir.join(name);
    let volume = datadir.with_extension(format!("{name}-volume"));
    fs::create_dir_all(&folder).unwrap();
    fs::rename(&folder, &volume).unwrap();
    std::os::unix::fs::symlink(volume, folder).unwrap();
}
