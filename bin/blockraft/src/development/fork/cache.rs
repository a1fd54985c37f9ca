//! The cache of base values that `blockraft anvil` keeps between runs.
//!
//! A fork block has one file, `CHAIN-NUMBER-HASH.log`, that is only appended to: a line for the origin, then a line for each
//! record, each behind its CRC-32C. Several processes may append at once. No URL is part of the name, so another key or provider
//! finds the file again. `endpoints/` has the origin's file name under a hash of URL and number, so that a start needs no request.

use alloy_primitives::keccak256;
use blockraft_fork::{EndpointUrl, Journal, Origin, Record};
use blockraft_primitives::limits::FORK_CACHE_BYTES_MAX;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    sync::Once,
    time::SystemTime,
};

/// A folder of such files.
#[derive(Clone, Debug)]
pub(super) struct Cache {
    folder: PathBuf,
}

impl Cache {
    /// Returns the cache in a folder, or the user's.
    pub(super) fn shared(folder: Option<&Path>) -> Option<Self> {
        let variable =
            |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let users = || {
            Some(
                variable("XDG_CACHE_HOME")
                    .or_else(|| Some(variable("HOME")?.join(".cache")))?
                    .join("blockraft/forks"),
            )
        };
        Some(Self { folder: folder.map(Path::to_owned).or_else(users)? })
    }

    /// Returns the origin that this URL had at this number before.
    pub(super) fn origin_of_endpoint(&self, url: &EndpointUrl, number: u64) -> Option<Origin> {
        read_origin(&self.folder.join(fs::read_to_string(self.endpoint_file(url, number)).ok()?))
    }

    /// Returns the origin with this number, and this chain id if there is one. `None` unless exactly one fits.
    pub(super) fn only_origin(&self, chain_id: Option<u64>, number: u64) -> Option<Origin> {
        let origins = self.files().filter_map(|file| read_origin(&file));
        let mut fitting = origins.filter(|origin| {
            origin.number == number && chain_id.is_none_or(|id| id == origin.chain_id)
        });
        fitting.next().filter(|_| fitting.next().is_none())
    }

    /// Returns the records of an origin, and the journal that adds to them.
    #[expect(clippy::disallowed_methods, reason = "the file that was used longest ago is evicted")]
    pub(super) fn open(
        &self,
        origin: &Origin,
        url: &EndpointUrl,
    ) -> io::Result<(Vec<Record>, Journal)> {
        let name = format!("{}-{}-{:x}.log", origin.chain_id, origin.number, origin.hash);
        let path = self.folder.join(&name);
        fs::create_dir_all(self.folder.join("endpoints"))?;
        let records = read_records(&path)?;
        let mut file = File::options().create(true).append(true).open(&path)?;
        if read_origin(&path).is_none() {
            file.write_all(&line(origin))?;
        }
        file.set_modified(SystemTime::now())?;
        fs::write(self.endpoint_file(url, origin.number), name)?;
        self.evict();
        let warned = Once::new();
        let journal = move |records: &[Record]| {
            // One write, so that lines of processes do not mix.
            let written = (&file).write_all(&records.iter().flat_map(line).collect::<Vec<u8>>());
            if let Err(error) = written {
                warned.call_once(
                    || tracing::warn!(path = %path.display(), %error, "base values are not saved"),
                );
            }
        };
        Ok((records, Box::new(journal)))
    }

    fn endpoint_file(&self, url: &EndpointUrl, number: u64) -> PathBuf {
        self.folder
            .join("endpoints")
            .join(format!("{:x}", keccak256(format!("{}@{number}", url.expose()))))
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let paths =
            fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
    }

    /// Removes the files that were used longest ago, beyond the limit. Another process may be quicker.
    fn evict(&self) {
        let stat = |path: PathBuf| {
            fs::metadata(&path).and_then(|file| Ok((file.modified()?, file.len(), path))).ok()
        };
        let mut files: Vec<_> = self.files().filter_map(stat).collect();
        files.sort_unstable();
        let mut total: u64 = files.iter().map(|(_, len, _)| len).sum();
        files.pop();
        for (_, len, path) in files {
            if total <= FORK_CACHE_BYTES_MAX {
                break;
            }
            total -= len;
            let _ = fs::remove_file(path);
        }
    }
}

/// A line begins with its line break, so that one which a kill has cut short spoils no other.
fn line(value: &impl Serialize) -> Vec<u8> {
    // An upstream may have indented its response; no JSON string holds a line break.
    let json =
        serde_json::to_string(value).expect("records are plain data").replace(['\n', '\r'], " ");
    format!("\n{:08x} {json}", crc32c::crc32c(json.as_bytes())).into_bytes()
}

/// Returns the JSON of each line; `None` where its checksum is wrong.
fn lines(path: &Path) -> io::Result<impl Iterator<Item = Option<Vec<u8>>>> {
    let checked = |mut line: Vec<u8>| {
        let checksum = u32::from_str_radix(std::str::from_utf8(line.get(..8)?).ok()?, 16).ok()?;
        let json = line.split_off(9.min(line.len()));
        (crc32c::crc32c(&json) == checksum).then_some(json)
    };
    let lines = BufReader::new(File::open(path)?).split(b'\n').map_while(Result::ok);
    Ok(lines.filter(|line| !line.is_empty()).map(checked))
}

fn decode<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    serde_json::from_slice(json).ok()
}

fn read_origin(path: &Path) -> Option<Origin> {
    lines(path).ok()?.flatten().find_map(|json| decode(&json))
}

/// Returns the intact records. Damaged ones are fetched again when they are needed.
fn read_records(path: &Path) -> io::Result<Vec<Record>> {
    let lines: Vec<_> = match lines(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        lines => lines?.collect(),
    };
    let damaged = lines.iter().filter(|line| line.is_none()).count();
    if damaged > 0 {
        tracing::warn!(path = %path.display(), damaged, "lines of the fork's cache are damaged and are left out");
    }
    Ok(lines.iter().flatten().filter_map(|json| decode(json)).collect())
}
