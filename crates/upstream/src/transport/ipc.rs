//! The IPC transport over Unix sockets. Each request has a connection of its own.

use super::UpstreamTransportError;
use blockraft_primitives::limits::UPSTREAM_RESPONSE_BYTES_MAX;
use std::{io, path::Path};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

const IPC_READ_BUFFER_BYTES: usize = 64 * 1024;

/// Sends JSON, and returns the object or array that the server responds with.
pub(crate) async fn exchange(path: &Path, json: String) -> Result<Vec<u8>, UpstreamTransportError> {
    let failure = |error: io::Error| UpstreamTransportError::from_root_cause(&error);
    let mut stream = UnixStream::connect(path).await.map_err(failure)?;
    stream.write_all((json + "\n").as_bytes()).await.map_err(failure)?;
    let mut body = Vec::new();
    let mut scanner = JsonEndScanner::default();
    while body.len() <= UPSTREAM_RESPONSE_BYTES_MAX {
        let scanned = body.len();
        body.reserve(IPC_READ_BUFFER_BYTES);
        if stream.read_buf(&mut body).await.map_err(failure)? == 0 {
            return Err(failure(io::ErrorKind::UnexpectedEof.into()));
        }
        if let Some(last) = body[scanned..].iter().position(|byte| scanner.is_last_byte(*byte)) {
            body.truncate(scanned + last + 1);
            return Ok(body);
        }
    }
    Err(UpstreamTransportError::ResponseTooLarge)
}

/// Finds the end of a JSON object or array. Not every server ends a response with a line break.
#[derive(Default)]
struct JsonEndScanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonEndScanner {
    /// Takes the next byte, and returns whether it is the value's last.
    fn is_last_byte(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' => self.is_escaped = true,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => {}
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                return self.depth == 0;
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipc_json_value_ends_at_its_matching_bracket() {
        for json in ["{}", r#" [{"a":"]}"},[]]"#, r#"{"a":"\"}\\"}"#] {
            let mut scanner = JsonEndScanner::default();
            let end = format!("{json}{{}}").bytes().position(|byte| scanner.is_last_byte(byte));
            assert_eq!(end, Some(json.len() - 1), "{json}");
        }
    }
}
