//! Backups through the operator's socket: the command fetches parts from the running node and writes them itself.
//!
//! After the opening request, the command sends each request as a line of JSON. The node responds with a kind (1 byte), a length
//! (8 bytes), and the part or the text of an error. It holds its history until the connection ends.

use super::operator::{self, AskError};
use blockraft_primitives::limits::OPERATOR_REQUEST_BYTES_MAX;
use blockraft_storage::{
    Store,
    transfer::{Part, Request, Source, TransferError},
};
use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    task::spawn_blocking,
    time::timeout,
};

const PART: u8 = 0;
const ERROR: u8 = 1;
/// How long the command may take to write a part or to sync a file.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The node that runs over a data directory, as the source of a backup.
#[derive(Debug)]
pub struct NodeSource(UnixStream);

impl NodeSource {
    /// Connects. Returns `None` if the node runs an earlier release, which writes its snapshots itself.
    pub fn connect(datadir: &Path) -> Result<Option<Self>, AskError> {
        let no_node = |source| AskError::NoNode { datadir: datadir.to_owned(), source };
        let socket = operator::SocketPath::new(datadir).map_err(no_node)?;
        let mut stream = UnixStream::connect(&socket.path).map_err(no_node)?;
        stream.write_all(&operator::line(&operator::Request::Backup))?;
        let is_served = stream.read(&mut [0])? == 1;
        Ok(is_served.then_some(Self(stream)))
    }

    fn exchange(&mut self, request: &Request) -> io::Result<(u8, Vec<u8>)> {
        self.0.write_all(&operator::line(request))?;
        let mut header = [0; 9];
        self.0.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut bytes = vec![0; u64::from_be_bytes(length) as usize];
        self.0.read_exact(&mut bytes)?;
        Ok((kind, bytes))
    }
}

impl Source for NodeSource {
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError> {
        match self.exchange(request) {
            Ok((PART, bytes)) => Ok(Part::decode(&bytes, "the node's response")?),
            Ok((_, text)) => Err(TransferError::Unavailable(String::from_utf8_lossy(&text).into())),
            Err(error) => Err(TransferError::Unavailable(format!("the node has stopped: {error}"))),
        }
    }
}

/// Serves one backup.
pub(super) async fn serve(
    store: Store,
    mut stream: BufReader<tokio::net::UnixStream>,
) -> io::Result<()> {
    let donor = Arc::new(spawn_blocking(move || store.donor()).await?);
    stream.write_u8(PART).await?;
    loop {
        let mut line = String::new();
        let mut limited = (&mut stream).take(OPERATOR_REQUEST_BYTES_MAX);
        if timeout(IDLE_TIMEOUT, limited.read_line(&mut line)).await?? == 0 {
            return Ok(());
        }
        let (request, donor) = (serde_json::from_str(&line)?, donor.clone());
        let served = spawn_blocking(move || match donor.serve(&request) {
            Ok(part) => (PART, part.encode()),
            Err(error) => (ERROR, error.to_string().into_bytes()),
        });
        let (kind, bytes) = served.await?;
        stream.write_u8(kind).await?;
        stream.write_u64(bytes.len() as u64).await?;
        timeout(IDLE_TIMEOUT, stream.write_all(&bytes)).await??;
    }
}
